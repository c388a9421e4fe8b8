//! Sends the leader's heartbeats.
//!
//! openraft uses a single setting as both the heartbeat interval and the response timeout. On a link with a
//! longer round trip every heartbeat would time out, and an idle leader would lose its lease permanently.
//! So that setting is as long as openraft allows, and this task sets the interval.

use std::sync::Arc;
use std::time::Duration;

use openraft::Instant;
use openraft::async_runtime::watch::WatchReceiver;

use super::Leadership;
use super::resignation::Unanswered;
use holdfast_base::sync::until_true;

/// The heartbeats of an idle leader per election timeout: the fewest that the flags allow, as in etcd. A follower that
/// misses three in a row still receives the next one before it may start an election.
const IDLE_HEARTBEATS: u32 = 5;
/// Caps the idle interval regardless of the election timeout, because a restarted member needs a heartbeat to
/// discover the leader.
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(1);

impl Leadership {
    /// Sends a heartbeat every `interval` while this member leads. The rate drops while there are no writes,
    /// because heartbeats are most of an idle cluster's work, and returns to normal if a quorum fails to
    /// acknowledge one.
    ///
    /// As in etcd, a heartbeat counts as late two intervals after the previous one. The cause is an
    /// overloaded process or machine.
    pub(crate) async fn send_heartbeats(self: Arc<Self>, interval: Duration) {
        let metrics = self.replica.raft.server_metrics();
        let mut role = self.replica.watch_role();
        let mut stopping = self.replica.stopping();
        let idle_interval = self.replica.limits.election_timeout / IDLE_HEARTBEATS;
        let idle_interval = interval.max(idle_interval.min(MAX_IDLE_INTERVAL));
        let (mut last_sent, mut last_index): (Option<Duration>, u64) = (None, 0);
        let mut pause = interval;
        let mut unanswered = Unanswered::default();
        loop {
            if !metrics.borrow_watched().state.is_leader() {
                last_sent = None;
                tokio::select! {
                    changed = role.changed() => if changed.is_err() { return },
                    () = until_true(&mut stopping) => return,
                }
                continue;
            }
            let now = self.replica.clock.monotonic();
            if last_sent.is_some_and(|sent| now.saturating_sub(sent) > pause + interval) {
                self.replica.meters().late_heartbeats.increment();
            }
            last_sent = Some(now);
            let silence = self.quorum_silence();
            if self.replica.raft.trigger().heartbeat().await.is_err() {
                return;
            }
            let index = self.replica.applied_index();
            let is_acked = silence.is_none_or(|silence| silence < idle_interval * 3 / 2);
            pause = if index == last_index && is_acked { idle_interval } else { interval };
            last_index = index;
            let planned = self.replica.time_to_tick(pause);
            tokio::select! {
                () = tokio::time::sleep(planned) => {}
                () = until_true(&mut stopping) => return,
            }
            if self.check_quorum(&mut unanswered, planned).await.is_err() {
                return;
            }
        }
    }

    /// On the leader, the age of its last message that a quorum has answered.
    fn quorum_silence(&self) -> Option<Duration> {
        if self.replica.raft.voter_ids().eq([self.replica.identity.member_id.0]) {
            return Some(Duration::ZERO);
        }
        self.replica.raft.metrics().borrow_watched().last_quorum_acked.map(|acked| acked.elapsed())
    }
}
