//! Reads and changes the records of one name. No answer grows with the number of its ids.
//!
//! "Latest" is the order of the records' revisions, which depends neither on the form of the ids nor on any clock.

use bytes::Bytes;
use holdfast_common::once::{Expectation, Record, SEPARATOR, State};

use crate::cli::admin::with_prefix;
use crate::cli::client::ClientError;
use crate::cli::client::endpoints::Endpoints;
use crate::cli::locks::get;
use holdfast_messages::pb::etcdserverpb::compare::{CompareTarget, TargetUnion};
use holdfast_messages::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use holdfast_messages::pb::etcdserverpb::request_op::Request;
use holdfast_messages::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    TxnResponse,
};
pub use holdfast_messages::pb::holdfastpb::job::State as RunState;
use holdfast_messages::pb::mvccpb::KeyValue;

/// The records in one page of a search, which then has about a megabyte at most.
const PAGE_RECORDS: i64 = 1_000;

/// The record of one id.
pub struct Run {
    pub id: String,
    pub state: RunState,
    /// The error says why it cannot be read.
    pub record: Result<Record, String>,
    revision: i64,
}

pub fn state_text(state: RunState) -> String {
    state.as_str_name().to_lowercase()
}

pub struct Records {
    endpoints: Endpoints,
    name: String,
    prefix: String,
}

impl Records {
    pub fn new(endpoints: Endpoints, name: &str) -> Records {
        Records { endpoints, name: name.to_owned(), prefix: format!("{name}{SEPARATOR}") }
    }

    /// The latest `limit` runs, and the number of all.
    pub async fn latest(&mut self, limit: i64) -> Result<(Vec<Run>, i64), ClientError> {
        let (sort_target, sort_order) = (SortTarget::Mod.into(), SortOrder::Descend.into());
        self.runs(RangeRequest { limit, sort_target, sort_order, ..self.all() }).await
    }

    pub async fn one(&mut self, id: &str) -> Result<Option<Run>, ClientError> {
        let (mut runs, _) =
            self.runs(RangeRequest { key: self.key(id), ..RangeRequest::default() }).await?;
        Ok(runs.pop())
    }

    /// Searches all records. It goes by key, because the member would scan them all for each page in another order.
    pub async fn last_success(&mut self) -> Result<Option<Run>, ClientError> {
        let mut request = RangeRequest { limit: PAGE_RECORDS, ..self.all() };
        let mut last = None;
        loop {
            let page = self.range(&request).await?;
            let runs = page.kvs.iter().map(|pair| self.parse(pair));
            let successes = runs.filter(|run| run.state == RunState::Succeeded);
            last = successes.chain(last).max_by_key(|run| run.revision);
            let Some(end) = page.kvs.last().filter(|_| page.more) else { return Ok(last) };
            request.key = [&end.key[..], &[0]].concat().into();
        }
    }

    /// Replaces the record of `id` by `new`, unless it has changed since it was `seen`. Returns whether it is `new` now.
    pub async fn replace(
        &mut self,
        id: &str,
        seen: Option<&Run>,
        new: Option<Record>,
    ) -> Result<bool, ClientError> {
        let unchanged = Compare {
            key: self.key(id),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(seen.map_or(0, |run| run.revision))),
            ..Compare::default()
        };
        let value = new.as_ref().map(Record::to_bytes);
        // The comparison also fails if an earlier copy of the request has arrived.
        Ok(self.write(self.key(id), value, vec![unchanged]).await?
            || self.one(id).await?.map(|run| run.record) == new.map(Ok))
    }

    pub async fn expectation(&mut self) -> Result<Option<Bytes>, ClientError> {
        let key = Expectation::key(&self.name).into();
        let mut found = self.range(&RangeRequest { key, ..RangeRequest::default() }).await?;
        Ok(found.kvs.pop().map(|pair| pair.value))
    }

    pub async fn set_expectation(&mut self, value: Option<Vec<u8>>) -> Result<(), ClientError> {
        self.write(Expectation::key(&self.name).into(), value, Vec::new()).await.map(drop)
    }

    /// Deletes `key` if there is no `value`. Returns whether `compare` has passed.
    async fn write(
        &mut self,
        key: Bytes,
        value: Option<Vec<u8>>,
        compare: Vec<Compare>,
    ) -> Result<bool, ClientError> {
        let write = match value.map(Bytes::from) {
            Some(value) => Request::RequestPut(PutRequest { key, value, ..Default::default() }),
            None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
        };
        let success = vec![RequestOp { request: Some(write) }];
        let request = TxnRequest { compare, success, ..TxnRequest::default() };
        Ok(self.endpoints.call::<TxnResponse>("KV/Txn", request).await?.succeeded)
    }

    /// An attempt has crashed if its record is the same before and after a moment in which it did not hold the lock.
    async fn runs(&mut self, request: RangeRequest) -> Result<(Vec<Run>, i64), ClientError> {
        let before = self.range(&request).await?;
        let runs = Vec::from_iter(before.kvs.iter().map(|pair| self.parse(pair)));
        if runs.iter().all(|run| run.state != RunState::Running) {
            return Ok((runs, before.count));
        }
        let lock = get(&mut self.endpoints, &self.name).await?;
        let holder = lock.holder.map(|holder| holder.token);
        let read_at = before.header.unwrap_or_default().revision;
        let after = self.range(&request).await?;
        let mut runs = Vec::from_iter(after.kvs.iter().map(|pair| self.parse(pair)));
        for run in &mut runs {
            let holds = run.record.as_ref().is_ok_and(|record| Some(record.token) == holder);
            if run.state == RunState::Running && run.revision <= read_at && !holds {
                run.state = RunState::Crashed;
            }
        }
        Ok((runs, after.count))
    }

    /// Takes every attempt without a result for running.
    fn parse(&self, pair: &KeyValue) -> Run {
        let id = pair.key.strip_prefix(self.prefix.as_bytes()).unwrap_or(&pair.key);
        let record = Record::parse(&pair.value);
        let state = match record.as_ref().map(|record| record.state) {
            Ok(State::Started) => RunState::Running,
            Ok(State::Succeeded) => RunState::Succeeded,
            Ok(State::Failed) => RunState::Failed,
            Err(_) => RunState::Unreadable,
        };
        Run {
            id: String::from_utf8_lossy(id).into_owned(),
            state,
            record,
            revision: pair.mod_revision,
        }
    }

    async fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse, ClientError> {
        self.endpoints.call("KV/Range", request.clone()).await
    }

    fn key(&self, id: &str) -> Bytes {
        format!("{}{id}", self.prefix).into()
    }

    fn all(&self) -> RangeRequest {
        let (_, range_end) = with_prefix(self.prefix.as_bytes());
        // The empty id is the key of the expectation.
        RangeRequest { key: self.key("\0"), range_end, ..RangeRequest::default() }
    }
}
