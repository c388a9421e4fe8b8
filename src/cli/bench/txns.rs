//! The benchmarks with transactions: compare-and-swap of one key, optimistic changes, and many writes at once.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use tonic::Status;

use super::cases::drive;
use super::channels::Channels;
use super::connection::Connection;
use super::cpu::CpuMeter;
use super::keys::{KeySpace, put_op, seeded_rng, value};
use super::load::{Client, Measurement};
use super::{BenchError, Options};
use holdfast_messages::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::{
    Compare, RangeRequest, RequestOp, TxnRequest, request_op, response_op,
};

/// The number of puts in one transaction of `txn10`.
const TXN_PUTS: u32 = 10;

struct Txn {
    kv: KvClient<Connection>,
    key: Bytes,
    value: Bytes,
    /// The last modification revision that this client knows.
    known_revision: i64,
    stats: Arc<CompareStats>,
}

/// The results of all comparisons, including the warm-up.
#[derive(Default)]
struct CompareStats {
    total: AtomicU64,
    failed: AtomicU64,
}

/// True if `key` was last modified at this revision.
fn unchanged(key: Bytes, mod_revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key,
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Compare::default()
    }
}

impl Txn {
    fn request(&self) -> TxnRequest {
        let read = RangeRequest { key: self.key.clone(), ..RangeRequest::default() };
        TxnRequest {
            compare: vec![unchanged(self.key.clone(), self.known_revision)],
            success: vec![put_op(self.key.clone(), &self.value)],
            failure: vec![RequestOp { request: Some(request_op::Request::RequestRange(read)) }],
        }
    }
}

impl Client for Txn {
    async fn run_operation(&mut self) -> Result<(), Status> {
        let response = self.kv.txn(self.request()).await?.into_inner();
        self.stats.total.fetch_add(1, Ordering::Relaxed);
        if response.succeeded {
            self.known_revision = response.header.map_or(0, |header| header.revision);
            return Ok(());
        }
        self.stats.failed.fetch_add(1, Ordering::Relaxed);
        let read = response.responses.into_iter().next().and_then(|op| op.response);
        let Some(response_op::Response::ResponseRange(mut range)) = read else {
            return Err(Status::internal("the branch that ran is not in the response"));
        };
        self.known_revision = range.kvs.pop().map_or(0, |kv| kv.mod_revision);
        Ok(())
    }
}

/// Compare-and-swap, with one key per client.
pub async fn compare_and_swap(
    options: &Options,
    channels: &Channels,
    meter: &CpuMeter,
) -> Result<Measurement, BenchError> {
    let (keys, value) = (KeySpace::new(options), value(options));
    let stats = Arc::new(CompareStats::default());
    let mut measurement = drive(options, meter, |number| Txn {
        kv: KvClient::new(channels.for_client(number)),
        key: keys.key(u32::try_from(number).unwrap_or(u32::MAX) % keys.count),
        value: value.clone(),
        known_revision: 0,
        stats: Arc::clone(&stats),
    })
    .await?;
    let (total, failed) =
        (stats.total.load(Ordering::Relaxed), stats.failed.load(Ordering::Relaxed));
    measurement
        .extra_metrics
        .insert("compares_failed_percent", failed as f64 * 100.0 / total.max(1) as f64);
    Ok(measurement)
}

/// After this many attempts, client libraries that implement optimistic changes give up.
const CLIENT_ATTEMPT_LIMIT: u64 = 10;

struct Change {
    kv: KvClient<Connection>,
    keys: KeySpace,
    value: Bytes,
    random: SmallRng,
    stats: Arc<AttemptStats>,
}

/// The attempts of all changes, including the warm-up.
#[derive(Default)]
struct AttemptStats {
    changes: AtomicU64,
    attempts: AtomicU64,
    over_limit: AtomicU64,
}

impl Client for Change {
    async fn run_operation(&mut self) -> Result<(), Status> {
        let key = self.keys.random(&mut self.random);
        let mut attempts = 0;
        loop {
            let read = RangeRequest { key: key.clone(), ..RangeRequest::default() };
            let found = self.kv.range(read).await?.into_inner().kvs.pop();
            let known_revision = found.map_or(0, |found| found.mod_revision);
            let write = TxnRequest {
                compare: vec![unchanged(key.clone(), known_revision)],
                success: vec![put_op(key.clone(), &self.value)],
                failure: Vec::new(),
            };
            attempts += 1;
            if self.kv.txn(write).await?.get_ref().succeeded {
                break;
            }
        }
        self.stats.changes.fetch_add(1, Ordering::Relaxed);
        self.stats.attempts.fetch_add(attempts, Ordering::Relaxed);
        self.stats
            .over_limit
            .fetch_add(u64::from(attempts > CLIENT_ATTEMPT_LIMIT), Ordering::Relaxed);
        Ok(())
    }
}

/// Optimistic changes: a read, and a write that fails if the key has changed since.
pub async fn change(
    options: &Options,
    channels: &Channels,
    meter: &CpuMeter,
) -> Result<Measurement, BenchError> {
    let (keys, value) = (KeySpace::new(options), value(options));
    keys.fill(channels, &value).await?;
    let stats = Arc::new(AttemptStats::default());
    let mut measurement = drive(options, meter, |number| Change {
        kv: KvClient::new(channels.for_client(number)),
        keys: keys.clone(),
        value: value.clone(),
        random: seeded_rng(number),
        stats: Arc::clone(&stats),
    })
    .await?;
    let changes = stats.changes.load(Ordering::Relaxed).max(1) as f64;
    let attempts = stats.attempts.load(Ordering::Relaxed) as f64;
    let over_limit = stats.over_limit.load(Ordering::Relaxed) as f64;
    measurement.extra_metrics.insert("attempts_per_change", attempts / changes);
    measurement.extra_metrics.insert("over_10_attempts_percent", over_limit * 100.0 / changes);
    Ok(measurement)
}

struct ManyPuts {
    kv: KvClient<Connection>,
    keys: KeySpace,
    value: Bytes,
    random: SmallRng,
}

impl Client for ManyPuts {
    async fn run_operation(&mut self) -> Result<(), Status> {
        // Neighbouring keys, because a transaction may put each key only once.
        let puts = TXN_PUTS.min(self.keys.count);
        let first = self.random.random_range(0..=self.keys.count - puts);
        let success: Vec<_> =
            (first..first + puts).map(|n| put_op(self.keys.key(n), &self.value)).collect();
        let response = self.kv.txn(TxnRequest { success, ..TxnRequest::default() }).await?;
        if response.get_ref().responses.len() == puts as usize {
            Ok(())
        } else {
            Err(Status::internal("a put is not in the response"))
        }
    }
}

/// Transactions with ten puts and no comparison.
pub async fn ten_puts(
    options: &Options,
    channels: &Channels,
    meter: &CpuMeter,
) -> Result<Measurement, BenchError> {
    let (keys, value) = (KeySpace::new(options), value(options));
    drive(options, meter, |number| ManyPuts {
        kv: KvClient::new(channels.for_client(number)),
        keys: keys.clone(),
        value: value.clone(),
        random: seeded_rng(number),
    })
    .await
}
