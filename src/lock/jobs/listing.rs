//! Finds the jobs that run once, each with its latest run and its last success.
//!
//! Their records are ordinary keys, so no index is kept and a write costs nothing extra. A walk reads keys in order and in
//! short steps. The records of a job follow each other, so only the current job is kept, and few records of each step
//! are parsed. "Latest" is the order of revisions, which depends neither on the form of the ids nor on any clock.

use std::cmp::Reverse;

use bytes::Bytes;
use holdfast_common::once::{self, Expectation, SEPARATOR, State};

use holdfast_base::types::KeyRange;
use holdfast_mvcc::Record;
use holdfast_node::Node;
use holdfast_raft::replica::Failure;

/// These bound the work of a step. A longer key is no record, and a longer value is unreadable.
const MAX_KEY_BYTES: usize = 4 << 10;
const MAX_VALUE_BYTES: usize = 8 << 10;

pub struct Job {
    name_bytes: usize,
    /// That of the latest run.
    pub state: JobState,
    latest: Record,
    last_success: Option<Record>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobState {
    Running,
    Crashed,
    Succeeded,
    Failed,
    Unreadable,
}

/// One record. If it is unreadable, this has only its id.
#[derive(Default)]
pub struct JobRun {
    pub id: Bytes,
    pub attempt: u32,
    /// The end of the attempt, or else its start.
    pub unix_ms: i64,
    pub detail: String,
}

/// Passes on each job with records in `ranges`, which must ascend. Returns the number of visited keys.
pub async fn walk_jobs(
    node: &Node,
    ranges: Vec<KeyRange>,
    mut found: impl FnMut(Job),
) -> Result<usize, Failure> {
    let (mut current, mut visited) = (None, 0);
    for range in ranges {
        let add = |mut keys: Vec<Record>| {
            keys.retain(|it| {
                it.key().len() <= MAX_KEY_BYTES && Expectation::job_of(it.key()).is_none()
            });
            gather(&mut keys, &mut current, |job| found(with_crash(node, job)));
        };
        visited += node.walk_keys(range, add).await?;
    }
    if let Some(job) = current {
        found(with_crash(node, job));
    }
    Ok(visited)
}

/// Searches all keys for expectations, and passes on the job's name, the create revision and the value of each.
/// Returns the number of visited keys.
pub async fn walk_expectations(
    node: &Node,
    mut found: impl FnMut(&[u8], i64, &[u8]),
) -> Result<usize, Failure> {
    let step = |keys: Vec<Record>| {
        for pair in keys {
            if let Some(name) = Expectation::job_of(pair.key()) {
                found(name, pair.create_revision(), pair.value());
            }
        }
    };
    node.walk_keys(KeyRange::prefix(b""), step).await
}

/// What the job `name` has stated, in the state of this member.
pub fn expectation(node: &Node, name: &str) -> Option<Expectation> {
    Expectation::parse(node.replica.view().get(Expectation::key(name).as_bytes())?.value())
}

/// An attempt has crashed if its record is the same before and after a moment in which it did not hold the lock.
fn with_crash(node: &Node, mut job: Job) -> Job {
    if job.state == JobState::Running {
        let holder = node.first_in_queue(job.name()).map(|it| it.record.create_revision());
        let revision = node.replica.view().get(job.latest.key()).map(|it| it.mod_revision());
        let holds = holder == parse(&job.latest).map(|it| it.token);
        if !holds && revision == Some(job.latest.mod_revision()) {
            job.state = JobState::Crashed;
        }
    }
    job
}

/// Adds `keys`, which ascend, to the `current` job, and passes on each job that they complete.
fn gather(mut keys: &mut [Record], current: &mut Option<Job>, mut complete: impl FnMut(Job)) {
    while let Some(first) = keys.first().cloned() {
        let Some(name) = once::job_of(first.key()) else {
            keys = &mut keys[1..];
            continue;
        };
        let prefix = &first.key()[..name.len() + SEPARATOR.len()];
        let count = keys.iter().take_while(|it| it.key().starts_with(prefix)).count();
        let (records, rest) = keys.split_at_mut(count);
        keys = rest;
        if let Some(job) = current.take_if(|job| job.name() != name) {
            complete(job);
        }
        let (name_bytes, state) = (name.len(), JobState::Unreadable);
        current
            .get_or_insert(Job { name_bytes, state, latest: first, last_success: None })
            .add(records);
    }
}

impl Job {
    pub fn name(&self) -> &[u8] {
        &self.latest.key()[..self.name_bytes]
    }

    pub fn is_failing(&self) -> bool {
        !matches!(self.state, JobState::Running | JobState::Succeeded)
    }

    pub fn latest(&self) -> JobRun {
        self.run(&self.latest)
    }

    pub fn last_success(&self) -> Option<JobRun> {
        self.last_success.as_ref().map(|record| self.run(record))
    }

    fn run(&self, record: &Record) -> JobRun {
        let id = Bytes::copy_from_slice(&record.key()[self.name_bytes + SEPARATOR.len()..]);
        let Some(parsed) = parse(record) else { return JobRun { id, ..JobRun::default() } };
        let unix_ms = parsed.ended_ms.unwrap_or(parsed.started_ms);
        JobRun { id, attempt: parsed.attempt, unix_ms, detail: parsed.detail.unwrap_or_default() }
    }

    fn add(&mut self, records: &mut [Record]) {
        records.sort_unstable_by_key(|record| Reverse(record.mod_revision()));
        for record in records {
            if self
                .last_success
                .as_ref()
                .is_some_and(|it| it.mod_revision() > record.mod_revision())
            {
                return;
            }
            let state = match parse(record).map(|it| it.state) {
                Some(State::Started) => JobState::Running,
                Some(State::Succeeded) => JobState::Succeeded,
                Some(State::Failed) => JobState::Failed,
                None => JobState::Unreadable,
            };
            if record.mod_revision() >= self.latest.mod_revision() {
                (self.latest, self.state) = (record.clone(), state);
            }
            if state == JobState::Succeeded {
                self.last_success = Some(record.clone());
            }
        }
    }
}

fn parse(record: &Record) -> Option<once::Record> {
    let value = Some(record.value()).filter(|value| value.len() <= MAX_VALUE_BYTES)?;
    once::Record::parse(value).ok()
}
