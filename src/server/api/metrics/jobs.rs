//! The metrics of the jobs that have a maximum age, from their own [`Expectation`] or from the member's flag.
//!
//! A task reads their records, so a scrape neither waits for that nor causes it. No index lists the expectations, so the
//! task also searches all keys for new ones, less often in a larger store.

use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::once::{Expectation, SEPARATOR};
use tokio::sync::watch;
use tokio::time::Instant;

use holdfast_base::metrics::{Kind, Page};
use holdfast_base::types::KeyRange;
use holdfast_lock::jobs::listing::{self, Job};
use holdfast_node::Node;
use holdfast_raft::replica::Failure;

/// The pause between two readings or searches grows with their cost, so that they take well below 1 % of a processor.
const MIN_PAUSE: Duration = Duration::from_secs(5);
const PAUSE_PER_KEY: Duration = Duration::from_micros(100);
/// Clients choose these jobs, and each adds four series.
const MAX_EXPECTED_JOBS: usize = 1_000;

/// By the name of each job, the age that its last success may reach.
pub(crate) type WatchedJobs = BTreeMap<String, Duration>;

/// Keeps `text` up to date until the member stops.
pub(crate) async fn follow(node: Arc<Node>, flagged: WatchedJobs, text: watch::Sender<String>) {
    let mut expected = Expected::default();
    loop {
        let page = async { read(&node, &flagged, expected.update(&node).await?).await };
        let keys = match page.await {
            Ok((page, keys)) => {
                text.send_replace(page.into_text());
                keys
            }
            Err(Failure::Stopping) => return,
            Err(failure) => {
                tracing::warn!(
                    ?failure,
                    "cannot read the records of jobs, so their metrics are out of date"
                );
                0
            }
        };
        tokio::time::sleep(MIN_PAUSE.max(pause_after(keys))).await;
    }
}

fn pause_after(keys: usize) -> Duration {
    PAUSE_PER_KEY * u32::try_from(keys).unwrap_or(u32::MAX)
}

/// The result of the latest search for expectations.
#[derive(Default)]
struct Expected {
    names: Vec<String>,
    /// The number of those beyond the limit, or with an unreadable name or value.
    omitted: usize,
    revision: i64,
    next_search: Option<Instant>,
}

impl Expected {
    /// Searches again if that is due. It keeps the oldest jobs, so that new ones never displace a watched one.
    async fn update(&mut self, node: &Node) -> Result<&Expected, Failure> {
        let revision = node.replica.view().revision();
        if revision == self.revision || self.next_search.is_some_and(|at| Instant::now() < at) {
            return Ok(self);
        }
        let (mut oldest, mut total) = (BinaryHeap::new(), 0);
        let keys = listing::walk_expectations(node, |name, created, value| {
            total += 1;
            if name.len() <= Expectation::MAX_NAME_BYTES
                && let Ok(name) = str::from_utf8(name)
                && Expectation::parse(value).is_some()
            {
                oldest.push((created, name.to_owned()));
            }
            if oldest.len() > MAX_EXPECTED_JOBS {
                oldest.pop();
            }
        });
        let pause = pause_after(keys.await?);
        let names = Vec::from_iter(oldest.into_iter().map(|(_, name)| name));
        let next_search = Some(Instant::now() + pause);
        *self = Expected { omitted: total - names.len(), names, revision, next_search };
        Ok(self)
    }
}

/// Also returns the number of keys that it has read.
async fn read(
    node: &Node,
    flagged: &WatchedJobs,
    expected: &Expected,
) -> Result<(Page, usize), Failure> {
    let from_flag = flagged.iter().map(|(name, age)| (name, Expectation::new(*age, 0)));
    let stated =
        expected.names.iter().filter_map(|name| Some((name, listing::expectation(node, name)?)));
    let (mut rows, mut keys) = (Vec::new(), 0);
    // What a job states replaces the flag, because it changes without a restart.
    for (name, expectation) in from_flag.chain(stated).collect::<BTreeMap<_, _>>() {
        let (range, mut job) = (KeyRange::prefix(format!("{name}{SEPARATOR}").as_bytes()), None);
        keys += listing::walk_jobs(node, vec![range], |found| job = Some(found)).await?;
        rows.push((name.as_str(), job, expectation));
    }
    let mut page = Page::default();
    let mut gauge = |metric, help, value: fn(Option<&Job>, &Expectation) -> f64| {
        let mut family = page.family(metric, Kind::GAUGE, help);
        for (name, job, expectation) in &rows {
            family.sample(&[("name", *name)], value(job.as_ref(), expectation));
        }
    };
    let help = "Whether the latest run of this job has failed, has crashed or is unreadable.";
    gauge("holdfast_job_failing", help, |job, _| job.is_some_and(Job::is_failing).into());
    let help = "When the last success of this job has ended, or 0 if none is recorded.";
    gauge("holdfast_job_last_success_timestamp_seconds", help, |job, _| {
        job.and_then(Job::last_success).map_or(0, |run| run.unix_ms / 1_000) as f64
    });
    let help = "The age that the last success of this job may reach.";
    gauge("holdfast_job_max_age_seconds", help, |_, it| it.max_age_seconds as f64);
    let help = "When this job first stated its maximum age, or 0 if that is from a flag.";
    gauge("holdfast_job_expected_since_timestamp_seconds", help, |_, it| {
        (it.since_ms / 1_000) as f64
    });
    let help = "Jobs that state a maximum age but have no metrics, because it is unreadable or the limit is reached.";
    page.gauge("holdfast_jobs_unwatched", help, expected.omitted);
    Ok((page, keys))
}
