//! The metrics of the jobs that an operator has named. Clients can therefore add no series.
//!
//! A task reads their records, so a scrape neither waits for that nor causes it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::once::SEPARATOR;
use tokio::sync::watch;

use holdfast_base::metrics::{Kind, Page};
use holdfast_base::types::KeyRange;
use holdfast_node::{Job, Node};
use holdfast_raft::replica::Failure;

/// The pause between two readings grows with their cost, so that they take well below 1 % of a processor.
const MIN_PAUSE: Duration = Duration::from_secs(5);
const PAUSE_PER_RECORD: Duration = Duration::from_micros(100);

/// By the name of each job, the age that its last success may reach.
pub(crate) type WatchedJobs = BTreeMap<String, Duration>;

/// Keeps `text` up to date until the member stops.
pub(crate) async fn follow(node: Arc<Node>, jobs: WatchedJobs, text: watch::Sender<String>) {
    loop {
        let records = match read(&node, &jobs).await {
            Ok((page, records)) => {
                text.send_replace(page.into_text());
                u32::try_from(records).unwrap_or(u32::MAX)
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
        tokio::time::sleep(MIN_PAUSE.max(PAUSE_PER_RECORD * records)).await;
    }
}

/// Also returns the number of records.
async fn read(node: &Node, jobs: &WatchedJobs) -> Result<(Page, usize), Failure> {
    let (mut rows, mut records) = (Vec::new(), 0);
    for (name, max_age) in jobs {
        let (range, mut job) = (KeyRange::prefix(format!("{name}{SEPARATOR}").as_bytes()), None);
        records += node.walk_jobs(vec![range], |found| job = Some(found)).await?;
        rows.push((name.as_str(), job, *max_age));
    }
    let mut page = Page::default();
    let mut gauge = |metric, help, value: fn(Option<&Job>, Duration) -> f64| {
        let mut family = page.family(metric, Kind::GAUGE, help);
        for (name, job, max_age) in &rows {
            family.sample(&[("name", *name)], value(job.as_ref(), *max_age));
        }
    };
    let help = "Whether the latest run of this job has failed, has crashed or is unreadable.";
    gauge("holdfast_job_failing", help, |job, _| job.is_some_and(Job::is_failing).into());
    let help = "When the last success of this job has ended, or 0 if none is recorded.";
    gauge("holdfast_job_last_success_timestamp_seconds", help, |job, _| {
        job.and_then(Job::last_success).map_or(0, |run| run.unix_ms / 1_000) as f64
    });
    let help = "The age that the last success of this job may reach.";
    gauge("holdfast_job_max_age_seconds", help, |_, max_age| max_age.as_secs_f64());
    Ok((page, records))
}
