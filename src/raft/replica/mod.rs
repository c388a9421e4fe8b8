//! This member's replica: its identity, its Raft handle, and the state that is applied here.
//!
//! Every part of the node is handed the [`Replica`]. It holds no part and has only local state: it
//! proposes nothing, calls no other member, and runs no task of its own.

pub mod clock;
pub mod disk_space;
pub mod disk_stall;
mod failure;
mod limits;
pub mod long_reads;
pub mod members;
pub mod meters;
pub mod role;
mod shared;
pub mod space;
mod status;

use std::collections::BTreeSet;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use crate::applier::SharedMachine;
use crate::links::{Links, Peer};
use crate::peer_service::RaftHandle;
use crate::replica::disk_space::{DiskMonitor, DiskSpace, DiskState};
use crate::replica::disk_stall::StallMonitor;
use crate::replica::meters::Meters;
use crate::replica::role::Role;
use crate::traffic::Traffic;
use crate::types::Membership;
use crate::types::PeerNode;
use holdfast_base::clock::{Clock, Entropy, time_to_aligned_tick};
use holdfast_base::sync::locked;
use holdfast_base::thread_safe;
use holdfast_base::types::MemberId;
use holdfast_fairness::fair::{self, Scheduler};
use holdfast_mvcc::{Store, View};
use holdfast_sled_store::StateWriter;
use holdfast_state_machine::{ClusterVersion, Command, Machine};

pub use self::failure::Failure;
pub use self::limits::Limits;
pub use self::members::{Identity, Member};
pub use self::shared::Shared;

/// After this time a call times out even if entries still cross a slow link.
const MAX_SLOW_CALL: Duration = Duration::from_secs(600);
/// How long forwarded proposals wait for this member to become leader of their term before the stream is
/// closed.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(5);

thread_safe!(
    pub struct Replica {
        pub identity: Identity,
        pub limits: Limits,
        pub clock: Arc<dyn Clock>,
        pub entropy: Arc<dyn Entropy>,
        pub raft: RaftHandle,
        pub links: Arc<Links>,
        pub machine: SharedMachine,
        pub store: Store,
        pub shared: Arc<Shared>,
        pub writer: Arc<StateWriter>,
        pub disk: DiskMonitor,
        pub stall: StallMonitor,
        /// Whether this member has a leader that a quorum follows.
        pub has_leader: watch::Receiver<bool>,
        /// Whether the disk keeps this member from serving clients (`disk/guard.rs`).
        pub out_of_service: watch::Sender<bool>,
        pub stopping: watch::Sender<bool>,
        /// Tasks that continue after their client has disconnected. The shutdown waits for them.
        pub background: TaskTracker,
        /// Whether this member runs in a simulation, which has only one thread.
        pub is_simulated: bool,
    }
);

impl Replica {
    /// The state applied here at this moment.
    pub fn view(&self) -> View {
        self.store.view()
    }

    pub fn role(&self) -> Role {
        self.shared.role.get()
    }

    pub fn watch_role(&self) -> watch::Receiver<Role> {
        self.shared.role.subscribe()
    }

    pub fn leader(&self) -> Option<MemberId> {
        if *self.has_leader.borrow() { self.role().leader } else { None }
    }

    /// False while this member has no leader that a quorum follows.
    pub fn has_leader(&self) -> watch::Receiver<bool> {
        self.has_leader.clone()
    }

    /// True while this member has had no leader for three election timeouts, or is out of service.
    pub fn watch_leaderless(&self) -> watch::Receiver<bool> {
        self.shared.role.watch_leaderless()
    }

    /// Returns when the term or the leader differs from those of `role`.
    pub async fn other_leader_than(&self, role: Role) {
        let is_other = |now: &Role| now.term != role.term || now.leader != role.leader;
        // The sender lives as long as this node.
        let _ = self.shared.role.subscribe().wait_for(is_other).await;
    }

    /// Waits until this member leads `term`. Returns false if a later term has begun, or after [`PROMOTION_TIMEOUT`].
    pub async fn wait_until_leading(&self, term: u64) -> bool {
        let decided =
            |role: &Role| role.term > term || (role.term == term && role.leading.is_some());
        if decided(&self.shared.role.get()) {
            return self.shared.role.get().term == term;
        }
        let mut role = self.shared.role.subscribe();
        let wait = async { role.wait_for(decided).await.is_ok_and(|role| role.term == term) };
        tokio::time::timeout(PROMOTION_TIMEOUT, wait).await.unwrap_or(false)
    }

    pub fn meters(&self) -> &Meters {
        &self.shared.meters
    }

    /// The traffic between this member and the others.
    pub fn traffic(&self) -> &Arc<Traffic> {
        self.links.traffic()
    }

    pub fn scheduler(&self) -> &Arc<Scheduler> {
        &self.shared.scheduler
    }

    /// Runs `task` in the background, as work of the current client.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.background.spawn(fair::inherit(Box::pin(task)));
    }

    /// Becomes true when the member starts to stop: streams end, and calls are refused.
    pub fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    /// Starts the shutdown: streams end, and new calls are refused.
    pub fn stop(&self) {
        self.stopping.send_replace(true);
    }

    /// No entry is applied while the guard exists. Other layers use `node/reads/queries.rs`.
    pub fn machine(&self) -> MutexGuard<'_, Machine> {
        locked(&self.machine)
    }

    /// The size of keys, history and leases, as of the newest entry applied here.
    pub fn used_bytes(&self) -> u64 {
        self.shared.space.used_bytes()
    }

    /// The index of the newest entry applied here.
    pub fn applied_index(&self) -> u64 {
        *self.shared.applied.borrow()
    }

    /// Waits until entry `index` is applied here.
    pub async fn wait_applied(&self, index: u64) -> Result<(), Failure> {
        if *self.shared.applied.borrow() >= index {
            return Ok(());
        }
        let mut applied = self.shared.applied.subscribe();
        applied.wait_for(|applied| *applied >= index).await.map_err(|_| Failure::Stopping)?;
        Ok(())
    }

    /// Like [`Replica::wait_applied`], with the call timeout.
    pub async fn wait_applied_with_timeout(&self, index: u64) -> Result<(), Failure> {
        self.with_timeout(self.wait_applied(index)).await
    }

    /// Runs `call` with the server's call timeout.
    pub async fn with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            result = call => result,
            () = self.call_timeout() => Err(Failure::TimedOut),
        }
    }

    /// Returns when a call that begins now times out. While entries cross a slow link, the timeout starts anew.
    pub async fn call_timeout(&self) {
        let (timeout, began) = (self.limits.call_timeout, tokio::time::Instant::now());
        tokio::time::sleep(timeout).await;
        while let Some(age) = self.traffic().slow_transfers.age().filter(|age| *age < timeout)
            && began.elapsed() < MAX_SLOW_CALL
            && !self.disk_stalled()
        {
            tokio::time::sleep(timeout - age).await;
        }
    }

    /// The version that all members support, as of the newest entry applied here.
    pub fn cluster_version(&self) -> ClusterVersion {
        *self.shared.version.borrow()
    }

    /// Whether a command introduced in cluster version `since` may be proposed.
    pub fn supports(&self, since: u32) -> bool {
        since <= self.cluster_version().number
    }

    /// Refuses a command that some member may not support.
    pub fn check_version(&self, command: &Command) -> Result<(), Failure> {
        let since = command.since();
        if since == 0 || matches!(command, Command::RaiseVersion(_)) || self.supports(since) {
            return Ok(());
        }
        Err(Failure::NotYetSupported)
    }

    /// All members, as of the newest change applied here.
    pub fn members(&self) -> Vec<Member> {
        let membership = self.shared.membership.borrow().clone();
        members::list(&membership, &self.machine())
    }

    /// The name of a member, for the log. Its peer URL until it has started once, and its id if it is unknown.
    pub fn member_name(&self, id: MemberId) -> String {
        let member = self.members().into_iter().find(|member| member.id == id);
        let names = member.into_iter().flat_map(|it| [it.name].into_iter().chain(it.peer_urls));
        names.into_iter().find(|name| !name.is_empty()).unwrap_or_else(|| id.to_string())
    }

    /// The newest membership in the log, which may not be committed yet.
    pub fn membership_in_log(&self) -> Arc<Membership> {
        self.raft.server_metrics().borrow_watched().membership_config.clone()
    }

    /// The voters according to this member's log, committed or not.
    pub fn voters_in_log(&self) -> Vec<MemberId> {
        self.membership_in_log().voter_ids().map(MemberId).collect()
    }

    /// The other members that can become leader.
    pub fn other_voters(&self) -> Vec<(u64, PeerNode)> {
        let membership = self.membership_in_log();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let others = membership.nodes().filter(|(id, _)| **id != self.identity.member_id.0);
        others.filter(|(id, _)| voters.contains(id)).map(|(id, node)| (*id, node.clone())).collect()
    }

    pub fn links_to(&self, member: MemberId) -> Option<Peer> {
        let membership = self.membership_in_log();
        let node = membership.membership().get_node(&member.0)?;
        self.links.peer(member.0, node).ok()
    }

    pub fn disk(&self) -> DiskState {
        self.disk.state()
    }

    /// Whether this member's disk has made no progress for longer than an election takes.
    pub fn disk_stalled(&self) -> bool {
        self.stall.is_stalled()
    }

    /// How long a periodic task sleeps. See [`time_to_aligned_tick`].
    pub fn time_to_tick(&self, interval: Duration) -> Duration {
        time_to_aligned_tick(self.clock.as_ref(), interval)
    }

    pub fn is_only_voter(&self) -> bool {
        self.voters_in_log() == [self.identity.member_id]
    }

    /// Whether the disk is full, so that this member must appear stopped to the others.
    pub fn is_too_full(&self) -> bool {
        self.disk().room == DiskSpace::Full && !self.is_only_voter()
    }

    /// Whether the disk can store a vote and entries.
    pub fn is_fit_to_lead(&self) -> bool {
        !self.disk_stalled() && !self.is_too_full()
    }

    /// Whether a full or stalled disk keeps this member from serving clients.
    pub fn is_out_of_service(&self) -> bool {
        *self.out_of_service.borrow()
    }

    pub fn watch_out_of_service(&self) -> watch::Receiver<bool> {
        self.out_of_service.subscribe()
    }
}
