//! Keeps this member's [`Role`](holdfast_raft::replica::role::Role) up to date with openraft.

use std::sync::Arc;
use std::time::Duration;

use openraft::Instant;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;

use super::Leadership;
use crate::membership::data_loss_check::Participation;
use holdfast_base::mutant;
use holdfast_base::types::MemberId;
use holdfast_raft::peer_service::LeaderContact;
use holdfast_raft::replica::clock::CommitStall;
use holdfast_raft::replica::role::{CHECKS_PER_ELECTION_TIMEOUT, LeaderAbsence};
use holdfast_raft::types::Raft;

/// openraft's timer stays off for this fraction of the election timeout after the last contact. Elections start
/// at 0.9 at the earliest (`Config::raft_election_range_ms`).
const TIMER_OFF_FRACTION: f64 = 0.75;
/// The resolution of the last-contact timestamps.
const RESOLUTION: Duration = Duration::from_millis(1);

impl Leadership {
    /// Tracks the leader, and reports in `has_leader` whether a quorum follows it. On the leader it keeps
    /// cluster time running. Runs as long as the member.
    ///
    /// It alone switches openraft's election timer, because openraft does not see that a large entry is arriving, or that
    /// the leader may still be applying a long one. The timer runs only after [`TIMER_OFF_FRACTION`] of the timeout has
    /// passed without contact: with the leader on a follower, with a quorum on the leader.
    pub(crate) async fn track_leader(
        self: Arc<Self>,
        has_leader: watch::Sender<bool>,
        mut participation: watch::Receiver<Participation>,
        contact: Arc<LeaderContact>,
    ) {
        let mut followed = None;
        let mut server = self.replica.raft.server_metrics();
        let mut metrics = self.replica.raft.metrics();
        let mut membership_log_id = None;
        let timeout = self.replica.limits.election_timeout;
        let timer_off_period = timeout.mul_f64(TIMER_OFF_FRACTION);
        // A quorum can be lost without a change of the metrics.
        let mut next_check = tokio::time::Instant::now();
        let (mut absence, mut is_due) = (LeaderAbsence::default(), true);
        let mut was_connected = false;
        let (mut applies, mut commits) = (CommitStall::default(), CommitStall::default());
        let mut out_of_service = self.replica.out_of_service.subscribe();
        loop {
            let may_participate = *participation.borrow_and_update() == Participation::Allowed;
            let is_out = *out_of_service.borrow_and_update();
            let now = server.borrow_and_update().clone();
            let is_only_voter = now.membership_config.voter_ids().count() == 1;
            let (term, leader, silence) = {
                if membership_log_id != Some(*now.membership_config.log_id()) {
                    membership_log_id = Some(*now.membership_config.log_id());
                    let members = now.membership_config.nodes();
                    self.replica
                        .links
                        .update(members.map(|(id, node)| (*id, node.clone())).collect());
                }
                // The metrics show the last durable vote, but possibly the leader of a later one.
                let voted = now.vote.leader_id.voted_for;
                let leader = now.current_leader.filter(|leader| *leader == voted).map(MemberId);
                // Every proposal needs a leader, so none leaves this member before its checks at the start have passed.
                let mut follows = may_participate;
                if mutant::is("unchecked-member-proposes") {
                    follows = true;
                }
                let leader = leader.filter(|_| follows);
                let term = now.vote.leader_id.term;
                let silence = match leader {
                    None => None,
                    Some(leader) if leader == self.replica.identity.member_id => {
                        let acked = metrics.borrow_watched().last_quorum_acked;
                        // While the disk is stalled, openraft does not report another leader.
                        let acked = acked.filter(|_| !self.replica.disk_stalled());
                        if is_only_voter {
                            Some(Duration::ZERO)
                        } else {
                            acked.map(|acked| acked.elapsed())
                        }
                    }
                    // A large entry that is on its way also shows that the leader runs.
                    Some(_) => contact.silence().map(|silence| {
                        silence.min(self.replica.traffic().slow_transfers.age().unwrap_or(silence))
                    }),
                };
                (term, leader, silence)
            };
            let connected = !is_out && silence.is_some_and(|silence| silence <= timeout);
            let is_stable = silence.is_some_and(|silence| silence < timer_off_period)
                && !contact.is_transferring();
            let awaits_leader = silence.is_some()
                && leader != Some(self.replica.identity.member_id)
                && !contact.is_transferring()
                && self
                    .replica
                    .meters()
                    .apply_times
                    .explains_silence(self.replica.clock.monotonic(), timeout);
            // The only voter never loses contact, but needs an election after a transfer that has failed.
            let mut needs_timer = (!is_stable && !awaits_leader) || is_only_voter;
            if mutant::is("transfer-endless") && is_stable {
                needs_timer = false;
            }
            let may_stand = may_participate && self.replica.is_fit_to_lead();
            self.set_election_timer(needs_timer && may_stand && !self.lets_others_stand());
            if leader.is_none_or(|leader| followed != Some((term, leader))) {
                followed = leader.map(|leader| (term, leader));
                self.replica.meters().leader_changes.add(u64::from(leader.is_some()));
            }
            {
                // Locked, so that no entry is applied after `now` is read and before the promotion.
                let machine = self.replica.machine();
                self.replica.shared.role.on_raft(term, leader, machine.now());
            }
            match silence.filter(|_| leader == Some(self.replica.identity.member_id)) {
                Some(silence) => {
                    let last_index = metrics.borrow_watched().last_log_index.unwrap_or(0);
                    let stalled = applies.observe(
                        self.replica.applied_index(),
                        last_index,
                        self.replica.clock.monotonic(),
                    );
                    self.replica.shared.role.on_quorum(silence.max(stalled), timeout);
                }
                None => applies = CommitStall::default(),
            }
            self.report_commits(
                &mut commits,
                connected && leader == Some(self.replica.identity.member_id),
            );
            has_leader.send_if_modified(|has| std::mem::replace(has, connected) != connected);
            if is_out {
                // After its return, the member gets the usual time to find the leader.
                absence = LeaderAbsence::default();
                self.replica.shared.role.set_leaderless(true);
            } else if connected || is_due {
                self.replica.shared.role.set_leaderless(absence.on_check(connected));
            }
            if connected || was_connected || is_due {
                let interval = timeout / CHECKS_PER_ELECTION_TIMEOUT;
                let shared_tick = self.replica.time_to_tick(timeout / 2);
                let pause = match silence {
                    Some(silence) if silence + shared_tick <= timer_off_period => shared_tick,
                    Some(silence) if is_stable => timer_off_period - silence,
                    Some(silence) if connected => (timeout - silence + RESOLUTION).min(interval),
                    _ => interval,
                };
                next_check = tokio::time::Instant::now() + pause;
            }
            (is_due, was_connected) = (false, connected);
            tokio::select! {
                changed = leadership_change(&mut server, &now, is_stable) => if changed.is_none() { return },
                Ok(()) = participation.changed() => {}
                Ok(()) = out_of_service.changed() => is_due = true,
                () = contact.transfer_begun.notified() => {}
                // If a leader or a quorum returns, only these metrics change.
                changed = metrics.changed(), if !connected => if changed.is_err() { return },
                () = self.replica.stall.changed() => {}
                () = tokio::time::sleep_until(next_check) => is_due = true,
            }
        }
    }

    fn set_election_timer(&self, runs: bool) {
        let config = self.replica.raft.runtime_config();
        // Setting it wakes openraft, whose metrics may wake the caller again.
        if config.is_elect_enabled() != runs {
            config.elect(runs);
        }
    }
}

/// Waits until `server` differs from `known`. The time of the leader's last message changes with each entry, and counts
/// only if the contact is not stable. Returns `None` if openraft has stopped.
async fn leadership_change(
    server: &mut WatchReceiverOf<Raft, RaftServerMetrics<Raft>>,
    known: &RaftServerMetrics<Raft>,
    is_stable: bool,
) -> Option<()> {
    let essentials = |it: &RaftServerMetrics<Raft>| {
        (it.vote, it.state, it.current_leader, *it.membership_config.log_id())
    };
    loop {
        server.changed().await.ok()?;
        if !is_stable || essentials(&server.borrow_watched()) != essentials(known) {
            return Some(());
        }
    }
}
