//! Checks messages from other members against this member's own log.
//!
//! openraft relies on each member to keep what it has stored. If a member has lost data, a release build of
//! openraft does not detect it, and acknowledged writes are lost:
//!
//! - A leader is rolled back, for example by a virtual machine snapshot. Its peers reject its requests with a
//!   higher vote, which is its own from before the rollback. openraft adopts that vote and leads without an
//!   election, although it lacks committed entries.
//! - A follower assumes that every entry up to its committed one equals the leader's.
//!
//! So both cases are checked before openraft receives the message:
//!
//! | finding | what this member does |
//! | --- | --- |
//! | another member has seen this one lead a term that this one has no record of | it has lost data: it stops |
//! | a leader has a different entry where this member has a committed one | it refuses the leader. If the leader has lost data, the other members refuse it too, and elect another. If the same leader still leads after [`CONTRADICTION_TIMEOUT`], a majority agrees with it: this member stops |

use std::sync::Mutex;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use super::election_pacing::ElectionPacing;
use super::fatal::entry_text;
use super::log_store::LogStore;
use super::types::{LogId, Raft, Vote};
use holdfast_base::sync::locked;
use holdfast_base::types::MemberId;
use holdfast_base::vfs::REPLACE_MEMBER;

/// Longer than the other members need to elect another leader.
const CONTRADICTION_TIMEOUT: Duration = Duration::from_secs(10);

const DATA_LOST: &str = "this member has lost data that it had stored";
const CONTRADICTION: &str = "the leader's log contradicts entries that this member has committed";

/// Refuses the appends that the openraft of earlier releases makes by mistake, when one of its tasks is overtaken by
/// another. The sender checks this too, because a follower of such a release may not.
///
/// # Errors
///
/// ABORTED. The leader then starts another stream, from its present state.
pub(super) fn check_request(request: &AppendEntriesRequest<Raft>) -> Result<(), Status> {
    // openraft checks that this member leads before it reads the commit index (openraft issue 2245). With the index
    // of a later term, the follower could apply entries of this term that a later leader has replaced.
    if request.leader_commit.is_some_and(|it| it.leader_id.term > request.vote.leader_id.term) {
        return Err(Status::aborted("the term of this stream has ended"));
    }
    // A purge can remove entries that a stream is about to read. The gap would stop the peer's log.
    let next_index = request.prev_log_id.map_or(0, |prev| prev.index + 1);
    if request.entries.first().is_some_and(|first| first.log_id.index != next_index) {
        return Err(Status::aborted("the entries for this stream were purged"));
    }
    Ok(())
}

/// Compares messages with this member's votes and entries.
pub struct ConsistencyCheck {
    me: u64,
    log: LogStore,
    /// The term of the leader whose log conflicts with this member's, and when the conflict was first seen.
    contradicted: Mutex<Option<(u64, Instant)>>,
    fault: watch::Sender<Option<String>>,
    /// Both directions of the network need it, and they already share this type.
    pub(super) pacing: ElectionPacing,
}

impl ConsistencyCheck {
    pub fn new(me: MemberId, log: LogStore) -> ConsistencyCheck {
        let (contradicted, fault) = (Mutex::default(), watch::Sender::new(None));
        let pacing = ElectionPacing::new(me, log.clone());
        ConsistencyCheck { me: me.0, log, contradicted, fault, pacing }
    }

    /// Becomes `Some`, with the reason, when this member must stop.
    pub fn watch_fault(&self) -> watch::Receiver<Option<String>> {
        self.fault.subscribe()
    }

    /// Whether `leader` has this member's latest vote.
    ///
    /// openraft's metrics cannot answer this, because openraft may grant a vote before it reports it there.
    /// The log receives each vote before it is granted.
    pub fn follows(&self, leader: &Vote) -> bool {
        self.log.latest_vote().is_ok_and(|latest| latest.as_ref() == Some(leader))
    }

    /// Whether this member's log has the entry `id`.
    pub fn has(&self, id: Option<LogId>) -> bool {
        id.is_none_or(|id| self.log.has(id))
    }

    /// Checks the vote in another member's answer.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the vote shows that this member led a term of which it has no record. The member must
    /// stop.
    pub fn check_vote(&self, vote: &Vote) -> Result<(), Status> {
        let term = vote.leader_id.term;
        let is_own = vote.committed && vote.leader_id.voted_for == self.me;
        // A stopped log reports its own fault.
        let latest = self.log.latest_vote().map(|vote| vote.map_or(0, |vote| vote.leader_id.term));
        if !is_own || latest.is_ok_and(|latest| latest >= term) {
            return Ok(());
        }
        self.fault.send_if_modified(|fault| {
            let is_first = fault.is_none();
            fault.get_or_insert_with(|| {
                format!(
                    "it has led in term {term} and has no record of that: it was set back to an earlier \
                     state, or its disk has lost writes; {REPLACE_MEMBER}"
                )
            });
            is_first
        });
        Err(Status::unavailable(DATA_LOST))
    }

    /// Checks the entries that a leader sends or refers to.
    ///
    /// # Errors
    ///
    /// FAILED_PRECONDITION if this member has committed a different entry at one of those indexes.
    pub fn check_append(&self, request: &AppendEntriesRequest<Raft>) -> Result<(), Status> {
        let term = request.vote.leader_id.term;
        let entries = request.entries.iter().map(|entry| entry.log_id);
        let ids = request.prev_log_id.into_iter().chain(entries);
        let Some((own, other)) = self.log.find_committed_conflict(term, ids) else { return Ok(()) };
        let (own, other) = (entry_text(own), entry_text(other));
        let leader = MemberId(request.vote.leader_id.voted_for);
        let mut contradicted = locked(&self.contradicted);
        match *contradicted {
            Some((by, since)) if by == term => {
                if since.elapsed() >= CONTRADICTION_TIMEOUT {
                    let reason = format!(
                        "it has committed entry {own}, but the leader {leader}, which a majority follows, \
                         has {other} at that index; {REPLACE_MEMBER}"
                    );
                    self.fault.send_replace(Some(reason));
                }
            }
            _ => {
                *contradicted = Some((term, Instant::now()));
                tracing::error!(
                    leader_id = %leader, own, other,
                    "the leader's log conflicts with an entry that this member has committed; refusing \
                     its entries"
                );
            }
        }
        Err(Status::failed_precondition(CONTRADICTION))
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::Arc;

    use futures::FutureExt;
    use openraft::EntryPayload;
    use openraft::alias::CommittedLeaderIdOf;
    use openraft::storage::{RaftLogStorage, RaftLogStorageExt};

    use super::*;
    use crate::log_store::{LogOptions, WriterMode};
    use crate::types::LogEntry;
    use holdfast_base::vfs::MemVfs;

    fn entry(term: u64, index: u64) -> LogEntry {
        let log_id = LogId { leader_id: CommittedLeaderIdOf::<Raft>::new(term), index };
        LogEntry { log_id, payload: EntryPayload::Blank }
    }

    /// The check of member 1. It has voted in term 3. Entries 0 to 4 are of term 1 and 5 to 9 of term 3. All
    /// but the last two are committed.
    async fn check() -> ConsistencyCheck {
        let options = LogOptions { writer_mode: WriterMode::Inline, ..LogOptions::default() };
        let log = LogStore::open(Arc::new(MemVfs::default()), PathBuf::from("/log"), options);
        let mut log = log.expect("an empty log");
        log.save_vote(&Vote::new(3, 2)).await.expect("a vote");
        let entries = (0..10).map(|index| entry(if index < 5 { 1 } else { 3 }, index));
        log.blocking_append(entries.collect::<Vec<_>>()).await.expect("entries");
        log.save_committed(Some(entry(3, 7).log_id)).await.expect("a committed index");
        ConsistencyCheck::new(MemberId(1), log)
    }

    #[tokio::test]
    async fn a_member_stops_following_a_leader_as_soon_as_it_writes_another_vote() {
        let check = check().await;
        let leader = Vote::new_committed(4, 2);
        assert!(!check.follows(&leader));
        check.log.clone().save_vote(&leader).await.expect("a vote");
        assert!(check.follows(&leader));
        let mut log = check.log.clone();
        let vote = Vote::new(5, 3);
        let _in_flight = log.save_vote(&vote).now_or_never();
        assert!(!check.follows(&leader));
    }

    #[tokio::test]
    async fn a_member_without_a_record_of_its_own_term_has_lost_data() {
        let check = check().await;
        let fault = check.watch_fault();
        for known in [Vote::new_committed(3, 1), Vote::new_committed(9, 2), Vote::new(9, 1)] {
            check.check_vote(&known).expect("not a later term of its own");
        }
        assert!(fault.borrow().is_none());
        check.check_vote(&Vote::new_committed(4, 1)).expect_err("it has led in term 4");
        let reason = fault.borrow().clone().expect("it must stop");
        assert!(reason.contains("has led in term 4"), "{reason}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_contradicts_committed_entries_is_refused() {
        let check = check().await;
        let fault = check.watch_fault();
        let ask = |term, prev: Option<LogEntry>, entries: Vec<LogEntry>| {
            let prev_log_id = prev.map(|entry| entry.log_id);
            let vote = Vote::new_committed(term, 2);
            let leader_commit = None;
            check.check_append(&AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
        };
        ask(4, Some(entry(1, 4)), vec![entry(3, 5), entry(3, 6)]).expect("the same entries");
        ask(4, Some(entry(3, 7)), vec![entry(4, 8)]).expect("what is not committed may change");
        ask(2, Some(entry(1, 4)), vec![entry(2, 5)]).expect("openraft refuses an earlier leader");
        let refused =
            |term| ask(term, Some(entry(1, 4)), vec![entry(2, 5)]).expect_err("committed");
        refused(4);
        ask(4, Some(entry(2, 6)), vec![]).expect_err("also without entries");
        tokio::time::sleep(CONTRADICTION_TIMEOUT).await;
        refused(5);
        assert!(fault.borrow().is_none(), "another leader");
        tokio::time::sleep(CONTRADICTION_TIMEOUT).await;
        refused(5);
        let reason = fault.borrow().clone().expect("a majority follows this leader");
        assert!(reason.contains("has committed entry"), "{reason}");
    }
}
