//! Reads and writes one record, through outages.
//!
//! Unlike other writes, these are repeated after an unknown outcome. Each is fenced and compares the record's revision,
//! so a late duplicate changes nothing. The caller ends the repetition by dropping the future.

use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::once::{Plan, Record, SEPARATOR, State};
use log::Level;
use prost::Message;
use tokio::time::{Instant, sleep_until, timeout};

use super::patience::MAX_REFUSED;
use crate::calls::{Backoff, Effect};
use crate::error::Error;
use crate::flight::locked;
use crate::held::Grant;
use crate::pb::etcd::compare::{CompareTarget, TargetUnion};
use crate::pb::etcd::request_op::Request;
use crate::pb::etcd::response_op::Response;
use crate::pb::etcd::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest,
    LeaseKeepAliveResponse, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::pb::holdfast::Reason;

/// How long the removal of an empty lease may delay the caller.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(2);

const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const RENEW: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";

pub(super) struct Store {
    fence: Grant,
    plan: Plan,
    /// As last read or written. Zero if the record is absent.
    revision: i64,
    value: Option<Bytes>,
    /// For the record's present state, if it has a retention.
    lease: Option<RecordLease>,
    phase: Phase,
    /// The latest start that may have been sent.
    sent_start: Option<SentStart>,
    /// The latest error after which a call was repeated.
    trouble: Mutex<Option<Error>>,
}

/// Decides which failures end a call.
enum Phase {
    /// No further call begins after the end of `hold`. An alarm is outlasted at least `until` then.
    Starting {
        hold: Grant,
        until: Duration,
    },
    Started,
    /// The work has ended, so giving up would repeat it.
    Ended,
}

struct SentStart {
    value: Bytes,
    replaced: Option<Bytes>,
}

#[derive(Clone, Copy)]
struct RecordLease {
    id: i64,
    renewed_at: Instant,
}

impl Store {
    /// Before its start, the holder of `grant` outlasts an alarm at least `until` this time of its clock.
    pub fn new(grant: &Grant, plan: Plan, until: Duration) -> Store {
        let (fence, phase) = (grant.unchecked(), Phase::Starting { hold: grant.clone(), until });
        let (revision, value, lease, sent_start, trouble) = Default::default();
        Store { fence, plan, revision, value, lease, phase, sent_start, trouble }
    }

    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// As last read or written.
    pub fn value(&self) -> Option<&[u8]> {
        self.value.as_deref()
    }

    /// As [`Store::replace`], for the start of an attempt.
    pub async fn start(&mut self, record: &Record) -> Result<bool, Error> {
        let (value, replaced) = (record.to_bytes().into(), self.value.clone());
        self.sent_start = Some(SentStart { value, replaced });
        let is_written = self.replace(record).await?;
        if is_written {
            self.phase = Phase::Started;
        }
        Ok(is_written)
    }

    /// Undoes the start, if that was written. Returns its lease, if that is empty now.
    pub async fn take_back(&mut self) -> Result<Option<i64>, Error> {
        let Some(SentStart { value, mut replaced }) = self.sent_start.take() else {
            return Ok(None);
        };
        self.phase = Phase::Started;
        let lease = self.lease.map(|lease| lease.id);
        self.read().await?;
        while self.value.as_ref() == Some(&value) {
            let request = self.write_request(replaced.clone(), lease.unwrap_or(0));
            let write = || self.fence.raw_txn(Effect::Writes, request.clone());
            match self.repeat(write).await?.succeeded {
                true => self.value = replaced.take(),
                false => self.read().await?,
            }
        }
        Ok(lease.filter(|_| self.value.is_none()))
    }

    /// Writes `record`, unless another client has changed the key. It then reads that, and returns false.
    async fn replace(&mut self, record: &Record) -> Result<bool, Error> {
        let value = Bytes::from(record.to_bytes());
        let mut backoff = Backoff::default();
        let answer = loop {
            let lease = self.lease_for(record.state).await?;
            let request = self.write_request(Some(value.clone()), lease);
            match self.repeat(|| self.fence.raw_txn(Effect::Writes, request.clone())).await {
                Err(error) if error.reason() == Reason::LeaseNotFound => self.lease = None,
                answer => break answer?,
            }
            backoff.pause().await;
        };
        if answer.succeeded {
            self.revision = answer.header.unwrap_or_default().revision;
            self.value = Some(value);
            return Ok(true);
        }
        // An earlier copy of this write may have arrived. No other holder has the token in its value.
        self.read().await?;
        Ok(self.value == Some(value))
    }

    /// Writes `record` with a new lease, whatever the key has. Returns the earlier lease, which is empty now.
    pub async fn overwrite(&mut self, record: &Record) -> Result<Option<i64>, Error> {
        let earlier = self.lease.take();
        if record.state != State::Started {
            self.phase = Phase::Ended;
        }
        let mut backoff = Backoff::default();
        while !self.replace(record).await? {
            backoff.pause().await;
        }
        Ok(earlier.map(|lease| lease.id))
    }

    /// Keeps the record `started` from expiring. Returns at once if it has no lease, and otherwise only with an error.
    pub async fn keep(&mut self, started: &Record) -> Result<(), Error> {
        while let Some(RecordLease { id, renewed_at }) = self.lease {
            sleep_until(renewed_at + self.session_ttl()).await;
            self.lease = Some(RecordLease { id, renewed_at: Instant::now() });
            let renewed: LeaseKeepAliveResponse =
                self.repeat(|| self.call_lease(RENEW, LeaseKeepAliveRequest { id })).await?;
            if renewed.ttl <= 0 {
                self.overwrite(started).await?;
            }
        }
        Ok(())
    }

    /// Removes an empty lease. If that fails, it expires by itself.
    pub async fn revoke(&self, id: i64) {
        _ = timeout(REVOKE_TIMEOUT, self.call_lease::<_, ()>(REVOKE, LeaseRevokeRequest { id }))
            .await;
    }

    /// Why a write that was given up has not succeeded.
    pub fn trouble(&self) -> Error {
        let latest = locked(&self.trouble).clone();
        latest.unwrap_or_else(|| self.fence.view.session.status.borrow().unavailable())
    }

    pub fn warn(&self, event: &'static str, error: &Error) {
        let key = self.plan.key();
        let text = format_args!("the record {key:?} is not up to date: {error}");
        self.fence.view.session.events.emit(Level::Warn, event, text);
    }

    pub async fn read(&mut self) -> Result<(), Error> {
        let range = RangeRequest { key: self.plan.key().into(), ..RangeRequest::default() };
        let success = vec![RequestOp { request: Some(Request::RequestRange(range)) }];
        let request = TxnRequest { success, ..TxnRequest::default() };
        let mut answer = self.repeat(|| self.fence.raw_txn(Effect::Reads, request.clone())).await?;
        let response = answer.responses.pop().and_then(|operation| operation.response);
        let Some(Response::ResponseRange(mut found)) = response else {
            return Err(Error::Unavailable("a member has answered a read without a result".into()));
        };
        let pair = found.kvs.pop();
        self.revision = pair.as_ref().map_or(0, |pair| pair.mod_revision);
        self.value = pair.map(|pair| pair.value);
        Ok(())
    }

    /// Without a `value`, the record is deleted.
    fn write_request(&self, value: Option<Bytes>, lease: i64) -> TxnRequest {
        let key = Bytes::from(self.plan.key());
        let unchanged = Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(self.revision)),
            ..Compare::default()
        };
        let write = match value {
            Some(value) => {
                Request::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
            }
            None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
        };
        let success = vec![RequestOp { request: Some(write) }];
        TxnRequest { compare: vec![unchanged], success, ..TxnRequest::default() }
    }

    /// The id of the lease for a record in `state`, which is granted if necessary. Zero without a retention.
    async fn lease_for(&mut self, state: State) -> Result<i64, Error> {
        if let (Some(mut ttl), None) = (self.plan.retention, self.lease) {
            if state == State::Started {
                // One TTL lies between two renewals, and another between a crash and the next holder.
                ttl += 2 * self.session_ttl();
            }
            let request = LeaseGrantRequest { ttl: ttl.as_secs_f64().ceil() as i64, id: 0 };
            let renewed_at = Instant::now();
            let granted: LeaseGrantResponse =
                self.repeat(|| self.call_lease(GRANT, request)).await?;
            self.lease = Some(RecordLease { id: granted.id, renewed_at });
        }
        Ok(self.lease.map_or(0, |lease| lease.id))
    }

    pub fn session_ttl(&self) -> Duration {
        self.fence.view.session.ttl()
    }

    /// These calls may be repeated like reads. At worst that leaves an empty lease, which expires.
    async fn call_lease<Q, A>(&self, path: &'static str, request: Q) -> Result<A, Error>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let answer = self.fence.view.session.call(path, Effect::Reads, request, None).await?;
        Ok(answer.into_inner())
    }

    /// Repeats `call` through any outage, and through an alarm for at least [`MAX_REFUSED`]. For a result, it is
    /// repeated through every refusal but that of its fence.
    async fn repeat<T, F>(&self, call: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut backoff = Backoff::default();
        let mut refused_at = None;
        loop {
            if let Phase::Starting { hold, .. } = &self.phase {
                hold.check()?;
            }
            let error = match call().await {
                Ok(answer) => return Ok(answer),
                Err(error @ (Error::Stale | Error::Lost(_) | Error::Closed)) => return Err(error),
                Err(error) if error.reason() == Reason::LeaseNotFound => return Err(error),
                Err(Error::Denied(text)) => {
                    let prefix = format!("{}{SEPARATOR}", self.plan.name);
                    Error::Denied(format!(
                        "{text}: the user needs readwrite on the prefix {prefix:?}"
                    ))
                }
                Err(error) => error,
            };
            if !error.may_pass() {
                let now = (self.fence.view.session.setup.clock)();
                let is_recent = refused_at.is_none_or(|at| now < at + MAX_REFUSED);
                let is_outlasted = match self.phase {
                    Phase::Starting { until, .. } => error.is_alarm() && (is_recent || now < until),
                    Phase::Started => error.is_alarm() && is_recent,
                    Phase::Ended => true,
                };
                if !is_outlasted {
                    return Err(error);
                }
                if refused_at.is_none() {
                    refused_at = Some(now);
                    self.warn("refused", &error);
                }
            }
            *locked(&self.trouble) = Some(error);
            backoff.pause().await;
        }
    }
}
