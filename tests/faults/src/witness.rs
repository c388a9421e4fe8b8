//! The witness: a watch of all keys from revision 1 on every member.
//!
//! It is read during the run, so that the history may be compacted behind it. A broken stream resumes at its next
//! revision.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use holdfast_e2e::addresses::{Address, Addresses};
use holdfast_e2e::wire::WireClient;
use holdfast_e2e::{history, timestamp};
use holdfast_rules::Change;
use holdfast_rules::revisions::check_no_gaps;
use holdfast_rules::watches::WatchSpec;
use serde::{Deserialize, Serialize};

use crate::record::Line;

/// The pause before a stream resumes.
const PAUSE: Duration = Duration::from_millis(50);

/// How long a healthy member may take to deliver the final revision.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// The changes of one revision, and when each member delivered them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Witnessed {
    pub revision: i64,
    pub changes: Vec<Change>,
    /// Microseconds since the start of the run, per member.
    pub seen: Vec<u64>,
}

impl Witnessed {
    /// When the first member delivered the revision.
    pub fn first_seen(&self) -> Duration {
        Duration::from_micros(self.seen.iter().copied().min().expect("a member delivered it"))
    }
}

/// The revisions that one member delivered.
#[derive(Default)]
struct MemberWitness {
    revisions: Mutex<BTreeMap<i64, (Vec<Change>, u64)>>,
    last: AtomicI64,
    errors: Mutex<Vec<String>>,
    stop: AtomicBool,
}

pub struct Witnesses {
    witnesses: Vec<Arc<MemberWitness>>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Witnesses {
    pub fn start(cluster: &Addresses) -> Witnesses {
        let witnesses: Vec<Arc<MemberWitness>> =
            (0..cluster.size()).map(|_| Arc::default()).collect();
        let tasks = witnesses.iter().enumerate().map(|(member, witness)| {
            let (endpoint, witness) = (cluster.address(member).clone(), witness.clone());
            tokio::spawn(async move { witness.follow(&endpoint).await })
        });
        Witnesses { tasks: tasks.collect(), witnesses }
    }

    /// The revision that all witnesses have reached, up to which compaction is safe.
    pub fn seen_by_all(&self) -> i64 {
        self.witnesses.iter().map(|a| a.last.load(Ordering::SeqCst)).min().expect("some members")
    }

    /// Waits until all witnesses have reached `last`, and returns their record.
    pub async fn finish(self, last: i64) -> Vec<Line> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let mut lines = Vec::new();
        for (member, witness) in self.witnesses.iter().enumerate() {
            while witness.last.load(Ordering::SeqCst) < last {
                if Instant::now() > deadline {
                    let got = witness.last.load(Ordering::SeqCst);
                    let what = format!("the witness of member {member} is at {got} of {last}");
                    lines.push(Line::Late { what });
                    break;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            witness.stop.store(true, Ordering::SeqCst);
        }
        for task in self.tasks {
            task.abort();
        }
        let mut witnessed = Vec::new();
        for (member, witness) in self.witnesses.iter().enumerate() {
            for what in witness.errors.lock().expect("not poisoned").drain(..) {
                lines
                    .push(Line::Failed { what: format!("the witness of member {member}: {what}") });
            }
            witnessed.push(std::mem::take(&mut *witness.revisions.lock().expect("not poisoned")));
        }
        lines.extend(merge(witnessed, last));
        lines
    }
}

/// Returns one line for each revision up to `last` on which the members agree, and one per member otherwise. Later
/// revisions, such as lease expiries, reached only some witnesses and are ignored. A revision that all members omit
/// is a failure. The input is freed incrementally, because it is large after hours.
fn merge(mut witnessed: Vec<BTreeMap<i64, (Vec<Change>, u64)>>, last: i64) -> Vec<Line> {
    let mut lines = Vec::new();
    let revisions: std::collections::BTreeSet<i64> =
        witnessed.iter().flat_map(|t| t.range(..=last).map(|(revision, _)| *revision)).collect();
    if let Err(gap) = check_no_gaps(revisions.iter().copied().chain([last + 1])) {
        lines.push(Line::Failed { what: gap.to_string() });
    }
    for revision in revisions {
        let mut reports: Vec<Option<(Vec<Change>, u64)>> =
            witnessed.iter_mut().map(|t| t.remove(&revision)).collect();
        let reported: Vec<_> = reports.iter().flatten().map(|(changes, _)| changes).collect();
        let all_agree = reported.len() == witnessed.len()
            && reported.iter().all(|changes| *changes == reported[0]);
        if all_agree {
            let seen = reports.iter().flatten().map(|(_, seen)| *seen).collect();
            let (changes, _) = reports.swap_remove(0).expect("all members report it");
            lines.push(Line::Revision(Witnessed { revision, changes, seen }));
            continue;
        }
        for (member, t) in reports.into_iter().enumerate() {
            let (changes, seen) = t.unwrap_or_default();
            let witnessed = Witnessed { revision, changes, seen: vec![seen] };
            lines.push(Line::Differs { member, witnessed });
        }
    }
    lines
}

impl MemberWitness {
    async fn follow(&self, endpoint: &Address) {
        while !self.stop.load(Ordering::SeqCst) {
            // The next stream resumes after the last received revision.
            if self.stream(endpoint).await.is_err() {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }

    async fn stream(&self, endpoint: &Address) -> Result<(), tonic::Status> {
        let everything = WatchSpec { prev_kv: false, ..WatchSpec::everything() };
        let from = 1 + self.last.load(Ordering::SeqCst);
        let create = history::watch_request(&everything, 1, from, false);
        let mut call = WireClient::lazy(endpoint).watch(vec![create]).await?;
        loop {
            let response = call.next().await?;
            if response.canceled {
                let revision = response.compact_revision;
                let what = format!("cancelled at {from}, compacted {revision}: {response:?}");
                self.errors.lock().expect("not poisoned").push(what);
                self.last.fetch_max(revision - 1, Ordering::SeqCst);
                return Err(tonic::Status::cancelled("the watch"));
            }
            let seen = timestamp::micros(Instant::now());
            let mut revisions = self.revisions.lock().expect("not poisoned");
            for batch in response.events.chunk_by(|a, b| a.revision() == b.revision()) {
                let revision = batch[0].revision();
                let changes =
                    history::events(batch).into_iter().map(|event| event.change).collect();
                if revision <= self.last.load(Ordering::SeqCst) {
                    let what = format!("{revision} after {:?}: {batch:?}", self.last);
                    self.errors.lock().expect("not poisoned").push(what);
                    continue;
                }
                revisions.insert(revision, (changes, seen));
                self.last.store(revision, Ordering::SeqCst);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn witnessed(revisions: &[i64]) -> BTreeMap<i64, (Vec<Change>, u64)> {
        revisions.iter().map(|revision| (*revision, (Vec::new(), 0))).collect()
    }

    fn differing(reports: &[&[i64]], last: i64) -> Vec<(usize, i64)> {
        let lines = merge(reports.iter().map(|revisions| witnessed(revisions)).collect(), last);
        let differing = lines.iter().filter_map(|line| match line {
            Line::Differs { member, witnessed } => Some((*member, witnessed.revision)),
            _ => None,
        });
        differing.collect()
    }

    #[test]
    fn disagreement_counts_up_to_the_last_revision() {
        assert_eq!(differing(&[&[2, 3], &[2, 3, 4], &[2, 3]], 3), []);
        assert_eq!(differing(&[&[2, 3], &[2, 3, 4]], 4), [(0, 4), (1, 4)]);
        assert_eq!(differing(&[&[3], &[2, 3]], 3), [(0, 2), (1, 2)]);
    }

    #[test]
    fn a_revision_that_all_members_omit_is_found() {
        let missing = |revisions: &[i64], last| {
            let lines = merge(vec![witnessed(revisions), witnessed(revisions)], last);
            lines.iter().filter(|line| matches!(line, Line::Failed { .. })).count()
        };
        assert_eq!(missing(&[2, 3, 4], 4), 0);
        assert_eq!(missing(&[2, 3, 4, 6], 4), 0);
        for (revisions, last) in [(vec![3, 4], 4), (vec![2, 4], 4), (vec![2, 3], 4), (vec![], 2)] {
            assert_eq!(missing(&revisions, last), 1, "{revisions:?}");
        }
    }
}
