//! Takes a member *out of service* while its disk keeps it from following the cluster.
//!
//! Such a member could still renew the lease of a waiter, but would never report that its turn has come. So it sends
//! its clients away (`api/grpc/dismissal.rs`), and counts as leaderless.
//!
//! The only voter stays in service, because its clients have no other member.

use std::sync::Arc;
use std::time::Duration;

use super::stall::{StallCheck, WaitTimer};
use crate::node::leadership::Leadership;
use crate::node::replica::Replica;
use crate::node::until_true;
use holdfast_state::clock::time_to_aligned_tick;
use holdfast_state::mutant;
use holdfast_state::types::CHANGE;

/// A member with a stalled disk can apply what others have stored. It serves until it has applied nothing for this many
/// election timeouts. Even an idle cluster has an entry each second, if it has a lease.
const STUCK_AFTER_TIMEOUTS: u32 = 2;

pub(in crate::node) struct DiskGuard {
    replica: Arc<Replica>,
    leadership: Arc<Leadership>,
}

impl DiskGuard {
    pub fn new(replica: Arc<Replica>, leadership: Arc<Leadership>) -> DiskGuard {
        DiskGuard { replica, leadership }
    }

    /// Monitors the disk. Runs as long as the member.
    pub async fn run_disk_check(self: Arc<Self>) {
        let replica = &self.replica;
        let (mut stopping, mut space) = (replica.stopping(), replica.disk.subscribe());
        let (mut stalls, mut standstill) = (StallCheck::default(), WaitTimer::default());
        loop {
            let interval = stalls.run(replica);
            let stalled_at = replica.disk_stalled().then(|| replica.applied_index());
            self.update_service(standstill.time(stalled_at, replica.clock.monotonic()));
            self.leadership.on_disk_check();
            tokio::select! {
                () = tokio::time::sleep(time_to_aligned_tick(replica.clock.as_ref(), interval)) => {}
                Ok(()) = space.changed() => {}
                () = until_true(&mut stopping) => return,
            }
        }
    }

    /// `standstill`: for how long the disk has been stalled without any entry being applied.
    fn update_service(&self, standstill: Duration) {
        let replica = &self.replica;
        let mut is_full = replica.is_too_full();
        if mutant::is("full-member-keeps-clients") {
            is_full = false;
        }
        let mut is_stuck = standstill >= STUCK_AFTER_TIMEOUTS * replica.limits.election_timeout
            && !replica.is_only_voter();
        if mutant::is("stuck-member-keeps-clients") {
            is_stuck = false;
        }
        let is_out = is_full || is_stuck;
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
