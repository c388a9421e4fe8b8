//! One member of the cluster, without its sockets: logins, leases, membership, leadership, memory and disk.
//!
//! [`Node`] provides everything that clients and operators can request from a member. It wires its parts together, and
//! services call those directly. Each part owns its state and its background tasks. It is handed the
//! [`Replica`], and otherwise only parts from earlier rows:
//!
//! | part | module | | is handed |
//! | --- | --- | --- | --- |
//! | [`Replica`] | `raft/replica/` | identity, role, Raft handle and applied state | |
//! | [`Reader`] | `forwarding/` | the barrier for linearizable reads | |
//! | [`WriteLimit`] | `forwarding/` | limits the writes in flight | |
//! | [`Router`] | `forwarding/` | puts commands into the log | `Reader`, `WriteLimit` |
//! | [`Compactor`] | [`compaction`] | removes old key history and log entries | `Router` |
//! | [`MemoryGuard`] | [`memory`] | what fits, and alarm NOSPACE | `Reader`, `Router`, `Compactor` |
//! | [`Proposer`] | [`propose`] | admits and proposes commands | `WriteLimit`, `Router`, `MemoryGuard` |
//! | [`Logins`] | [`auth`] | tokens, and calls in the name of a user | `Reader`, `Proposer` |
//! | [`Leases`] | [`leases`] | keep-alives and expiry | `Reader`, `Proposer` |
//! | [`Pinger`] | [`membership`] | which members answer | `Router` |
//! | [`Leadership`] | [`leadership`] | elections, heartbeats, transfers | `Pinger` |
//! | [`Members`] | [`membership`] | changes of the members | `Reader`, `Proposer`, `Pinger`, `Leadership` |
//! | [`Upgrade`] | [`upgrade`] | raises the cluster version | `Proposer`, `Reader` |
//! | [`Divergence`] | [`divergence`] | whether all members computed the same state | `Proposer`, `Leadership` |
//! | [`DiskGuard`] | [`disk`] | a disk that is full or stalled | `Leadership` |
//! | [`StorageCheck`] | [`storage_check`] | whether the files would allow a start, and their repair | |
//! | [`DriftCheck`] | [`drift`] | whether the settings still fit the cluster | |
//! | [`SessionIntake`] | [`session_intake`] | how many sessions fit | |
//!
//! The other modules:
//!
//! | module | |
//! | --- | --- |
//! | [`lifecycle`] | start and stop, the wiring of the parts, and the data directory |
//! | [`observer`] | passes applied entries to the parts, and to the calls that wait for them |
//! | [`reads`] | reads of queues, jobs, usage and alarms |
//! | [`forward_service`], [`report`] | answers followers and other members |
//! | [`status`] | the codes and texts of its failures |
//! | [`metrics`] | counters, and what operators are alerted about |
//! | [`waiters`] | Lock and Campaign calls that wait for their turn |
//! | [`session_changes`] | wakes the streams of sessions |

mod auth;
mod compaction;
#[cfg(test)]
mod crash_tests;
mod disk;
mod divergence;
mod drift;
mod forward_service;
#[cfg(test)]
mod golden_tests;
mod leadership;
mod leases;
mod lifecycle;
mod membership;
mod memory;
mod metrics;
mod observer;
mod propose;
mod reads;
#[cfg(test)]
mod recovery_tests;
pub mod report;
mod session_changes;
mod session_intake;
mod status;
mod storage_check;
mod upgrade;
mod waiters;

use std::sync::Mutex;
use std::sync::{Arc, MutexGuard};

use openraft::async_runtime::watch::WatchReceiver;
use tokio_util::task::TaskTracker;

pub use auth::SessionLogin;
pub use auth::jwt::{Jwt, JwtError, JwtOptions, Method as JwtMethod, methods as jwt_methods};
pub use auth::{
    AuthSettings, Caller, Credentials, HostUses, LastUses, LoginFailure, PasswordFailure,
};
pub use compaction::auto::AutoCompaction;
pub use drift::{ClusterFacts, Drift, Expectations, fetch_members, ping_anew};
pub use forward_service::ForwardService;
use holdfast_raft::replica::{Failure, Identity, Limits};
pub use leadership::transfer::MoveFailure;
pub use leases::LeaseInfo;
pub use leases::pace::{Cadence, Pace};
pub use leases::renewal::Renewal;
pub use lifecycle::bootstrap::{
    Faults, Member as RunningMember, Platform, Settings, Sizes, StartError,
};
pub use lifecycle::data_dir::{DataDir, DataDirError};
pub use lifecycle::{bootstrap, log_dir, restore, stopped_member};
pub use membership::false_founder::refuse_false_founder;
pub use membership::replacement::is_replaced;
pub use membership::service::{IntroductionService, MembersService};
pub use membership::{Change, ChangeFailure, ChangeRefusal, ChangeRules, Changed};
pub use metrics::certificates::{CertificateExpiry, Certificates};
pub use metrics::locks::{LockCounts, LockMeters};
pub use reads::lock_list::LockQuery;
pub use reads::queries::{PlaceState, QueueFront, QueuePosition};
pub use reads::usage::{Holdings, LeaseUse};
pub use session_changes::ChangedRequests;
pub use session_intake::{DEFAULT_SESSION_TTL_SECONDS, MAX_STREAMS};
pub use storage_check::{Part as StoragePart, StorageProblem, Verdict as StorageVerdict};
pub use upgrade::Support;
pub use waiters::{BecameFirst, Waiter, Waiters};

use auth::Logins;
use compaction::Compactor;
use disk::DiskGuard;
use divergence::Divergence;
use drift::DriftCheck;
use holdfast_forwarding::proposals::Router;
use holdfast_forwarding::proposals::write_limit::WriteLimit;
use holdfast_forwarding::read_index::Reader;
use holdfast_raft::replica::Replica;
use leadership::Leadership;
use leases::Leases;
use membership::Members;
use membership::contacts::Pinger;
use memory::MemoryGuard;
use metrics::last_backup::LastBackup;
use metrics::locks::LockLedger;
use propose::Proposer;
use reads::lock_list::LockLister;
use session_changes::SessionChanges;
use session_intake::SessionIntake;
use storage_check::StorageCheck;
use upgrade::Upgrade;

use holdfast_base::clock::Clock;
use holdfast_base::thread_safe;
use holdfast_base::types::{ClusterId, LeaseId, MemberId};
use holdfast_mvcc::Store;
use holdfast_raft::incarnation::IncarnationCheck;
use holdfast_state_machine::{Image, Machine, Reply};
use holdfast_watch::Hub;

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

thread_safe!(
    /// This member. Used behind an `Arc`.
    pub struct Node {
        pub replica: Arc<Replica>,
        pub reader: Arc<Reader>,
        pub write_limit: Arc<WriteLimit>,
        pub router: Arc<Router>,
        pub compactor: Arc<Compactor>,
        pub memory_guard: Arc<MemoryGuard>,
        pub proposer: Arc<Proposer>,
        pub logins: Arc<Logins>,
        pub leases: Arc<Leases>,
        pub pinger: Arc<Pinger>,
        pub leadership: Arc<Leadership>,
        pub members: Arc<Members>,
        pub upgrade: Arc<Upgrade>,
        pub divergence: Arc<Divergence>,
        pub disk_guard: Arc<DiskGuard>,
        pub storage: Arc<StorageCheck>,
        pub drift: DriftCheck,
        pub intake: SessionIntake,
        pub certificates: Mutex<Certificates>,
        last_backup: Arc<LastBackup>,
        hub: Hub,
        waiters: Arc<Waiters>,
        sessions: Arc<SessionChanges>,
        lock_lister: Arc<LockLister>,
        locks: Arc<LockLedger>,
    }
);

impl Node {
    pub fn identity(&self) -> &Identity {
        &self.replica.identity
    }

    pub fn limits(&self) -> &Limits {
        &self.replica.limits
    }

    /// The header for a response that is sent now.
    pub fn header(&self) -> Header {
        Header {
            cluster_id: self.replica.identity.cluster_id,
            member_id: self.replica.identity.member_id,
            revision: self.replica.store.revision(),
            raft_term: client_term(self.replica.role().term),
        }
    }

    pub fn store(&self) -> Store {
        self.replica.store.clone()
    }

    pub fn hub(&self) -> &Hub {
        &self.hub
    }

    /// The cluster's incarnation, for checking calls from other members.
    pub fn incarnation(&self) -> &Arc<IncarnationCheck> {
        &self.replica.shared.incarnation
    }

    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.replica.clock
    }

    pub fn waiters(&self) -> &Waiters {
        &self.waiters
    }

    /// For tasks that may outlive the call that started them.
    pub fn background(&self) -> &TaskTracker {
        &self.replica.background
    }

    /// For tests: the machine itself.
    pub fn inspect(&self) -> MutexGuard<'_, Machine> {
        self.replica.machine()
    }

    /// An immutable image of the whole applied state, and its index in the log.
    pub fn image(&self) -> (Image, u64) {
        let machine = self.replica.machine();
        // Consistent, because the applier updates the index while it has the machine locked.
        (machine.image(), *self.replica.shared.applied.borrow())
    }

    /// Makes the state durable. Its size on disk is up to date afterwards.
    pub async fn flush_state(&self) -> Result<(), Failure> {
        self.replica.writer.flush().await.map(drop).map_err(|_| Failure::Stopping)
    }

    /// A random positive id. A collision with an existing lease is very unlikely.
    pub fn new_lease_id(&self) -> LeaseId {
        LeaseId(((self.replica.entropy.random_u64() >> 1) as i64).max(1))
    }

    /// A random number. A collision with another call is very unlikely.
    pub fn new_claim(&self) -> u64 {
        self.replica.entropy.random_u64()
    }

    pub fn status(&self) -> Status {
        let metrics = self.replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        let in_use = self.replica.shared.space.used_bytes();
        Status {
            leader: self.replica.leader(),
            raft_term: client_term(metrics.current_term),
            raft_index: metrics.last_log_index.unwrap_or(0),
            applied_index: *self.replica.shared.applied.borrow(),
            // The compressed state on disk can be smaller than in memory, but monitoring expects the size in
            // use to be a part of the total size.
            db_size_bytes: self.replica.writer.size_bytes().max(in_use),
            db_size_in_use_bytes: in_use,
            quota_bytes: self.replica.limits.quota_bytes,
            is_learner: *self.replica.shared.learner.borrow(),
        }
    }
}

/// Converts a term for clients. openraft writes the first entry of a cluster in term 0, etcd in term 1.
/// etcd's clients interpret term 0 as "none", so they get the next higher number.
fn client_term(term: u64) -> u64 {
    term + 1
}
