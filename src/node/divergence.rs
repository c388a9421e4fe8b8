//! Detects members whose state has diverged although they applied the same log.
//!
//! The machine keeps a digest of everything it has applied. A member stores the digest at some entries, its
//! *checkpoints*, and requests those of the other members once a second while entries are applied. Each member only
//! judges itself:
//!
//! - It differs from a majority of the voters: it stops answering, gives up leadership, raises CORRUPT for
//!   itself, and stops. After a restart the same happens before it serves clients. The leader raises the same
//!   alarm for it. The other members continue ([`AlarmKind::Diverged`]).
//! - It differs from some members, and there is no majority either way: it cannot be determined which state
//!   is correct. So it raises CORRUPT for itself, like the other members, and all writes stop.
//!
//! Checkpoints that cannot be compared are ignored: digests that started at different entries, no entry in
//! common, or no answer. A learner is compared with the voters, but does not count for others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use crate::leadership::Leadership;
use crate::membership::contacts::Contacts;
use crate::propose::Proposer;
use holdfast_base::sync::{locked, until_true};
use holdfast_base::types::MemberId;
use holdfast_raft::frame;
use holdfast_raft::replica::Replica;
use holdfast_state_machine::{
    Alarm, AlarmAction, AlarmKind, Command, DIGEST_VERSION, Digest, Principal,
};

/// The checkpoint intervals, in entries: a short one to compare with up-to-date members, and a long one for
/// members that are far behind. [`CHECKPOINTS_KEPT`] checkpoints are kept for each.
const CHECKPOINT_STEPS: [u64; 2] = [16, 4_096];
const CHECKPOINTS_KEPT: usize = 64;

/// The time between comparisons. A comparison is skipped if all voters agreed last time, and neither the
/// applied index nor peer connectivity has changed since.
const INTERVAL: Duration = Duration::from_secs(1);
/// The interval, maximum rounds and timeout of the faster comparisons made before a member serves clients.
const FIRST_INTERVAL: Duration = Duration::from_millis(50);
const FIRST_ROUNDS: u32 = 60;
const FIRST_COMPARISON_TIMEOUT: Duration = Duration::from_secs(3);
/// The limit for another member to return its checkpoints.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of consecutive comparisons without a majority before CORRUPT is raised. A third member may
/// still answer.
const UNDECIDED_ROUNDS: u32 = 3;
/// The limit for raising CORRUPT before this member stops.
const RAISE_DEADLINE: Duration = Duration::from_secs(5);

/// The digest after one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub index: u64,
    pub digest: Digest,
}

/// The newest checkpoints of this member, in order for each step.
#[derive(Debug, Default)]
struct RecentCheckpoints {
    by_step: [VecDeque<Checkpoint>; CHECKPOINT_STEPS.len()],
    newest: Option<Checkpoint>,
}

impl RecentCheckpoints {
    fn record(&mut self, checkpoint: Checkpoint) {
        for (recent, step) in self.by_step.iter_mut().zip(CHECKPOINT_STEPS) {
            if checkpoint.index.is_multiple_of(step) {
                if recent.len() == CHECKPOINTS_KEPT {
                    recent.pop_front();
                }
                recent.push_back(checkpoint);
            }
        }
        self.newest = Some(checkpoint);
    }

    fn all(&self) -> Vec<Checkpoint> {
        let mut all: Vec<_> = self.by_step.iter().flatten().copied().chain(self.newest).collect();
        all.sort_unstable_by_key(|checkpoint| checkpoint.index);
        all.dedup();
        all
    }
}

/// The state of this member's comparisons.
#[derive(Debug, Default)]
pub struct DivergenceState {
    recent: Mutex<RecentCheckpoints>,
    /// Set when a comparison shows that this member may serve clients. [`Divergence::wait_until_compared`] clears it
    /// before waiting.
    compared: watch::Sender<bool>,
    /// Notified when the member waits for `compared`.
    awaited: Notify,
    /// Set as soon as this member differs from the majority.
    differs: AtomicBool,
    /// The reason why this member must stop. Set once the alarm is raised.
    pub(crate) fault: watch::Sender<Option<String>>,
}

impl DivergenceState {
    /// Records the machine's digest after entry `index`. Called after each entry.
    pub fn record(&self, index: u64, digest: Option<Digest>) {
        if let Some(digest) = digest {
            locked(&self.recent).record(Checkpoint { index, digest });
        }
    }

    /// Drops all checkpoints, because the state was replaced.
    pub fn reset(&self) {
        *locked(&self.recent) = RecentCheckpoints::default();
    }
}

/// A member's answer to a request for its checkpoints.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Checkpoints {
    pub version: u32,
    pub checkpoints: Vec<Checkpoint>,
}

/// How this member's state compares with the others'.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// A majority has the same state. The members in `except` have a different one.
    Agrees {
        except: BTreeSet<MemberId>,
    },
    /// A majority has a different state, as of this entry.
    Differs {
        index: u64,
    },
    /// Some members have a different state as of this entry, and there is no majority.
    Undecided {
        index: u64,
        with: BTreeSet<MemberId>,
    },
    Unknown,
}

/// Compares the checkpoints of `me` with those of the others, at the newest entry that allows a decision.
fn compare_checkpoints(
    me: MemberId,
    voters: &BTreeSet<MemberId>,
    mine: &[Checkpoint],
    others: &BTreeMap<MemberId, Vec<Checkpoint>>,
) -> Verdict {
    let majority = voters.len() / 2 + 1;
    let mut undecided = None;
    for Checkpoint { index, digest } in mine.iter().rev().copied() {
        let mut same = usize::from(voters.contains(&me));
        let mut differing: BTreeMap<u64, BTreeSet<MemberId>> = BTreeMap::new();
        for (id, theirs) in others.iter().filter(|(id, _)| voters.contains(id)) {
            let theirs = theirs.iter().find(|theirs| theirs.index == index);
            match theirs.map(|theirs| theirs.digest) {
                Some(theirs) if theirs == digest => same += 1,
                Some(theirs) if theirs.since == digest.since => {
                    differing.entry(theirs.value).or_default().insert(*id);
                }
                Some(_) | None => {}
            }
        }
        if differing.values().any(|members| members.len() >= majority) {
            return Verdict::Differs { index };
        }
        let differing: BTreeSet<MemberId> = differing.into_values().flatten().collect();
        if same >= majority {
            return undecided.unwrap_or(Verdict::Agrees { except: differing });
        }
        if !differing.is_empty() && voters.contains(&me) {
            undecided.get_or_insert(Verdict::Undecided { index, with: differing });
        }
    }
    undecided.unwrap_or(Verdict::Unknown)
}

/// Compares this member's state with that of the others.
pub struct Divergence {
    pub(crate) replica: Arc<Replica>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) contacts: Arc<Contacts>,
    pub(crate) state: Arc<DivergenceState>,
}

impl Divergence {
    /// This member's checkpoints, for another member.
    pub(crate) fn checkpoints(&self) -> Checkpoints {
        let checkpoints = locked(&self.state.recent).all();
        Checkpoints { version: DIGEST_VERSION, checkpoints }
    }

    /// Returns once a comparison has shown that this member may serve clients, or after a while without a
    /// result. Does not return for a member that must stop.
    pub async fn wait_until_compared(&self) {
        self.state.compared.send_replace(false);
        self.state.awaited.notify_one();
        let mut compared = self.state.compared.subscribe();
        let _ = tokio::time::timeout(FIRST_COMPARISON_TIMEOUT, until_true(&mut compared)).await;
        if self.state.differs.load(Ordering::Relaxed) {
            std::future::pending().await
        }
    }

    /// Compares this member with the others periodically. Runs until the member must stop.
    pub(crate) async fn run_divergence_check(self: Arc<Self>) {
        let mut stopping = self.replica.stopping();
        let mut undecided_rounds = 0;
        let mut first_rounds = 0;
        let mut known_to_differ = BTreeSet::new();
        let mut agreed_on = None;
        loop {
            if self.replica.machine().digest().is_none() {
                self.begin_digest().await;
            }
            let now = (locked(&self.state.recent).newest, self.contacts.changes());
            let verdict = if first_rounds == 0 && agreed_on == Some(now) {
                Verdict::Agrees { except: BTreeSet::new() }
            } else {
                let (verdict, all_agree) = self.compare().await;
                agreed_on = all_agree.then_some(now);
                verdict
            };
            undecided_rounds = match &verdict {
                Verdict::Undecided { .. } => undecided_rounds + 1,
                _ => 0,
            };
            match verdict {
                Verdict::Agrees { except } => {
                    self.state.compared.send_replace(true);
                    for member in except.difference(&known_to_differ) {
                        let member = self.replica.member_name(*member);
                        tracing::error!(member, "a member's state differs from the majority's");
                    }
                    self.raise_diverged(&except).await;
                    known_to_differ = except;
                }
                Verdict::Differs { index } => return self.stop_diverged(index).await,
                Verdict::Undecided { index, with } if undecided_rounds >= UNDECIDED_ROUNDS => {
                    self.report_undecided(index, &with).await;
                }
                Verdict::Undecided { .. } | Verdict::Unknown => {}
            }
            let awaited = first_rounds > 0 && !*self.state.compared.borrow();
            first_rounds = if awaited { first_rounds - 1 } else { 0 };
            let pause = match awaited {
                true => FIRST_INTERVAL,
                false => self.replica.time_to_tick(INTERVAL),
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.state.awaited.notified() => first_rounds = FIRST_ROUNDS,
                () = until_true(&mut stopping) => return,
            }
        }
    }

    /// Compares checkpoints with the other voters. The flag is true if all of them match this member's newest
    /// checkpoint.
    async fn compare(&self) -> (Verdict, bool) {
        let me = self.replica.identity.member_id;
        let voters = BTreeSet::from_iter(self.replica.voters_in_log());
        let requests = voters.iter().copied().filter(|id| *id != me).map(async |id| {
            let mut client = self.replica.links_to(id)?.forward();
            let encoded = frame::encode(&()).ok()?;
            let response =
                tokio::time::timeout(RESPONSE_TIMEOUT, client.checkpoints(encoded)).await;
            let received: Checkpoints = frame::decode(response.ok()?.ok()?.get_ref()).ok()?;
            (received.version == DIGEST_VERSION).then_some((id, received.checkpoints))
        });
        let others: BTreeMap<MemberId, Vec<Checkpoint>> =
            futures::future::join_all(requests).await.into_iter().flatten().collect();
        // Read last, so that it contains all entries that the others have applied.
        let mine = locked(&self.state.recent).all();
        let has_newest = |id| match (mine.last(), others.get(id)) {
            (Some(newest), Some(theirs)) => theirs.contains(newest),
            _ => false,
        };
        let all_agree = voters.iter().all(|id| *id == me || has_newest(id));
        (compare_checkpoints(me, &voters, &mine, &others), all_agree)
    }

    /// Starts a digest on all members together. Needed if a release without digests has written this state.
    async fn begin_digest(&self) {
        let begin = Command::Alarm(AlarmAction::BeginDigest);
        if let Err(failure) = self.proposer.propose(None, begin).await {
            tracing::debug!(%failure, "starting the state digest failed; trying again");
        }
    }

    /// Stops this member, because a majority has a different state. From now on it answers no calls. It exits
    /// after the alarm is raised.
    async fn stop_diverged(&self, index: u64) {
        let member = self.replica.identity.member_id;
        tracing::error!(
            index,
            member = self.replica.identity.name,
            "this member's state differs from the majority's: raising alarm CORRUPT and stopping"
        );
        self.state.differs.store(true, Ordering::Relaxed);
        self.replica.stop();
        self.leadership.hand_over().await;
        self.raise(Alarm { member, kind: AlarmKind::Diverged }).await;
        let reason = format!(
            "its state differs from the majority's, seen at entry {index}; remove this member, empty its \
             data directory, add it again, and disarm the alarm CORRUPT"
        );
        self.state.fault.send_replace(Some(reason));
    }

    /// If this member leads, raises the alarm for the members in `differ`. They may have exited before they
    /// could do it.
    async fn raise_diverged(&self, differ: &BTreeSet<MemberId>) {
        if self.replica.role().leading.is_none() {
            return;
        }
        for member in differ {
            let is_raised = self
                .replica
                .machine()
                .alarms()
                .any(|raised| raised.member == *member && raised.kind != AlarmKind::NoSpace);
            if !is_raised {
                self.raise(Alarm { member: *member, kind: AlarmKind::Diverged }).await;
            }
        }
    }

    async fn report_undecided(&self, index: u64, with: &BTreeSet<MemberId>) {
        let member = self.replica.identity.member_id;
        let alarm = Alarm { member, kind: AlarmKind::Corrupt };
        if self.replica.machine().alarms().any(|raised| raised == alarm) {
            return;
        }
        tracing::error!(
            index,
            member = self.replica.identity.name,
            with =
                with.iter().map(|id| self.replica.member_name(*id)).collect::<Vec<_>>().join(","),
            "members' states differ, and there is no majority for either: raising alarm CORRUPT; find out which \
             member is wrong, replace it, and disarm the alarm"
        );
        self.raise(alarm).await;
    }

    async fn raise(&self, alarm: Alarm) {
        let raise = self
            .proposer
            .propose_untimed(Some(Principal::Server), Command::Alarm(AlarmAction::Raise(alarm)));
        match tokio::time::timeout(RAISE_DEADLINE, raise).await {
            Ok(Ok(_)) => {}
            Ok(Err(failure)) => tracing::warn!(%failure, "raising alarm CORRUPT failed"),
            Err(_) => tracing::warn!("raising alarm CORRUPT timed out"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64, value: u64) -> Checkpoint {
        Checkpoint { index, digest: Digest { since: 0, value } }
    }

    fn ids<const N: usize>(ids: [u64; N]) -> BTreeSet<MemberId> {
        ids.map(MemberId).into()
    }

    fn verdict<const N: usize>(
        me: u64,
        voters: &BTreeSet<MemberId>,
        mine: &[Checkpoint],
        others: [(u64, &[Checkpoint]); N],
    ) -> Verdict {
        let others = others.map(|(id, theirs)| (MemberId(id), theirs.to_vec()));
        compare_checkpoints(MemberId(me), voters, mine, &others.into())
    }

    #[test]
    fn the_state_of_the_majority_is_correct() {
        let (three, right, wrong) = (&ids([1, 2, 3]), &[at(16, 7)][..], &[at(16, 8)][..]);
        let agrees = |except| Verdict::Agrees { except };
        assert_eq!(verdict(1, three, right, [(2, right), (3, right)]), agrees(ids([])));
        assert_eq!(verdict(1, three, right, [(2, right), (3, wrong)]), agrees(ids([3])));
        assert_eq!(
            verdict(3, three, wrong, [(1, right), (2, right)]),
            Verdict::Differs { index: 16 }
        );
        assert_eq!(verdict(1, three, right, [(2, right)]), agrees(ids([])), "one does not answer");
        assert_eq!(verdict(1, &ids([1]), right, []), agrees(ids([])), "alone");
    }

    #[test]
    fn without_a_majority_no_state_is_correct() {
        let (right, wrong) = (&[at(16, 7)][..], &[at(16, 8)][..]);
        let undecided = |with| Verdict::Undecided { index: 16, with };
        assert_eq!(verdict(1, &ids([1, 2]), right, [(2, wrong)]), undecided(ids([2])));
        assert_eq!(verdict(1, &ids([1, 2, 3]), right, [(3, wrong)]), undecided(ids([3])));
        let third = &[at(16, 9)][..];
        let all_differ = verdict(1, &ids([1, 2, 3]), right, [(2, wrong), (3, third)]);
        assert_eq!(all_differ, undecided(ids([2, 3])));
    }

    #[test]
    fn checkpoints_that_cannot_be_compared_are_ignored() {
        let three = &ids([1, 2, 3]);
        let other_begin = [Checkpoint { index: 16, digest: Digest { since: 5, value: 1 } }];
        let elsewhere = [at(32, 1)];
        let others = [(2, &other_begin[..]), (3, &elsewhere[..])];
        assert_eq!(verdict(1, three, &[at(16, 7)], others), Verdict::Unknown);
        // All three members can be compared at an older entry, but a later difference counts.
        let (mine, theirs) = ([at(16, 7), at(32, 8)], [at(16, 7), at(32, 9)]);
        let others = [(2, &theirs[..]), (3, &[at(16, 7)][..])];
        let with = ids([2]);
        assert_eq!(verdict(1, three, &mine, others), Verdict::Undecided { index: 32, with });
    }

    #[test]
    fn a_learner_is_compared_but_does_not_count_for_others() {
        let (three, right, wrong) = (&ids([1, 2, 3]), &[at(16, 7)][..], &[at(16, 8)][..]);
        let differs = Verdict::Differs { index: 16 };
        assert_eq!(verdict(9, three, wrong, [(1, right), (2, right)]), differs);
        assert_eq!(verdict(9, three, wrong, [(1, right)]), Verdict::Unknown);
        let agrees = Verdict::Agrees { except: ids([]) };
        assert_eq!(verdict(1, three, right, [(2, right), (9, wrong)]), agrees);
    }

    #[test]
    fn a_limited_number_of_near_and_far_checkpoints_is_kept() {
        let mut recent = RecentCheckpoints::default();
        (1..=1_000_003).for_each(|index| recent.record(at(index, index)));
        let all: Vec<u64> = recent.all().iter().map(|checkpoint| checkpoint.index).collect();
        assert!(all.is_sorted() && all.len() <= CHECKPOINT_STEPS.len() * CHECKPOINTS_KEPT + 1);
        assert_eq!(*all.last().unwrap(), 1_000_003);
        assert!(all.contains(&1_000_000) && all.contains(&(200 * 4_096)));
    }

    #[test]
    fn malformed_checkpoints_do_not_panic() {
        let received =
            Checkpoints { version: DIGEST_VERSION, checkpoints: vec![at(16, 7), at(32, 8)] };
        frame::fuzz_decode(&[received]);
    }
}
