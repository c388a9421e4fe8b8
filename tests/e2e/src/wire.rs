//! etcd's calls for key-values, watches, leases and lists of members, which send their messages as they are.
//!
//! The etcd-client crate reads a watch stream by itself and limits message sizes. Tests that must
//! not read, or that open very many streams and watches, use these instead. Responses may be of any
//! size.

use bytes::Bytes;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use crate::addresses::{Address, INVALID_TOKEN, Link};
pub use crate::pb::etcdserverpb::request_op::Request as Op;
pub use crate::pb::etcdserverpb::watch_request::RequestUnion;
pub use crate::pb::etcdserverpb::*;
pub use crate::pb::mvccpb::event::EventType;
pub use crate::pb::mvccpb::{Event, KeyValue};
use crate::raw;

impl Event {
    /// The pair that changed.
    ///
    /// # Panics
    ///
    /// If the event has none.
    pub fn pair(&self) -> &KeyValue {
        self.kv.as_ref().expect("an event has a pair")
    }

    /// The revision of the change.
    pub fn revision(&self) -> i64 {
        self.pair().mod_revision
    }
}

/// The header of the response to any write.
pub type WriteResponse = CompactionResponse;

impl WatchResponse {
    /// The revision in its header.
    pub fn revision(&self) -> i64 {
        self.header.as_ref().map_or(0, |h| h.revision)
    }
}

/// The range end of `prefix`.
///
/// # Panics
///
/// If there is none: the prefix is empty or all of its bytes are 0xff.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let last = prefix.iter().rposition(|b| *b < 0xff).expect("a prefix that has an end");
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end.into()
}

/// A put as an operation of a transaction.
pub fn put_op(key: impl Into<Bytes>, value: impl Into<Bytes>) -> RequestOp {
    let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
    RequestOp { request: Some(Op::RequestPut(put)) }
}

/// A request that creates a watch.
pub fn create(create: WatchCreateRequest) -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// Calls over one connection.
#[derive(Debug, Clone)]
pub struct WireClient {
    channel: Link,
}

impl WireClient {
    /// Connects to one member.
    pub async fn connect(endpoint: &str) -> WireClient {
        WireClient { channel: raw::channel(endpoint).await.into() }
    }

    /// As [`WireClient::lazy`], for a client that buffers at most `bytes`. Further unread data stays on the member.
    pub fn with_window(address: impl Into<Address>, bytes: u32) -> WireClient {
        let channel = address.into().link_with(|endpoint| {
            endpoint.initial_stream_window_size(bytes).initial_connection_window_size(bytes)
        });
        WireClient { channel }
    }

    /// As [`WireClient::connect`], made when first used: the member may be down.
    pub fn lazy(address: impl Into<Address>) -> WireClient {
        WireClient { channel: address.into().link() }
    }

    /// The connection, for other calls.
    pub fn channel(&self) -> &Link {
        &self.channel
    }

    /// Returns the revision of the write.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<i64, Status> {
        self.put_leased(key, value, 0).await
    }

    /// As [`WireClient::put`], attached to a lease.
    pub async fn put_leased(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        lease: i64,
    ) -> Result<i64, Status> {
        let put =
            PutRequest { key: key.into(), value: value.into(), lease, ..PutRequest::default() };
        self.write("/etcdserverpb.KV/Put", put).await
    }

    /// Deletes a key, or a range when `range_end` is not empty; gives the store's revision after it.
    pub async fn delete(
        &self,
        key: impl Into<Bytes>,
        range_end: impl Into<Bytes>,
    ) -> Result<i64, Status> {
        let request =
            DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false };
        self.write("/etcdserverpb.KV/DeleteRange", request).await
    }

    pub async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        self.call("/etcdserverpb.KV/Txn", txn).await
    }

    pub async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Status> {
        self.call("/etcdserverpb.KV/Range", range).await
    }

    /// A range answered in pieces.
    pub async fn range_stream(
        &self,
        range: RangeRequest,
    ) -> Result<Streaming<RangeStreamResponse>, Status> {
        raw::server_streaming(&self.channel, "/etcdserverpb.KV/RangeStream", range).await
    }

    /// The store's revision, by a linearizable read.
    pub async fn revision(&self) -> Result<i64, Status> {
        let range = RangeRequest { key: "0".into(), count_only: true, ..RangeRequest::default() };
        let header = self.range(range).await?.header;
        Ok(header.map_or(0, |h| h.revision))
    }

    pub async fn compact(&self, revision: i64) -> Result<i64, Status> {
        let request = CompactionRequest { revision, physical: false };
        self.write("/etcdserverpb.KV/Compact", request).await
    }

    pub async fn lease_grant(&self, ttl: i64, id: i64) -> Result<LeaseGrantResponse, Status> {
        self.call("/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest { ttl, id }).await
    }

    pub async fn lease_revoke(&self, id: i64) -> Result<i64, Status> {
        self.write("/etcdserverpb.Lease/LeaseRevoke", LeaseRevokeRequest { id }).await
    }

    /// The ids of all leases.
    pub async fn leases(&self) -> Result<Vec<i64>, Status> {
        let answer: LeaseLeasesResponse =
            self.call("/etcdserverpb.Lease/LeaseLeases", LeaseLeasesRequest {}).await?;
        Ok(answer.leases.iter().map(|l| l.id).collect())
    }

    /// The member list: the local view or, if `linearizable`, the current one.
    pub async fn member_list(&self, linearizable: bool) -> Result<Vec<Member>, Status> {
        let answer: MemberListResponse = self
            .call("/etcdserverpb.Cluster/MemberList", MemberListRequest { linearizable })
            .await?;
        Ok(answer.members)
    }

    /// Opens a watch stream that begins with these requests. At least one is needed: etcd sends not
    /// even headers before its first answer.
    pub async fn watch(&self, first: Vec<WatchRequest>) -> Result<WatchCall, Status> {
        let (requests, receiver) = mpsc::unbounded_channel();
        for request in first {
            requests.send(request).expect("the receiver exists");
        }
        let stream = UnboundedReceiverStream::new(receiver);
        let answers = raw::streaming(&self.channel, "/etcdserverpb.Watch/Watch", stream).await?;
        Ok(WatchCall { requests, answers })
    }

    async fn write<Q: Message + 'static>(&self, path: &str, request: Q) -> Result<i64, Status> {
        let answer: WriteResponse = self.call(path, request).await?;
        Ok(answer.header.map_or(0, |h| h.revision))
    }

    async fn call<Q, A>(&self, path: &str, request: Q) -> Result<A, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        Ok(raw::unary(&self.channel, path, request).await?.into_inner())
    }
}

/// An open watch stream, which is read only by [`WatchCall::next`].
#[derive(Debug)]
pub struct WatchCall {
    requests: mpsc::UnboundedSender<WatchRequest>,
    answers: Streaming<WatchResponse>,
}

impl WatchCall {
    /// Sends a request. If the stream has ended, the next read reports that.
    pub fn send(&self, union: RequestUnion) {
        // A stream that has ended takes nothing more.
        let _ = self.requests.send(WatchRequest { request_union: Some(union) });
    }

    /// The next answer.
    ///
    /// # Errors
    ///
    /// The status the stream ended with; UNAVAILABLE when it ended without one; UNAUTHENTICATED when the member
    /// has forgotten the token, which the next unary call of this user replaces.
    pub async fn next(&mut self) -> Result<WatchResponse, Status> {
        match self.answers.message().await? {
            Some(answer) if answer.cancel_reason.ends_with(INVALID_TOKEN) => {
                Err(Status::unauthenticated(answer.cancel_reason))
            }
            Some(answer) => Ok(answer),
            None => Err(Status::unavailable("the stream ended")),
        }
    }
}
