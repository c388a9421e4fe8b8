//! The KV service: reads, writes and transactions on the key space.
//!
//! A read is answered from a view of this member's state. Before a linearizable read, the member checks that
//! its state is recent enough. A write is proposed, and answered after this member has applied it.
//!
//! `holdfast.v1.Keys` is served here too, because its delete differs from etcd's only in the command.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use tonic::{Request, Response, Status};

use holdfast_base::types::KeyRange;
use holdfast_fairness::budget::CallMemory;
use holdfast_messages::pb::etcdserverpb::kv_server::Kv;
use holdfast_messages::pb::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use holdfast_messages::pb::holdfastpb::keys_server::Keys;
use holdfast_messages::pb::holdfastpb::{OpenWriterRequest, OpenWriterResponse};
use holdfast_mvcc::{DeleteRange, SortTarget, Txn, TxnOp, TxnReply, View};
use holdfast_node::{Applied, Caller, Node};
use holdfast_raft::replica::Failure;
use holdfast_raft::replica::long_reads::MAX_INLINE_STEPS;
use holdfast_state_machine::{Command, KvWrite, RECEIPTS_SINCE, Reply, Right};

use super::contention::Contention;
use super::writes::Terms;
use super::{convert, header, numbered, range_stream};
use crate::timings::Timings;
use holdfast_grpc::connection::{Connection, call_memory};
use holdfast_grpc::large::{self, AnswerSize};
use holdfast_grpc::{callers, status};

pub struct KvService {
    node: Arc<Node>,
    timings: Arc<Timings>,
    contention: Contention,
}

impl KvService {
    /// Must be wrapped in a [`holdfast_grpc::gate::Gate`], which inserts large responses.
    pub fn new(node: Arc<Node>, timings: Arc<Timings>) -> KvService {
        KvService { node, timings, contention: Contention::default() }
    }
}

#[tonic::async_trait]
impl Keys for KvService {
    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        self.delete(request, KvWrite::DeleteData).await
    }

    async fn open_writer(
        &self,
        request: Request<OpenWriterRequest>,
    ) -> Result<Response<OpenWriterResponse>, Status> {
        numbered::open_writer(&self.node, request).await
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let serializable = request.serializable;
        if !serializable && *self.node.members.learner().borrow() {
            return Err(
                status::Refusal::on_learner_for("etcdserverpb.KV", metadata.as_ref()).into()
            );
        }
        let range = convert::range(request)?;
        self.wait_for_revision(range.revision, serializable).await?;
        if !serializable
            && self.contention.any_contested()
            && let (KeyRange::One(key), Some(client)) = (&range.range, client(&extensions))
        {
            // Boxed to keep the futures of other reads small.
            Box::pin(self.contention.turn(key, client)).await;
        }
        let caller = callers::caller(&self.node, &metadata).await?;
        caller.access()?.range(Right::Read, &range.range)?;
        let started_at = self.timings.now();
        let read = large::read(self.node.replica.view(), usize::MAX, range, View::range_within);
        let read = read.await;
        self.timings.ranges.observe(self.timings.since(started_at), read.is_ok());
        let (reply, revision) = read?;
        self.node.logins.check_auth_unchanged(&caller)?;
        let header = header::at(&self.node, revision);
        let size = AnswerSize::of(&reply.records, reply.keys_only);
        size.reserve(&call_memory(&extensions)).await?;
        large::respond(size.is_small(), move || convert::range_response(&reply, header)).await
    }

    type RangeStreamStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let memory = call_memory(&extensions);
        let serializable = request.serializable;
        let range = convert::range_stream(request)?;
        self.wait_for_revision(range.revision, serializable).await?;
        let caller = callers::caller(&self.node, &metadata).await?;
        caller.access()?.range(Right::Read, &range.range)?;
        let view = self.node.replica.view();
        let node = self.node.clone();
        let header = move |revision| header::at(&node, revision);
        // As in Range, a target without an order still sorts, which requires reading all pairs.
        if range.target != SortTarget::Key && !range.count_only {
            let read = large::read(view, usize::MAX, range, View::range_within);
            let (reply, revision) = read.await?;
            self.node.logins.check_auth_unchanged(&caller)?;
            return Ok(Response::new(
                range_stream::sorted(memory, reply, revision, header).boxed(),
            ));
        }
        self.node.logins.check_auth_unchanged(&caller)?;
        let responses = range_stream::responses(memory, view, range, header);
        Ok(Response::new(responses.boxed()))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let terms = Terms::from_metadata(&metadata)?;
        let confirmation = terms.confirmation();
        let request_bytes = request.encoded_len();
        let put = convert::put(request)?;
        let caller = callers::caller(&self.node, &metadata).await?;
        let Applied { revision, reply: Reply::Put(reply) } =
            self.write(caller, &extensions, terms, KvWrite::Put(put), request_bytes).await?
        else {
            return Err(status::mismatched_reply());
        };
        let size = AnswerSize::of(reply.prev.as_slice(), false);
        size.reserve_after_write(&call_memory(&extensions)).await?;
        let response = convert::put_response(&reply, header::at(&self.node, revision));
        Ok(confirmation.add_to(Response::new(response)))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        self.delete(request, KvWrite::DeleteRange).await
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let terms = Terms::from_metadata(&metadata)?;
        let confirmation = terms.confirmation();
        let request_bytes = request.encoded_len();
        let memory = call_memory(&extensions);
        let serializable = convert::is_serializable(&request);
        let txn = convert::txn(request, self.node.limits().max_txn_ops)?;
        // With a fence even a read needs a log entry, because only the log determines who holds the lock at the
        // time of the read.
        if txn.is_read_only() && terms.fences.count() == 0 {
            self.wait_for_revision(newest_revision(&txn), serializable).await?;
            let caller = callers::caller(&self.node, &metadata).await?;
            caller.check_reads(&txn)?;
            let view = self.node.replica.view();
            let max = view.max_txn_steps();
            let read = large::read(view, max, txn, View::read_txn_within);
            let (reply, revision) = read.await?;
            self.node.logins.check_auth_unchanged(&caller)?;
            let size = AnswerSize::of_txn(&reply);
            size.reserve(&memory).await?;
            return self.txn_response(reply, size, revision).await;
        }
        let caller = callers::caller(&self.node, &metadata).await?;
        let guarded = self.contention.begin(&txn, client(&extensions));
        let txn = self.check_txn_cost(txn, &memory).await?;
        let Applied { revision, reply: Reply::Txn(reply) } =
            self.write(caller, &extensions, terms, KvWrite::Txn(txn), request_bytes).await?
        else {
            return Err(status::mismatched_reply());
        };
        if let Some(guarded) = guarded {
            guarded.end(!reply.succeeded);
        }
        let size = AnswerSize::of_txn(&reply);
        size.reserve_after_write(&memory).await?;
        Ok(confirmation.add_to(self.txn_response(reply, size, revision).await?))
    }

    /// `physical` asks to wait until the disk space is free. This only waits for the compaction itself, after
    /// which the old revisions are unreadable.
    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let caller = callers::caller(&self.node, &metadata).await?;
        let compact = Command::Compact { revision: request.revision };
        let applied = self.node.logins.propose_for(caller, compact).await?;
        tracing::info!(revision = request.revision, "compacted the history at a client's request");
        let header = header::at(&self.node, applied.revision);
        Ok(Response::new(CompactionResponse { header: Some(header) }))
    }
}

/// The address of the client.
fn client(extensions: &http::Extensions) -> Option<SocketAddr> {
    extensions.get::<Connection>().and_then(|connection| connection.peer)
}

/// The highest revision that a range in `txn` requests. Zero means the current one.
fn newest_revision(txn: &Txn) -> i64 {
    let revision = |op: &TxnOp| match op {
        TxnOp::Range(range) => range.revision,
        TxnOp::Txn(txn) => newest_revision(txn),
        TxnOp::Put(_) | TxnOp::DeleteRange(_) => 0,
    };
    txn.success.iter().chain(&txn.failure).map(revision).max().unwrap_or(0)
}

impl KvService {
    /// Waits until this member can answer a read at `revision`.
    ///
    /// A `serializable` read accepts the current state. But the client may know the revision from another
    /// member that is ahead. Then this member gets up to one election timeout to catch up.
    async fn wait_for_revision(&self, revision: i64, serializable: bool) -> Result<(), Failure> {
        if !serializable {
            return self.node.reader.read_barrier().await;
        }
        if revision > self.node.replica.view().revision() {
            let limit = self.node.limits().election_timeout;
            // If this times out, the read reports that the revision does not exist yet.
            _ = tokio::time::timeout(limit, self.node.reader.read_barrier()).await;
        }
        Ok(())
    }

    /// Deletes a range by the write that `kind` makes.
    async fn delete(
        &self,
        request: Request<DeleteRangeRequest>,
        kind: fn(DeleteRange) -> KvWrite,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let terms = Terms::from_metadata(&metadata)?;
        let confirmation = terms.confirmation();
        let request_bytes = request.encoded_len();
        let delete = convert::delete_range(request)?;
        let caller = callers::caller(&self.node, &metadata).await?;
        let Applied { revision, reply: Reply::DeleteRange(reply) } =
            self.write(caller, &extensions, terms, kind(delete), request_bytes).await?
        else {
            return Err(status::mismatched_reply());
        };
        let header = header::at(&self.node, revision);
        let size = AnswerSize::of(&reply.prev, false);
        size.reserve_after_write(&call_memory(&extensions)).await?;
        let response =
            large::respond(size.is_small(), move || convert::delete_range_response(&reply, header));
        Ok(confirmation.add_to(response.await?))
    }

    /// Proposes `write` for `caller` on these `terms`. Rejects it if its encoded request is larger than the
    /// cluster allows.
    async fn write(
        &self,
        caller: Caller,
        extensions: &http::Extensions,
        terms: Terms,
        write: KvWrite,
        request_bytes: usize,
    ) -> Result<Applied, Status> {
        convert::check_size(request_bytes, self.node.limits().max_request_bytes)?;
        let is_numbered = terms.number.is_some();
        if is_numbered && !self.node.replica.supports(RECEIPTS_SINCE) {
            // The member that has opened the writer may be ahead of this one. Boxed, to keep the future small.
            Box::pin(self.node.reader.read_barrier()).await?;
        }
        let has_room = || self.node.memory_guard.has_room();
        let command = terms.into_command(write, client(extensions), has_room);
        match numbered::first_result(self.node.logins.propose_for(caller, command).await) {
            Err(Failure::Rejected(rejection)) if is_numbered && rejection.is_final() => {
                let mut status = Status::from(rejection);
                numbered::mark_final(status.metadata_mut());
                Err(status)
            }
            // Writes in flight have made it too large. A retry is checked against their result.
            Ok(Applied { reply: Reply::Busy, .. }) => Err(Failure::TooManyRequests.into()),
            // Only a numbered write can be too new.
            Err(failure @ Failure::NotYetSupported) => Err(status::holdfast_status(failure)),
            applied => Ok(applied?),
        }
    }

    /// Rejects `txn` if it would scan or copy too much. Once it is in the log, every member has to execute it, and
    /// keep all results of its ranges, now and at each restart before the next snapshot. So one that
    /// scans many keys also waits for the memory of these results.
    async fn check_txn_cost(&self, txn: Txn, memory: &CallMemory) -> Result<Txn, Status> {
        let view = self.node.replica.view();
        let (max, txn) = (view.max_txn_steps(), Arc::new(txn));
        // Returns a number of steps that suffices, and is at most four times as high as necessary.
        let estimate_cost = |view: &View, max: usize, txn: &Arc<Txn>| {
            let more = |steps: &usize| (*steps < max).then(|| steps.saturating_mul(4).min(max));
            std::iter::successors(Some(MAX_INLINE_STEPS.min(max)), more)
                .find_map(|steps| Some(view.check_txn_cost(steps, txn)?.map(|()| steps)))
        };
        let (steps, _) = large::read(view, max, txn.clone(), estimate_cost).await?;
        if steps > MAX_INLINE_STEPS {
            // Boxed to keep the futures of other transactions small.
            Box::pin(memory.reserve_work(steps * large::KEPT_PAIR_BYTES)).await?;
        }
        Ok(Arc::unwrap_or_clone(txn))
    }

    async fn txn_response(
        &self,
        reply: TxnReply,
        size: AnswerSize,
        revision: i64,
    ) -> Result<Response<TxnResponse>, Status> {
        let header = header::at(&self.node, revision);
        large::respond(size.is_small(), move || convert::txn_response(&reply, header)).await
    }
}
