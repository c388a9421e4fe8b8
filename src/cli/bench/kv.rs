//! The benchmarks of the KV service: puts, reads and transactions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use tonic::Status;

use super::cases::Bench;
use super::connection::Connection;
use super::keys::{KeySpace, put_op, seeded_rng, value};
use super::load::{Client, Measurement};
use super::{BenchError, Case};
use holdfast_messages::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op, response_op,
};

/// The number of keys in a page.
const PAGE_KEYS: u32 = 1_000;
/// The number of puts in one transaction of `txn10`.
const TXN_PUTS: u32 = 10;

pub async fn run(
    bench @ Bench { options, channels, .. }: &Bench,
) -> Result<Measurement, BenchError> {
    let (keys, value) = (KeySpace::named(options, "key"), value(options));
    if !matches!(options.case, Case::Txn | Case::Txn10) {
        keys.fill(channels, &value).await?;
    }
    let stats = Arc::new(Stats::default());
    let workers = bench.clients().map(|number| Worker {
        case: options.case,
        kv: KvClient::new(channels.for_client(number)),
        keys: keys.clone(),
        end: keys.end(),
        value: value.clone(),
        random: seeded_rng(number),
        own_key: keys.key(u32::try_from(number).unwrap_or(u32::MAX) % keys.count),
        known_revision: 0,
        stats: Arc::clone(&stats),
    });
    let mut measurement = bench.drive(workers).await?;
    if options.case == Case::Txn {
        let conflicts = stats.conflicts.load(Ordering::Relaxed) as f64;
        let operations = stats.operations.load(Ordering::Relaxed).max(1) as f64;
        measurement.extra_metrics.insert("compares_failed_percent", 100.0 * conflicts / operations);
    }
    Ok(measurement)
}

/// The comparisons of `txn`, including the warm-up.
#[derive(Default)]
struct Stats {
    operations: AtomicU64,
    conflicts: AtomicU64,
}

struct Worker {
    case: Case,
    kv: KvClient<Connection>,
    keys: KeySpace,
    end: Bytes,
    value: Bytes,
    random: SmallRng,
    /// The key of `txn`, and the last modification revision that this client has seen.
    own_key: Bytes,
    known_revision: i64,
    stats: Arc<Stats>,
}

impl Client for Worker {
    async fn run_operation(&mut self) -> Result<(), Status> {
        match self.case {
            Case::Put => self.put().await,
            Case::Range | Case::RangeSerializable => self.range().await,
            Case::Page => self.page().await,
            Case::Count => self.count().await,
            Case::Txn => self.compare_and_swap().await,
            Case::Txn10 => self.ten_puts().await,
            other => unreachable!("{other:?} has another client"),
        }
    }
}

impl Worker {
    async fn put(&mut self) -> Result<(), Status> {
        let (key, value) = (self.keys.random(&mut self.random), self.value.clone());
        self.kv.put(PutRequest { key, value, ..PutRequest::default() }).await.map(drop)
    }

    async fn range(&mut self) -> Result<(), Status> {
        let key = self.keys.random(&mut self.random);
        let serializable = self.case == Case::RangeSerializable;
        let request = RangeRequest { key, serializable, ..RangeRequest::default() };
        require(self.kv.range(request).await?.get_ref().kvs.len() == 1, "key is missing")
    }

    /// Reads from a random key on, like a client that pages through all keys.
    async fn page(&mut self) -> Result<(), Status> {
        let wanted = PAGE_KEYS.min(self.keys.count);
        let first = self.random.random_range(0..=self.keys.count - wanted);
        let request = RangeRequest { limit: wanted.into(), ..self.keys_from(first) };
        let page = self.kv.range(request).await?.into_inner();
        let found = (page.kvs.len(), page.count);
        let written = (wanted as usize, i64::from(self.keys.count - first));
        require(found == written, "the page is not what was written")
    }

    async fn count(&mut self) -> Result<(), Status> {
        let request = RangeRequest { count_only: true, ..self.keys_from(0) };
        let count = self.kv.range(request).await?.get_ref().count;
        require(count == i64::from(self.keys.count), "the count is not what was written")
    }

    fn keys_from(&self, first: u32) -> RangeRequest {
        let (key, range_end) = (self.keys.key(first), self.end.clone());
        RangeRequest { key, range_end, ..RangeRequest::default() }
    }

    async fn compare_and_swap(&mut self) -> Result<(), Status> {
        let read = RangeRequest { key: self.own_key.clone(), ..RangeRequest::default() };
        let failure = vec![RequestOp { request: Some(request_op::Request::RequestRange(read)) }];
        let swap = self.put_if_unchanged(&self.own_key, self.known_revision);
        let response = self.kv.txn(TxnRequest { failure, ..swap }).await?.into_inner();
        self.stats.operations.fetch_add(1, Ordering::Relaxed);
        if response.succeeded {
            self.known_revision = response.header.map_or(0, |header| header.revision);
            return Ok(());
        }
        self.stats.conflicts.fetch_add(1, Ordering::Relaxed);
        let read = response.responses.into_iter().next().and_then(|op| op.response);
        let Some(response_op::Response::ResponseRange(mut range)) = read else {
            return Err(Status::internal("the branch that ran is not in the response"));
        };
        self.known_revision = range.kvs.pop().map_or(0, |kv| kv.mod_revision);
        Ok(())
    }

    fn put_if_unchanged(&self, key: &Bytes, mod_revision: i64) -> TxnRequest {
        let unchanged = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(mod_revision)),
            ..Compare::default()
        };
        let success = vec![put_op(key.clone(), &self.value)];
        TxnRequest { compare: vec![unchanged], success, failure: Vec::new() }
    }

    async fn ten_puts(&mut self) -> Result<(), Status> {
        // Neighbouring keys, because a transaction may put each key only once.
        let puts = TXN_PUTS.min(self.keys.count);
        let first = self.random.random_range(0..=self.keys.count - puts);
        let success =
            (first..first + puts).map(|n| put_op(self.keys.key(n), &self.value)).collect();
        let response = self.kv.txn(TxnRequest { success, ..TxnRequest::default() }).await?;
        require(response.get_ref().responses.len() == puts as usize, "a put is not in the response")
    }
}

/// A fast wrong answer must not count as a success.
fn require(is_right: bool, problem: &str) -> Result<(), Status> {
    if is_right { Ok(()) } else { Err(Status::not_found(problem)) }
}
