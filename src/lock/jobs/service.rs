//! The Jobs service of `holdfast.v1`: pages of the jobs that run once, with the failing ones first. The calls of
//! their holders are in [`super::attempts`].

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::attempts::AttemptCall;
use super::listing::{Job, JobRun, JobState, walk_jobs};
use crate::inspect::convert::{MAX_LISTED_BYTES, count, current_header};
use crate::service::{check_auth_unchanged, checked_parts};
use holdfast_base::types::KeyRange;
use holdfast_grpc::callers;
use holdfast_grpc::status::holdfast_status;
use holdfast_messages::pb::holdfastpb as pb;
use holdfast_messages::pb::holdfastpb::jobs_server::Jobs;
use holdfast_node::Node;
use holdfast_state_machine::Right;

/// The number of jobs in one response.
const PAGE_DEFAULT: usize = 100;
const PAGE_MAX: usize = 10_000;
/// For the tag and the length of each.
const FRAMING_BYTES: usize = 4;
/// Further walks wait. Each delays other calls by one of its steps.
const MAX_RUNNING_WALKS: usize = 2;

pub struct JobsService {
    node: Arc<Node>,
    walks: Semaphore,
}

impl JobsService {
    pub fn new(node: Arc<Node>) -> JobsService {
        JobsService { node, walks: Semaphore::new(MAX_RUNNING_WALKS) }
    }
}

#[tonic::async_trait]
impl Jobs for JobsService {
    async fn list_jobs(
        &self,
        request: Request<pb::ListJobsRequest>,
    ) -> Result<Response<pb::ListJobsResponse>, Status> {
        let (metadata, request) = checked_parts(&self.node, request)?;
        let caller = callers::up_to_date(&self.node, &metadata).await.map_err(holdfast_status)?;
        let readable = caller.access().map_err(holdfast_status)?.spans(Right::Read);
        self.node.reader.read_time().await.map_err(holdfast_status)?;
        let wanted = KeyRange::prefix(&request.prefix);
        let ranges = readable.into_iter().filter_map(|span| overlap(&wanted, span)).collect();
        let max_jobs = match request.limit {
            0 => PAGE_DEFAULT,
            limit => PAGE_MAX.min(limit as usize),
        };
        let mut page = Page { after: request.after, max_jobs, ..Page::default() };
        let _turn = self.walks.acquire().await.expect("it is never closed");
        let visited = walk_jobs(&self.node, ranges, |job| page.add(job)).await;
        let visited_keys = count(visited.map_err(holdfast_status)?);
        let answer =
            self.node.replica.in_background(|| page.finish()).await.map_err(holdfast_status)?;
        check_auth_unchanged(&self.node, &caller)?;
        let header = current_header(&self.node);
        Ok(Response::new(pb::ListJobsResponse { header, visited_keys, ..answer }))
    }

    async fn begin(
        &self,
        request: Request<pb::AttemptRequest>,
    ) -> Result<Response<pb::BeginResponse>, Status> {
        AttemptCall::new(&self.node, request).await?.begin().await.map(Response::new)
    }

    async fn renew(
        &self,
        request: Request<pb::AttemptRequest>,
    ) -> Result<Response<pb::AttemptResponse>, Status> {
        AttemptCall::new(&self.node, request).await?.renew().await?;
        Ok(Response::new(pb::AttemptResponse {}))
    }

    async fn finish(
        &self,
        request: Request<pb::AttemptRequest>,
    ) -> Result<Response<pb::AttemptResponse>, Status> {
        AttemptCall::new(&self.node, request).await?.finish().await?;
        Ok(Response::new(pb::AttemptResponse {}))
    }
}

fn overlap(prefix: &KeyRange, (start, end): (Bytes, Option<Bytes>)) -> Option<KeyRange> {
    let start = start.max(prefix.start().clone());
    let prefix_end = if let KeyRange::Span { end, .. } = prefix { Some(end.clone()) } else { None };
    match end.into_iter().chain(prefix_end).min() {
        Some(end) => (start < end).then_some(KeyRange::Span { start, end }),
        None => Some(KeyRange::From(start)),
    }
}

/// The first jobs after a position. That is a byte which is 0 for a failing job, and then its name.
#[derive(Default)]
struct Page {
    after: Bytes,
    max_jobs: usize,
    /// By position. One more than the page takes shows that another page follows.
    first: BTreeMap<Vec<u8>, Job>,
    total: i64,
    failing: i64,
}

impl Page {
    fn add(&mut self, job: Job) {
        self.total += 1;
        self.failing += i64::from(job.is_failing());
        let position = [&[u8::from(!job.is_failing())], job.name()].concat();
        if position[..] <= self.after[..] {
            return;
        }
        if self.first.len() > self.max_jobs {
            let Some(last) = self.first.last_entry().filter(|last| *last.key() > position) else {
                return;
            };
            last.remove();
        }
        self.first.insert(position, job);
    }

    fn finish(self) -> pb::ListJobsResponse {
        let Page { first, max_jobs, total, failing, .. } = self;
        let mut answer = pb::ListJobsResponse { total, failing, ..Default::default() };
        let (mut used_bytes, mut last) = (0, Vec::new());
        for (position, job) in first {
            let job = wire_job(&job);
            used_bytes += job.encoded_len() + FRAMING_BYTES;
            if answer.jobs.len() == max_jobs || used_bytes > MAX_LISTED_BYTES {
                answer.next = last.into();
                break;
            }
            answer.jobs.push(job);
            last = position;
        }
        answer
    }
}

fn wire_job(job: &Job) -> pb::Job {
    use pb::job::State as Wire;
    let run =
        |JobRun { id, attempt, unix_ms, detail }| pb::job::Run { id, attempt, unix_ms, detail };
    let state = match job.state {
        JobState::Running => Wire::Running,
        JobState::Crashed => Wire::Crashed,
        JobState::Succeeded => Wire::Succeeded,
        JobState::Failed => Wire::Failed,
        JobState::Unreadable => Wire::Unreadable,
    };
    pb::Job {
        name: Bytes::copy_from_slice(job.name()),
        latest: Some(run(job.latest())),
        state: state.into(),
        last_success: job.last_success().map(run),
    }
}
