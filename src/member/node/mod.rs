//! One member of the cluster.
//!
//! [`Node`] provides everything that clients and operators can request from a member. Its parts:
//!
//! | module | |
//! | --- | --- |
//! | [`proposals`] | commands on their way into the log, and their outcomes |
//! | [`observer`] | passes applied entries to the other parts, and to the calls that wait for them |
//! | [`reads`] | linearizable reads, and reads of queues and alarms |
//! | [`leases`] | keep-alives and expiry of leases |
//! | [`waiters`] | Lock and Campaign calls that wait for their turn |
//! | [`session_changes`] | wakes the streams of sessions |
//! | [`auth`] | logins, tokens, and calls in the name of a user |
//! | [`membership`] | changes of the members, and whether this one may participate |
//! | [`leadership`] | elections, heartbeats, transfer of leadership |
//! | [`compaction`] | removal of old key history and old log entries |
//! | [`memory`] | what fits into memory, and alarm NOSPACE |
//! | [`health`] | disk, divergence from other members, metrics |
//! | [`upgrade`] | the cluster version |
//! | [`lifecycle`] | start and stop, and the data directory |

mod auth;
mod compaction;
#[cfg(test)]
mod crash_tests;
#[cfg(test)]
mod golden_tests;
mod health;
mod leadership;
mod leases;
mod lifecycle;
mod membership;
mod memory;
mod observer;
mod proposals;
mod reads;
#[cfg(test)]
mod recovery_tests;
mod session_changes;
mod status;
mod upgrade;
mod waiters;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio_util::task::TaskTracker;

pub use auth::jwt::{Jwt, JwtError, JwtOptions, methods as jwt_methods};
pub use auth::{AuthSettings, Caller, Credentials, LoginFailure, PasswordFailure};
pub use compaction::auto::AutoCompaction;
pub use health::certificates::CertificateExpiry;
pub use health::disk_space::{DiskSpace, DiskState};
pub use health::drift::{ClusterFacts, Drift, Expectations, fetch_members, ping_anew};
pub use health::locks::{LockCounts, LockMeters};
pub use health::meters::Meters;
pub use health::sessions::{DEFAULT_SESSION_TTL_SECONDS, MAX_STREAMS};
pub use health::stats::NodeStats;
pub use leadership::role::Role;
pub use leadership::transfer::MoveFailure;
pub use leases::LeaseInfo;
pub use leases::pace::{Cadence, Pace};
pub use leases::renewal::Renewal;
pub use lifecycle::bootstrap::{
    Faults, Member as RunningMember, Platform, Settings, Sizes, StartError,
};
pub use lifecycle::data_dir::{DataDir, Identity};
pub use lifecycle::{bootstrap, log_dir, restore, stopped_member};
pub use membership::false_founder::refuse_false_founder;
pub use membership::service::{IntroductionService, MembersService};
pub use membership::{Change, ChangeFailure, ChangeRefusal, ChangeRules, Changed};
pub use memory::policy::{data_memory_limit, process_memory_limit};
pub use memory::store_size::NEARLY_FULL_PERCENT;
pub use proposals::calls::Answer;
pub use proposals::forward::ForwardService;
pub use reads::jobs::{Job, JobRun, JobState};
pub use reads::lock_list::LockQuery;
pub use reads::long::MAX_INLINE_STEPS;
pub use reads::queries::{PlaceState, QueueFront, QueuePosition};
pub use reads::survey::{Survey, SurveyPosition, SurveyQuery};
pub use reads::usage::{Holdings, LeaseUse};
pub(crate) use session_changes::ChangedRequests;
pub use upgrade::Support;
pub use waiters::{BecameFirst, Waiter, Waiters};

use health::divergence;
use leadership::role;
use membership::contacts;
use proposals::{calls, space};

use holdfast_replication::fair::{self, Scheduler};
use holdfast_replication::raft::applier::SharedMachine;
use holdfast_replication::raft::failover::FailoverCounts;
use holdfast_replication::raft::incarnation::IncarnationCheck;
use holdfast_replication::raft::links::{Links, Peer, RemovedMembers};
use holdfast_replication::raft::peer_service::RaftHandle;
use holdfast_replication::raft::snapshot::RaftState;
use holdfast_replication::raft::traffic::Traffic;
use holdfast_replication::raft::types::{Membership, PeerNode, is_learner};
use holdfast_replication::watch::Hub;
use holdfast_state::clock::{Clock, Entropy};
use holdfast_state::machine::{ClusterVersion, Image, Machine, Rejection, Reply, Store, View};
use holdfast_state::storage::StateWriter;
use holdfast_state::types::{ClusterId, LeaseId, MemberId};

/// After this time a call times out even if entries still cross a slow link.
const MAX_SLOW_CALL: Duration = Duration::from_secs(600);

/// Why a call has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error("no leader")]
    NoLeader,
    /// The call's timeout expired. A write may still happen.
    #[error("timed out")]
    TimedOut,
    /// No leader was confirmed in time for a linearizable read.
    #[error("read not confirmed in time")]
    ReadTimedOut,
    /// A write may or may not have happened.
    #[error("outcome unknown")]
    Unknown,
    #[error("stopping")]
    Stopping,
    #[error("too many requests")]
    TooManyRequests,
    /// The command does not fit into a log entry.
    #[error("the request is too large")]
    RequestTooLarge,
    /// The token is unknown or has expired.
    #[error("unknown token")]
    InvalidToken,
    /// Some member may run a release that does not support the command.
    #[error("not every member of the cluster runs a release that supports this")]
    NotYetSupported,
    /// This member's disk has no room for the command.
    #[error("the disk is nearly full")]
    DiskFull,
    /// This member would run out of memory while it applies the command.
    #[error("too little memory to delete so many keys at once")]
    DeleteTooLarge,
}

/// The header of every response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    pub cluster_id: ClusterId,
    pub member_id: MemberId,
    pub revision: i64,
    pub raft_term: u64,
}

/// A command that was applied and not rejected.
#[derive(Debug)]
pub struct Applied {
    pub revision: i64,
    pub reply: Reply,
}

/// The limits for requests, and the server's own timeouts.
#[derive(Debug, Clone)]
pub struct Limits {
    pub max_request_bytes: usize,
    /// For each list in a transaction.
    pub max_txn_ops: usize,
    pub min_lease_ttl_seconds: i64,
    /// The timeout for calls that need the cluster. Like in etcd: five seconds plus two election timeouts.
    pub call_timeout: Duration,
    pub election_timeout: Duration,
    /// The maximum size of keys, history and leases. `None`: unlimited.
    pub quota_bytes: Option<u64>,
    /// The maximum size of keys, history and leases that fits in this member's memory, if known.
    pub memory_bytes: Option<u64>,
    /// The maximum memory usage of this member's process.
    pub process_bytes: Option<u64>,
    /// The memory of its machine or container.
    pub total_bytes: Option<u64>,
}

/// A member of the cluster, as returned by `MemberList`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: MemberId,
    /// Empty until the member has started once.
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    pub is_learner: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    pub leader: Option<MemberId>,
    pub raft_term: u64,
    pub raft_index: u64,
    pub applied_index: u64,
    pub db_size_bytes: u64,
    pub db_size_in_use_bytes: u64,
    pub quota_bytes: Option<u64>,
    pub is_learner: bool,
}

/// State that the applier publishes to the rest of the member. Can be read without locking the machine.
pub(crate) struct Shared {
    pub role: role::RoleTracker,
    pub calls: calls::Calls,
    pub hub: Hub,
    /// The index of the newest entry applied here.
    pub applied: watch::Sender<u64>,
    /// The index of the newest entry of several commands of which any is applied.
    applying: AtomicU64,
    /// Wakes the router, because openraft has refused a proposal that may be repeated.
    pub refused: Notify,
    /// Wakes the router, because a proposal could not be sent.
    pub unsent: Notify,
    /// Wakes the lessor, because a lease may end earlier than expected, or this member has become the leader.
    pub lessor: Notify,
    pub waiters: Waiters,
    sessions: session_changes::SessionChanges,
    lock_lister: reads::lock_list::LockLister,
    scheduler: Arc<Scheduler>,
    pub meters: Arc<Meters>,
    /// As of the newest change applied here.
    pub membership: watch::Sender<Membership>,
    /// Whether this member is a learner.
    pub learner: watch::Sender<bool>,
    /// The members that were removed. Their calls are refused.
    pub retired: Arc<RemovedMembers>,
    /// Whether this member was removed.
    pub removed: watch::Sender<bool>,
    pub contacts: contacts::Contacts,
    pub space: space::Space,
    memory: Arc<memory::Memory>,
    pub divergence: divergence::DivergenceState,
    drift: health::drift::DriftState,
    pub auth: auth::AuthState,
    /// The version that all members support.
    pub version: watch::Sender<ClusterVersion>,
    pub incarnation: Arc<IncarnationCheck>,
}

impl Shared {
    /// The initial state for `machine` and the `state` that it was loaded with.
    fn new(
        me: MemberId,
        machine: &Machine,
        state: &RaftState,
        clock: &Arc<dyn Clock>,
        auth: AuthSettings,
        meters: Arc<Meters>,
        memory: Arc<memory::Memory>,
    ) -> Shared {
        let applied = state.applied.map_or(0, |applied| applied.index);
        let shared = Shared {
            role: role::RoleTracker::new(me, clock.clone()),
            calls: calls::Calls::default(),
            hub: Hub::new(machine.store()),
            applied: watch::Sender::new(applied),
            applying: AtomicU64::new(applied),
            refused: Notify::new(),
            unsent: Notify::new(),
            lessor: Notify::new(),
            waiters: Waiters::default(),
            sessions: Default::default(),
            lock_lister: Default::default(),
            scheduler: Scheduler::new(clock.clone()),
            meters,
            membership: watch::Sender::new(state.membership.clone()),
            learner: watch::Sender::new(is_learner(&state.membership, me.0)),
            retired: Arc::default(),
            removed: watch::Sender::new(false),
            contacts: contacts::Contacts::default(),
            space: space::Space::default(),
            memory,
            divergence: divergence::DivergenceState::default(),
            drift: Default::default(),
            auth: auth::AuthState::new(auth, clock.clone(), machine),
            version: watch::Sender::new(machine.version()),
            incarnation: Arc::new(IncarnationCheck::new(machine.incarnation())),
        };
        shared.retired.replace(machine.retired_members());
        shared.space.record(machine);
        shared.memory.record(machine);
        shared.divergence.record(applied, machine.digest());
        shared
    }

    /// The index that another member must apply to see all that the locked machine shows. The applier unlocks the
    /// machine between the commands of an entry, so this can be ahead of the applied index.
    fn visible_index(&self) -> u64 {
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

/// This member. Used behind an `Arc`.
pub struct Node {
    identity: Identity,
    limits: Limits,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    raft: RaftHandle,
    links: Arc<Links>,
    machine: SharedMachine,
    store: Store,
    shared: Arc<Shared>,
    writer: Arc<StateWriter>,
    stopping: watch::Sender<bool>,
    /// Tasks that continue after their client has disconnected. The shutdown waits for them.
    background: TaskTracker,
    proposals: proposals::ProposalState,
    reader: reads::read_index::Reader,
    renewals: leases::renewal::Renewals,
    membership: membership::MembershipState,
    leadership: leadership::LeadershipState,
    health: health::HealthState,
    client_budget: Arc<holdfast_replication::budget::Budget>,
    /// Whether this member runs in a simulation, which has only one thread.
    is_simulated: bool,
    /// Whether the cluster version must not rise.
    holds_version: bool,
}

impl Node {
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// The header for a response that is sent now.
    pub fn header(&self) -> Header {
        Header {
            cluster_id: self.identity.cluster_id,
            member_id: self.identity.member_id,
            revision: self.store.revision(),
            raft_term: client_term(self.shared.role.get().term),
        }
    }

    /// The state applied here at this moment.
    pub fn view(&self) -> View {
        self.store.view()
    }

    pub fn store(&self) -> Store {
        self.store.clone()
    }

    pub fn hub(&self) -> &Hub {
        &self.shared.hub
    }

    pub fn role(&self) -> Role {
        self.shared.role.get()
    }

    pub fn watch_role(&self) -> watch::Receiver<Role> {
        self.shared.role.subscribe()
    }

    pub fn leader(&self) -> Option<MemberId> {
        if *self.leadership.has_leader.borrow() { self.role().leader } else { None }
    }

    /// False while this member has no leader that a quorum follows.
    pub fn has_leader(&self) -> watch::Receiver<bool> {
        self.leadership.has_leader.clone()
    }

    pub fn meters(&self) -> &Meters {
        &self.shared.meters
    }

    /// The members that were removed. Their calls must be refused.
    pub fn retired(&self) -> &Arc<RemovedMembers> {
        &self.shared.retired
    }

    /// The cluster's incarnation, for checking calls from other members.
    pub fn incarnation(&self) -> &Arc<IncarnationCheck> {
        &self.shared.incarnation
    }

    /// The traffic between this member and the others.
    pub fn traffic(&self) -> &Arc<Traffic> {
        self.links.traffic()
    }

    /// Metrics of the detection of dead leaders.
    pub fn failover(&self) -> &FailoverCounts {
        self.leadership.failover.counts()
    }

    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    pub fn waiters(&self) -> &Waiters {
        &self.shared.waiters
    }

    /// For tasks that may outlive the call that started them.
    pub fn background(&self) -> &TaskTracker {
        &self.background
    }

    /// Runs `task` in [`Node::background`], as work of the current client.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.background.spawn(fair::inherit(Box::pin(task)));
    }

    pub fn scheduler(&self) -> &Arc<Scheduler> {
        &self.shared.scheduler
    }

    /// Becomes true when the member starts to stop: streams end, and calls are refused.
    pub fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    /// No entry is applied while the guard exists. Other layers use [`reads::queries`].
    fn machine(&self) -> MutexGuard<'_, Machine> {
        locked(&self.machine)
    }

    /// For tests: the machine itself.
    #[doc(hidden)]
    pub fn inspect(&self) -> MutexGuard<'_, Machine> {
        self.machine()
    }

    /// An immutable image of the whole applied state, and its index in the log.
    pub fn image(&self) -> (Image, u64) {
        let machine = self.machine();
        // Consistent, because the applier updates the index while it has the machine locked.
        (machine.image(), *self.shared.applied.borrow())
    }

    /// Makes the state durable. Its size on disk is up to date afterwards.
    pub async fn flush_state(&self) -> Result<(), Failure> {
        self.writer.flush().await.map(drop).map_err(|_| Failure::Stopping)
    }

    /// The size of keys, history and leases, as of the newest entry applied here.
    pub fn used_bytes(&self) -> u64 {
        self.shared.space.used_bytes()
    }

    pub fn links_to(&self, member: MemberId) -> Option<Peer> {
        let metrics = self.raft.server_metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        let node = membership.membership().get_node(&member.0)?;
        self.links.peer(member.0, node).ok()
    }

    /// A random positive id. A collision with an existing lease is very unlikely.
    pub fn new_lease_id(&self) -> LeaseId {
        LeaseId(((self.entropy.random_u64() >> 1) as i64).max(1))
    }

    /// A random number. A collision with another call is very unlikely.
    pub fn new_claim(&self) -> u64 {
        self.entropy.random_u64()
    }

    pub fn status(&self) -> Status {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let in_use = self.shared.space.used_bytes();
        Status {
            leader: self.leader(),
            raft_term: client_term(metrics.current_term),
            raft_index: metrics.last_log_index.unwrap_or(0),
            applied_index: *self.shared.applied.borrow(),
            // The compressed state on disk can be smaller than in memory, but monitoring expects the size in
            // use to be a part of the total size.
            db_size_bytes: self.writer.size_bytes().max(in_use),
            db_size_in_use_bytes: in_use,
            quota_bytes: self.limits.quota_bytes,
            is_learner: *self.shared.learner.borrow(),
        }
    }

    /// Runs `call` with the server's call timeout.
    async fn with_timeout<T>(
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
    pub(crate) async fn call_timeout(&self) {
        let (timeout, began) = (self.limits.call_timeout, tokio::time::Instant::now());
        tokio::time::sleep(timeout).await;
        while let Some(age) = self.traffic().slow_transfers.age().filter(|age| *age < timeout)
            && began.elapsed() < MAX_SLOW_CALL
            && !self.disk_stalled()
        {
            tokio::time::sleep(timeout - age).await;
        }
    }

    /// The other members that can become leader.
    fn other_voters(&self) -> Vec<(u64, PeerNode)> {
        let metrics = self.raft.server_metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let others = membership.nodes().filter(|(id, _)| **id != self.identity.member_id.0);
        others.filter(|(id, _)| voters.contains(id)).map(|(id, node)| (*id, node.clone())).collect()
    }
}

/// Converts a term for clients. openraft writes the first entry of a cluster in term 0, etcd in term 1.
/// etcd's clients interpret term 0 as "none", so they get the next higher number.
fn client_term(term: u64) -> u64 {
    term + 1
}

/// Returns once `signal` is true, or its sender was dropped.
pub async fn until_true(signal: &mut watch::Receiver<bool>) {
    let _ = signal.wait_for(|value| *value).await;
}

/// Locks `mutex`. Ignores poisoning, so the holder must not panic in the middle of a change.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
