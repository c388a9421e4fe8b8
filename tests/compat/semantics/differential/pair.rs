//! Holdfast and etcd side by side, from the same state, asked the same things.

use std::time::Duration;

use holdfast_harness::program::{etcd, program};
use holdfast_messages::pb::etcdserverpb as pb;
use holdfast_messages::pb::etcdserverpb::watch_request::RequestUnion;

use super::answer::Answer;
use super::duplicates::only_etcd_accepts;
use super::generate::STREAMS;
use super::operation::{Operation, Request, Revisions};
use super::side::{Interrupted, Side};
use super::watches::{Difference, Failure, Streams};

/// The size of the Holdfast cluster. etcd has one member, which starts faster and gives the same
/// revisions.
const MEMBERS: usize = 3;

/// Written where a revision of its own is needed. Watches see it as any other key.
const MARKER: &[u8] = b"~";

/// From one zero byte to one zero byte is everything.
const EVERYTHING: &[u8] = b"\0";

/// Leases granted for less are revoked at once: they would end in the midst of the operations.
const SHORT_TTL_SECONDS: i64 = 60;

/// The largest gap between the clusters' revisions that a reset closes after they differed.
const MAX_REVISION_GAP: i64 = 10_000;

pub struct Pair {
    etcd: Side,
    holdfast: Side,
    streams: Streams,
    now: Revisions,
}

/// Why a sequence of operations stopped early.
#[derive(Debug)]
pub struct Stopped {
    /// The executed operations, with revisions resolved. The last one, or the comparison after it,
    /// failed.
    pub operations: Vec<String>,
    pub failure: Failure,
}

impl Pair {
    pub async fn start() -> Pair {
        let (etcd, holdfast) =
            tokio::join!(Side::start(etcd(), 1), Side::start(program(), MEMBERS));
        // Both are at the revision of an empty store.
        let now = Revisions { current: 1, compacted: 0 };
        Pair { etcd, holdfast, streams: Streams::closed(STREAMS), now }
    }

    /// Sets the timeout for responses on streams.
    pub fn set_response_timeout(&mut self, response_timeout: Duration) {
        self.streams.response_timeout = response_timeout;
    }

    /// Runs the operations on both clusters, and then compares their whole state.
    pub async fn run(&mut self, operations: &[Operation]) -> Result<(), Stopped> {
        let mut done = Vec::new();
        for operation in operations {
            let resolved = operation.resolve(self.now);
            done.push(resolved.to_string());
            if let Err(failure) = self.step(&resolved).await {
                return Err(Stopped { operations: done, failure });
            }
        }
        let compared = self.compare_everything().await;
        compared.map_err(|failure| Stopped { operations: done, failure })
    }

    async fn step(&mut self, Operation { member, request }: &Operation) -> Result<(), Failure> {
        match request {
            Request::Watch { stream, request } => {
                if let Some(RequestUnion::CancelRequest(_)) = &request.request_union {
                    self.fence(*stream..*stream + 1).await?;
                }
                let sides = (&mut self.etcd, &mut self.holdfast);
                self.streams.execute(sides, *member, *stream, request, self.now).await
            }
            Request::CloseStream { stream } => {
                self.fence(*stream..*stream + 1).await?;
                self.streams.close(*stream);
                Ok(())
            }
            Request::Compact(compact) => {
                self.fence(0..STREAMS).await?;
                if let Answer::Compact(_) = self.execute(*member, request).await? {
                    self.now.compacted = compact.revision;
                }
                Ok(())
            }
            Request::Grant(_) => {
                if let Answer::Grant(granted) = self.execute(*member, request).await?
                    && granted.ttl < SHORT_TTL_SECONDS
                {
                    // It may have ended by itself on a machine that was held up, and has no keys.
                    let revoke = Request::Revoke(pb::LeaseRevokeRequest { id: granted.id });
                    self.etcd.execute(0, &revoke).await?;
                    self.holdfast.execute(*member, &revoke).await?;
                }
                Ok(())
            }
            // Skipped, because it might crash etcd: see `duplicates.rs`.
            Request::Txn(txn) if only_etcd_accepts(txn) => Ok(()),
            _ => self.execute(*member, request).await.map(|_| ()),
        }
    }

    /// Asks both clusters, and gives the answer when they agree.
    async fn execute(&mut self, member: usize, request: &Request) -> Result<Answer, Failure> {
        let (etcd, holdfast) = tokio::join!(
            self.etcd.execute(member, request),
            self.holdfast.execute(member, request)
        );
        let (etcd, holdfast) = (etcd?, holdfast?);
        if let Some(header) = etcd.header() {
            self.now.current = self.now.current.max(header.revision);
        }
        same(|| request.to_string(), etcd, holdfast)
    }

    /// Compares what the open ones of these streams have delivered so far.
    async fn fence(&mut self, streams: std::ops::Range<usize>) -> Result<(), Failure> {
        if !streams.clone().any(|stream| self.streams.is_open(stream)) {
            return Ok(());
        }
        for stream in streams.clone() {
            let sides = (&mut self.etcd, &mut self.holdfast);
            self.streams.cancel_never_starting(sides, stream, self.now).await?;
        }
        let newest = streams.clone().map(|stream| self.streams.newest_start(stream)).max();
        self.mark().await?;
        while Some(self.now.current) < newest {
            self.mark().await?;
        }
        for stream in streams {
            let sides = (&self.etcd, &self.holdfast);
            self.streams.fence(sides, stream, self.now).await?;
        }
        Ok(())
    }

    async fn mark(&mut self) -> Result<(), Failure> {
        let key = MARKER.into();
        let put = Request::Put(pb::PutRequest { key, ..pb::PutRequest::default() });
        self.execute(0, &put).await.map(|_| ())
    }

    /// The streams, the leases, the store at each of its revisions, and its history as a watch on
    /// each member shows it.
    async fn compare_everything(&mut self) -> Result<(), Failure> {
        self.fence(0..STREAMS).await?;
        (0..STREAMS).for_each(|stream| self.streams.close(stream));
        for lease in self.leases().await? {
            let request = pb::LeaseTimeToLiveRequest { id: lease, keys: true };
            self.execute(0, &Request::TimeToLive(request)).await?;
        }
        self.compare_revisions().await?;
        for member in 0..self.holdfast.size() {
            let create = pb::WatchCreateRequest {
                key: EVERYTHING.into(),
                range_end: EVERYTHING.into(),
                start_revision: self.now.compacted.max(1),
                prev_kv: true,
                ..pb::WatchCreateRequest::default()
            };
            let request_union = Some(RequestUnion::CreateRequest(create));
            let request = Request::Watch { stream: 0, request: pb::WatchRequest { request_union } };
            self.step(&Operation { member, request }).await?;
            self.step(&Operation { member, request: Request::CloseStream { stream: 0 } }).await?;
        }
        Ok(())
    }

    async fn leases(&mut self) -> Result<Vec<i64>, Failure> {
        match self.execute(0, &Request::Leases).await? {
            Answer::Leases(answer) => Ok(answer.leases.iter().map(|lease| lease.id).collect()),
            other => Err(Interrupted(format!("no list of leases: {other:?}")).into()),
        }
    }

    async fn compare_revisions(&mut self) -> Result<(), Failure> {
        let revisions = self.now.compacted.max(1)..=self.now.current;
        let ranges: Vec<pb::RangeRequest> = revisions
            .map(|revision| pb::RangeRequest {
                key: EVERYTHING.into(),
                range_end: EVERYTHING.into(),
                revision,
                ..pb::RangeRequest::default()
            })
            .collect();
        let (etcd, holdfast) = tokio::join!(self.etcd.read(&ranges), self.holdfast.read(&ranges));
        for ((range, etcd), holdfast) in ranges.into_iter().zip(etcd?).zip(holdfast?) {
            let what = || format!("in the end: {}", Request::Range(range));
            same(what, etcd, holdfast)?;
        }
        Ok(())
    }

    /// Resets both clusters to the same revision, with only the marker and no leases or history,
    /// whatever they disagreed about. After an error, new clusters are needed.
    pub async fn reset(&mut self) -> Result<(), Stopped> {
        (0..STREAMS).for_each(|stream| self.streams.close(stream));
        let emptied = match self.empty().await {
            Ok(()) => self.compare_everything().await,
            Err(interrupted) => Err(interrupted.into()),
        };
        emptied.map_err(|failure| Stopped { operations: vec!["reset".to_owned()], failure })
    }

    async fn empty(&mut self) -> Result<(), Interrupted> {
        let (etcd, holdfast) = tokio::join!(self.etcd.empty(), self.holdfast.empty());
        let (etcd, holdfast) = (etcd?, holdfast?);
        if (etcd - holdfast).abs() > MAX_REVISION_GAP {
            return Err(Interrupted(format!("etcd is at {etcd} and Holdfast at {holdfast}")));
        }
        // Ends with a put, because watches would still receive deletes at the compacted revision.
        let revision = etcd.max(holdfast) + 1;
        self.now = Revisions { current: revision, compacted: revision };
        let request = pb::CompactionRequest { revision, physical: true };
        for side in [&mut self.etcd, &mut self.holdfast] {
            side.advance_to(revision, MARKER).await?;
            side.execute(0, &Request::Compact(request)).await?;
        }
        Ok(())
    }
}

impl Side {
    /// Revokes all leases and deletes all keys; gives the revision after that.
    async fn empty(&mut self) -> Result<i64, Interrupted> {
        let listed = self.execute(0, &Request::Leases).await?;
        if let Answer::Leases(listed) = listed {
            for lease in listed.leases {
                let revoke = Request::Revoke(pb::LeaseRevokeRequest { id: lease.id });
                self.execute(0, &revoke).await?;
            }
        }
        self.picked.clear();
        let delete = pb::DeleteRangeRequest {
            key: EVERYTHING.into(),
            range_end: EVERYTHING.into(),
            prev_kv: false,
        };
        let deleted = self.execute(0, &Request::DeleteRange(delete)).await?;
        let revision = deleted.header().map(|header| header.revision);
        revision.ok_or_else(|| Interrupted(format!("not deleted: {deleted:?}")))
    }

    /// Puts `key` until the store is at `revision`.
    async fn advance_to(&mut self, revision: i64, key: &'static [u8]) -> Result<(), Interrupted> {
        loop {
            let put = pb::PutRequest { key: key.into(), ..pb::PutRequest::default() };
            let put = self.execute(0, &Request::Put(put)).await?;
            match put.header() {
                Some(header) if header.revision < revision => {}
                Some(header) if header.revision == revision => return Ok(()),
                _ => return Err(Interrupted(format!("not at revision {revision}: {put:?}"))),
            }
        }
    }
}

fn same(what: impl FnOnce() -> String, etcd: Answer, holdfast: Answer) -> Result<Answer, Failure> {
    if etcd == holdfast {
        return Ok(etcd);
    }
    let (etcd, holdfast) = (format!("{etcd:#?}"), format!("{holdfast:#?}"));
    Err(Failure::Difference(Difference { what: what(), etcd, holdfast }))
}
