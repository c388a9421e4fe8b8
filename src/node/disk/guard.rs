//! Takes a member *out of service* while its disk keeps it from following the cluster.
//!
//! Such a member could still renew the lease of a waiter, but would never report that its turn has come. So it sends
//! its clients away (`grpc/dismissal.rs`), and counts as leaderless.
//!
//! A member that applies nothing does not know that the fault is its own: all disks may hang, or be full. A waiter that
//! is sent away keeps its place, and would then hold the lock without knowing. So waits end only when the member is
//! *left behind*: another one has a leader, and has applied more.
//!
//! | disk | at once | when left behind |
//! | --- | --- | --- |
//! | stalled | serves on | out of service, and waits end |
//! | full | out of service | waits end |
//!
//! The only voter stays in service, because its clients have no other member.

use std::pin::pin;
use std::sync::Arc;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, future};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::leadership::Leadership;
use crate::membership::service::Progress;
use holdfast_base::mutant;
use holdfast_base::sync::until_true;
use holdfast_base::types::{CHANGE, MemberId};
use holdfast_raft::replica::Replica;
use holdfast_raft::replica::disk_stall::StallCheck;

/// Another member must be ahead for this many election timeouts, because disks that fail together do not do so, or
/// recover, at the same moment. Even an idle cluster has an entry each second, if it has a lease.
const BEHIND_AFTER_TIMEOUTS: u32 = 2;
/// How often a member that applies nothing asks the others.
const QUESTIONS_PER_ELECTION_TIMEOUT: u32 = 4;

pub struct DiskGuard {
    replica: Arc<Replica>,
    leadership: Arc<Leadership>,
    is_left_behind: watch::Sender<bool>,
}

impl DiskGuard {
    pub fn new(replica: Arc<Replica>, leadership: Arc<Leadership>) -> DiskGuard {
        DiskGuard { replica, leadership, is_left_behind: watch::Sender::new(false) }
    }

    /// True while this member is out of service, and another one can serve its waiters.
    pub fn watch_left_behind(&self) -> watch::Receiver<bool> {
        self.is_left_behind.subscribe()
    }

    /// Monitors the disk. Runs as long as the member.
    pub async fn run_disk_check(self: Arc<Self>) {
        let replica = &self.replica;
        let (mut stopping, mut space) = (replica.stopping(), replica.disk.subscribe());
        let mut stalls = StallCheck::default();
        let (mut known_index, mut is_left_behind) = (None, false);
        let mut falling_behind = pin!(self.until_left_behind(None).fuse());
        loop {
            let interval = stalls.run(replica);
            // A member with a stalled disk can still apply what others have stored, and each entry begins the wait anew.
            let stuck_index = (!replica.is_fit_to_lead()).then(|| replica.applied_index());
            if stuck_index != known_index {
                (known_index, is_left_behind) = (stuck_index, false);
                falling_behind.set(self.until_left_behind(stuck_index).fuse());
            }
            self.update_service(is_left_behind);
            self.leadership.on_disk_check();
            tokio::select! {
                () = sleep(replica.time_to_tick(interval)) => {}
                Ok(()) = space.changed() => {}
                () = &mut falling_behind => is_left_behind = true,
                () = until_true(&mut stopping) => return,
            }
        }
    }

    /// Returns when other members have been ahead of `stuck_index` for long enough. Never returns for `None`.
    async fn until_left_behind(&self, stuck_index: Option<u64>) {
        let Some(stuck_index) = stuck_index else { return future::pending().await };
        let election_timeout = self.replica.limits.election_timeout;
        let mut level_at = Instant::now();
        while level_at.elapsed() < BEHIND_AFTER_TIMEOUTS * election_timeout {
            sleep(election_timeout / QUESTIONS_PER_ELECTION_TIMEOUT).await;
            if timeout(election_timeout, self.is_another_ahead(stuck_index)).await != Ok(true) {
                level_at = Instant::now();
            }
        }
    }

    /// Whether another voter has a leader, and has applied an entry after `index`.
    async fn is_another_ahead(&self, index: u64) -> bool {
        if mutant::is("any-stall-ends-waits") {
            return true;
        }
        let voters = self.replica.other_voters().into_iter();
        let reports: FuturesUnordered<_> =
            voters.map(|(id, _)| Progress::of(&self.replica, MemberId(id))).collect();
        let is_ahead = |report: Progress| report.leader_id != 0 && report.applied_index > index;
        reports.any(|report| future::ready(report.is_some_and(is_ahead))).await
    }

    fn update_service(&self, is_left_behind: bool) {
        let replica = &self.replica;
        let is_full = replica.is_too_full();
        let mut is_out = is_full || is_left_behind;
        if mutant::is("full-member-keeps-clients") && is_full {
            is_out = false;
        }
        if mutant::is("stuck-member-keeps-clients") && !is_full {
            is_out = false;
        }
        let ends_waits = is_out && is_left_behind;
        self.is_left_behind.send_if_modified(|it| std::mem::replace(it, ends_waits) != ends_waits);
        if is_out == replica.is_out_of_service() {
            return;
        }
        replica.out_of_service.send_replace(is_out);
        if is_out {
            let disk = if is_full { "full" } else { "stalled" };
            tracing::error!(
                target: CHANGE,
                "this member is out of service, and sends its clients to the others while its disk is {disk}"
            );
        } else {
            tracing::info!(target: CHANGE, "this member is back in service");
        }
    }
}
