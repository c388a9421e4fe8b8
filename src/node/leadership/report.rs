//! Logs who leads, when the quorum is lost and regained, and when the leader commits nothing.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use super::Leadership;
use holdfast_base::sync::until_true;
use holdfast_base::types::{CHANGE, MemberId};
use holdfast_raft::peer_service::LeaderContact;
use holdfast_raft::replica::clock::CommitStall;

/// How long a member without a leader waits for pings to show which members are missing, and how often it looks. A
/// member that hangs is found only by a timeout.
const MISSING_TIMEOUT: Duration = Duration::from_secs(5);
const MISSING_INTERVAL: Duration = Duration::from_millis(250);

impl Leadership {
    /// Logs each change of the leader that a quorum follows. Runs as long as the member.
    pub(crate) async fn report_leaders(self: Arc<Self>, contact: Arc<LeaderContact>) {
        let me = self.replica.identity.member_id;
        // A new member knows the names of the others once it has applied the entry that adds it.
        let mut membership = self.replica.shared.membership.subscribe();
        _ = membership.wait_for(|it| it.membership().get_node(&me.0).is_some()).await.map(drop);
        let (mut has_leader, mut leaderless) =
            (self.replica.has_leader(), self.replica.watch_leaderless());
        // The name is kept, because a leader may be removed from the cluster.
        let mut previous: Option<(MemberId, u64, String)> = None;
        let mut lost_at = None;
        while has_leader.wait_for(|has| *has).await.is_ok() {
            let role = self.replica.role();
            let Some(id) = role.leader else {
                self.replica.other_leader_than(role).await;
                continue;
            };
            let (leader, term) = (self.replica.member_name(id), crate::client_term(role.term));
            if let Some(lost_at) = lost_at.take() {
                let after_s = self.replica.clock.monotonic().saturating_sub(lost_at).as_secs();
                tracing::info!(target: CHANGE, leader, term, after_s, "quorum regained");
            } else if previous.as_ref().map_or(id == me, |it| (it.0, it.1) != (id, role.term)) {
                // Only the successor is sure to have received a request to take over.
                let followed = previous.as_ref().filter(|(before, ..)| id == me && *before != me);
                let cause = followed.map(|(_, term, _)| match contact.was_handed_over(*term) {
                    true => "handed over",
                    false => "the previous leader failed",
                });
                let previous = previous.as_ref().map(|(.., name)| name);
                tracing::info!(leader, term, previous, cause, "the cluster has a new leader");
            }
            previous = Some((id, role.term, leader));
            tokio::select! {
                biased;
                () = self.replica.other_leader_than(role) => {}
                _ = async { has_leader.wait_for(|has| !has).await.map(drop) } => {}
            }
            let since = self.replica.clock.monotonic();
            tokio::select! {
                biased;
                () = until_true(&mut has_leader) => {}
                () = async {
                    // A member that is out of service does not know whether the others have a quorum.
                    let is_lost = |is_leaderless: &bool| *is_leaderless && !self.replica.is_out_of_service();
                    _ = leaderless.wait_for(is_lost).await.map(drop);
                    self.report_lost_quorum().await;
                } => lost_at = Some(since),
            }
            if has_leader.has_changed().is_err() {
                // Raft has stopped.
                return;
            }
        }
    }

    /// Whether this member leads a quorum, but has committed none of its waiting entries for so long that calls time out.
    pub fn commits_nothing(&self) -> bool {
        *self.commits_nothing.borrow()
    }

    /// Updates [`Leadership::commits_nothing`], and logs its changes.
    pub(super) fn report_commits(&self, stall: &mut CommitStall, leads_quorum: bool) {
        let change_to =
            |new| self.commits_nothing.send_if_modified(|it| std::mem::replace(it, new) != new);
        if !leads_quorum {
            *stall = CommitStall::default();
            change_to(false);
            return;
        }
        let (committed, last_index) = {
            let metrics = self.replica.raft.metrics();
            let metrics = metrics.borrow_watched();
            (
                metrics.cluster_committed.map_or(0, |it| it.index),
                metrics.last_log_index.unwrap_or(0),
            )
        };
        let waited = stall.observe(committed, last_index, self.replica.clock.monotonic());
        let is_stalled = waited >= self.replica.limits.call_timeout;
        match (change_to(is_stalled), is_stalled) {
            (true, true) => tracing::error!(
                target: CHANGE,
                waited_s = waited.as_secs(),
                "this member leads, but commits nothing: a majority responds and does not store its entries; unless a \
                 member is catching up or has a failing disk, stop this member and check its network"
            ),
            (true, false) => tracing::info!(target: CHANGE, "entries are committed again"),
            _ => {}
        }
    }

    async fn report_lost_quorum(&self) {
        let started_at = self.replica.clock.monotonic();
        loop {
            let voters = self.replica.voters_in_log();
            let needed = voters.len() / 2 + 1;
            let is_missing = |id: &&MemberId| {
                **id != self.replica.identity.member_id && self.contacts.since(**id).is_none()
            };
            let mut missing: Vec<_> =
                voters.iter().filter(is_missing).map(|id| self.replica.member_name(*id)).collect();
            if voters.len() - missing.len() < needed
                || self.replica.clock.monotonic().saturating_sub(started_at) >= MISSING_TIMEOUT
            {
                missing.sort();
                return tracing::error!(
                    target: CHANGE,
                    missing = missing.join(","),
                    voters = voters.len(),
                    needed,
                    "quorum lost: no lock can be taken and no write succeeds"
                );
            }
            tokio::time::sleep(MISSING_INTERVAL).await;
        }
    }
}
