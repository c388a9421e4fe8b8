//! The state that the applier publishes to all parts of the member.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::watch;

use super::space::Space;
use crate::incarnation::IncarnationCheck;
use crate::links::RemovedMembers;
use crate::replica::meters::Meters;
use crate::replica::role::RoleTracker;
use crate::snapshot::RaftState;
use crate::types::{Membership, is_learner};
use holdfast_base::clock::Clock;
use holdfast_base::types::MemberId;
use holdfast_fairness::fair::Scheduler;
use holdfast_state_machine::{ClusterVersion, Machine};

/// Can be read without locking the machine.
pub struct Shared {
    pub role: RoleTracker,
    /// The index of the newest entry applied here.
    pub applied: watch::Sender<u64>,
    /// The index of the newest entry of several commands of which any is applied.
    pub applying: AtomicU64,
    pub scheduler: Arc<Scheduler>,
    pub meters: Arc<Meters>,
    /// As of the newest change applied here.
    pub membership: watch::Sender<Membership>,
    /// Whether this member is a learner.
    pub learner: watch::Sender<bool>,
    /// The members that were removed. Their calls are refused.
    pub retired: Arc<RemovedMembers>,
    /// Whether this member was removed.
    pub removed: watch::Sender<bool>,
    pub space: Space,
    /// Whether low disks leave no majority with room, according to the pings.
    pub is_majority_low: AtomicBool,
    /// The version that all members support.
    pub version: watch::Sender<ClusterVersion>,
    pub incarnation: Arc<IncarnationCheck>,
}

impl Shared {
    /// The initial state for `machine` and the `state` that it was loaded with.
    pub fn new(
        me: MemberId,
        machine: &Machine,
        state: &RaftState,
        clock: &Arc<dyn Clock>,
        meters: Arc<Meters>,
    ) -> Shared {
        let applied = state.applied.map_or(0, |applied| applied.index);
        let shared = Shared {
            role: RoleTracker::new(me, clock.clone()),
            applied: watch::Sender::new(applied),
            applying: AtomicU64::new(applied),
            scheduler: Scheduler::new(clock.clone()),
            meters,
            membership: watch::Sender::new(state.membership.clone()),
            learner: watch::Sender::new(is_learner(&state.membership, me.0)),
            retired: Arc::default(),
            removed: watch::Sender::new(false),
            space: Space::default(),
            is_majority_low: AtomicBool::new(false),
            version: watch::Sender::new(machine.version()),
            incarnation: Arc::new(IncarnationCheck::new(machine.incarnation())),
        };
        shared.retired.replace(machine.retired_members());
        shared.space.record(machine);
        shared
    }

    /// The index that another member must apply to see all that the locked machine shows. The applier unlocks the
    /// machine between the commands of an entry, so this can be ahead of the applied index.
    pub fn visible_index(&self) -> u64 {
        self.applying.load(Ordering::Relaxed).max(*self.applied.borrow())
    }

    /// Updates the cluster version. Returns whether it has risen.
    pub fn on_version(&self, machine: &Machine) -> bool {
        let version = machine.version();
        self.version.send_if_modified(|known| std::mem::replace(known, version) != version)
    }

    /// Updates the membership, after a change was applied or a state was installed.
    pub fn on_membership(&self, me: MemberId, membership: Membership, machine: &Machine) {
        self.retired.replace(machine.retired_members());
        if machine.retired_members().contains(&me) {
            self.removed.send_replace(true);
        }
        let learner = is_learner(&membership, me.0);
        self.learner.send_if_modified(|was| std::mem::replace(was, learner) != learner);
        self.membership.send_replace(membership);
    }
}
