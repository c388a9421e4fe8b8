//! Starts a member.
//!
//! [`start`] opens the data directory, loads log and state, connects openraft with them and with the network,
//! and spawns the background tasks. Whether the member may vote and accept entries is decided afterwards, see
//! [`Participation`].

use std::sync::{Arc, Mutex};

use openraft::SnapshotPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::RaftError;
use tokio::sync::{Notify, watch};
use tokio_util::task::TaskTracker;

use super::data_dir::{DataDir, DataDirError};
use super::stores::Stores;
use super::tasks::Tasks;
use super::wiring::PartInputs;
use crate::Node;
use crate::auth::AuthState;
use crate::divergence::DivergenceState;
use crate::membership::data_loss_check::{DataLossCheck, Participation, RESPONSE_TIMEOUT};
use crate::membership::earlier_copy::{EarlierCopyCheck, StoredProgress};
use crate::membership::false_founder::{Founding, refuse_false_founder};
use crate::membership::joining;
use crate::membership::replacement::ReplacementCheck;
use crate::memory::Memory;
use crate::metrics::last_backup::LastBackup;
use crate::metrics::locks::LockLedger;
use crate::observer::{Recipients, observer};
use crate::storage_check::IdentityFiles;
use crate::upgrade::older_members;
use holdfast_base::types::MemberId;
use holdfast_raft::applier::{Applier, ApplyTiming, MemoryLimit};
use holdfast_raft::confirmations::Confirmations;
use holdfast_raft::consistency::ConsistencyCheck;
use holdfast_raft::failover::FastFailover;
use holdfast_raft::links::Links;
use holdfast_raft::log_retention::LogRetention;
use holdfast_raft::log_store::LogStore;
use holdfast_raft::network::NetworkFactory;
use holdfast_raft::peer_service::{AppendAdmission, LeaderContact, PeerService, RaftHandle};
use holdfast_raft::replica::disk_space::{DiskMonitor, DiskSpace};
use holdfast_raft::replica::disk_stall::StallMonitor;
use holdfast_raft::replica::meters::Meters;
use holdfast_raft::replica::{Identity, Replica, Shared};
use holdfast_raft::transfer::SnapshotReceiver;
use holdfast_sled_store::{StateDir, StateWriter};
use holdfast_state_machine::Origin;
use holdfast_watch::Hub;

pub use super::faults::Faults;
pub use super::settings::{Platform, Settings, Sizes};
pub use super::start_error::StartError;

/// The cache of the state's engine. It only serves writes, because the machine reads from memory.
pub const ENGINE_CACHE_BYTES: usize = 8 << 20;

/// The limit for one check of the leader, as a fraction of the election timeout.
const LEADER_CHECKS_PER_ELECTION_TIMEOUT: u32 = 10;

/// A running member: the node, the service for its peers, and their background tasks.
pub struct Member {
    pub node: Arc<Node>,
    pub peer_service: Arc<PeerService>,
    pub(crate) raft: RaftHandle,
    pub(crate) writer: Arc<StateWriter>,
    pub(crate) tasks: Tasks,
    pub(crate) log: LogStore,
    restart: watch::Receiver<bool>,
    participation: watch::Receiver<Participation>,
    /// Locked until the member has stopped.
    pub(crate) _data_dir: DataDir,
}

impl Member {
    /// Resolves, with the line for the log, when the process must restart. No more entries are applied after that.
    pub fn wants_restart(&self) -> impl Future<Output = &'static str> + use<> {
        let (mut restart, mut participation) = (self.restart.clone(), self.participation.clone());
        async move {
            tokio::select! {
                biased;
                Ok(_) = restart.wait_for(|wanted| *wanted) => return
                    "this member received a snapshot that does not fit into memory alongside its current state: \
                     restarting with the new state",
                Ok(_) = participation.wait_for(|it| *it == Participation::Replaced) => return
                    "this member was removed and added again: restarting as the new member",
                else => {}
            }
            // The channels close when the member stops.
            std::future::pending().await
        }
    }
}

/// Opens the data directory, recovers log and state, and starts the member. It communicates with its peers
/// from now on. Do not serve clients before [`Node::recovered`].
pub async fn start(
    settings: &Settings,
    platform: Platform,
) -> Result<(Member, Faults), StartError> {
    let stored = DataDir::identity(platform.vfs.as_ref(), &settings.data_dir)?;
    refuse_false_founder(platform.vfs.as_ref(), &settings.data_dir)?;
    let was_started_before = stored.is_some();
    // A recreated container has a new name. Only a member that is alone, by its flags and by its data, may change
    // its name: among several, another name more likely means another member's directory.
    let owner = stored.clone().filter(|_| settings.initial_members.len() == 1);
    let identity = joining::identity(settings, stored, &platform).await?;
    let state = DataDir::state_in(&settings.data_dir);
    let state = StateDir::new(state, platform.vfs.clone(), platform.engines.clone());
    if (settings.joins && !was_started_before) || state.needs_conversion() {
        older_members::check_before_start(settings, identity.member_id, &platform).await?;
    }
    let owner = owner.unwrap_or_else(|| identity.clone());
    let mut data_dir = DataDir::open(platform.vfs.clone(), &settings.data_dir, &owner)?;
    let meters = Arc::new(Meters::default());
    let mut stores = Stores::open(settings, &data_dir, &platform, &meters).await?;
    let has_raft_state = stores.log.has_raft_state().map_err(StartError::Log)?;
    if let Some(bootstrap_error) = settings.bootstrap_error.as_ref().filter(|_| !has_raft_state) {
        return Err(StartError::InvalidInitialCluster(bootstrap_error.clone()));
    }
    if owner.name != identity.name {
        if stores.member_count().await.map_err(StartError::Log)? > 1 {
            let (path, found, wanted) = (settings.data_dir.clone(), owner.name, identity.name);
            return Err(DataDirError::OtherName { path, found, wanted }.into());
        }
        data_dir.rename_member(&identity.name)?;
    }
    let identity = if was_started_before && !has_raft_state {
        joining::renewed_identity(settings, &platform).await?
    } else {
        identity
    };
    data_dir.reconcile_identity(&identity, has_raft_state)?;
    data_dir.mark_log_created()?;
    stores.fixed_files = data_dir.fixed_files().map_err(StartError::Disk)?;
    let disk =
        DiskMonitor::watch(platform.vfs.clone(), vec![data_dir.path().to_owned(), data_dir.log()]);
    let disk = disk.map_err(StartError::Disk)?;
    let (log, writer) = (stores.log.clone(), stores.writer.clone());
    let identity = Identity { cluster_id: data_dir.cluster_id(), ..identity };
    if stores.machine.retired_members().contains(&identity.member_id) {
        return Err(StartError::Removed);
    }
    let (wants_restart, restart) = watch::channel(false);
    let (node, peer_service, tasks, participation) =
        assemble(settings, identity, platform, stores, disk, meters, wants_restart).await?;
    let raft = peer_service.raft.clone();
    let faults = Faults {
        log: log.watch_fault(),
        state: writer.fault(),
        divergence: node.divergence.state.fault.subscribe(),
        participation: participation.clone(),
        lost_acked_entries: peer_service.lost_acked_entries.subscribe(),
        consistency: peer_service.consistency.watch_fault(),
        tasks: tasks.watch_fault(),
        raft: raft.clone(),
    };
    let member = Member {
        node,
        peer_service,
        raft,
        writer,
        tasks,
        log,
        restart,
        participation,
        _data_dir: data_dir,
    };
    Ok((member, faults))
}

/// Connects the parts of the member, and spawns its tasks.
async fn assemble(
    settings: &Settings,
    identity: Identity,
    platform: Platform,
    stores: Stores,
    disk: DiskMonitor,
    meters: Arc<Meters>,
    restart: watch::Sender<bool>,
) -> Result<(Arc<Node>, Arc<PeerService>, Tasks, watch::Receiver<Participation>), StartError> {
    let Stores { home, machine, state, writer, log, fixed_files } = stores;
    // Before raft replays its log.
    let defects = writer.defects();
    let me = identity.member_id;
    let next_index = state.applied.map_or(0, |applied| applied.index + 1);
    let store = machine.store();
    let is_simulated = platform.vfs.simulated_time().is_some();
    let memory = Arc::new(Memory::new(&settings.limits, settings.compact_when_full, is_simulated));
    let shared = Arc::new(Shared::new(me, &machine, &state, &platform.clock, meters.clone()));
    memory.record(&machine);
    let divergence = Arc::new(DivergenceState::default());
    divergence.record(*shared.applied.borrow(), machine.digest());
    let compacted = Arc::new(Notify::new());
    // A crash may have left compacted history that is not removed yet.
    compacted.notify_one();
    let first_call = Origin { member: me, call: platform.entropy.random_u64() };
    let recipients = Recipients {
        shared: shared.clone(),
        calls: Arc::default(),
        hub: Hub::new(machine.store()),
        waiters: Arc::default(),
        sessions: Arc::default(),
        lock_lister: Arc::default(),
        locks: Arc::new(LockLedger::new(first_call, &settings.lock_prefixes, &machine)),
        auth: Arc::new(AuthState::new(settings.auth.clone(), platform.clock.clone(), &machine)),
        memory: memory.clone(),
        divergence,
        lessor: Arc::default(),
        compacted: compacted.clone(),
    };
    let last_backup = Arc::new(LastBackup::load(platform.vfs.clone(), &settings.data_dir));
    let machine = Arc::new(Mutex::new(machine));
    let observer = observer(me, recipients.clone());
    let timing =
        ApplyTiming { clock: platform.clock.clone(), slow_after: settings.slow_apply, meters };
    let mut applier =
        Applier::new(machine.clone(), state, writer.clone(), home.clone(), observer, timing);
    let (for_snapshots, for_entries) = (memory.clone(), memory.clone());
    let fits_in_memory = Arc::new(move |bytes| bytes <= for_snapshots.decide().snapshot_bytes);
    applier.memory_limit = Some(MemoryLimit { fits_in_memory, restart });
    applier.frees_first = Box::new(move || for_entries.decide().frees_first);
    applier.log = Some(log.clone());
    let incarnation = shared.incarnation.clone();
    if incarnation.applied().is_none() {
        incarnation.read_log(&log, next_index).await.map_err(StartError::Log)?;
    }
    let links = Links::new(identity.cluster_id, me, platform.clock.clone());
    let links = links.with_dial(platform.dial.clone()).with_incarnation(incarnation.clone());
    let links = Arc::new(links);
    let config = Arc::new(raft_config(settings, &identity)?);
    let confirmations = Arc::new(Confirmations::default());
    let consistency = Arc::new(ConsistencyCheck::new(me, log.clone()));
    let log_retention = applier.log_retention.clone();
    let network = NetworkFactory {
        links: links.clone(),
        confirmations: confirmations.clone(),
        consistency: consistency.clone(),
        log_retention: log_retention.clone(),
    };
    let stall = StallMonitor::new(log.work());
    let task_log = log.clone();
    // Without Raft state, another id than that of the flags comes from the cluster, which has replaced this founder.
    let has_raft_state = log.has_raft_state().map_err(StartError::Log)?;
    let joins = settings.joins || (!has_raft_state && me != settings.identity.member_id);
    let raft = RaftHandle::new(me.0, config, network, log.with_stubs(), applier).await;
    let raft = raft.map_err(|error| match error {
        RaftError::Fatal(fatal) => StartError::from(fatal),
        RaftError::APIError(invalid) => StartError::Raft(invalid.to_string()),
    })?;
    let founding = Founding::new(settings, &identity, joins, &raft, platform.clock.monotonic());
    let founding = Arc::new(founding.await?);
    let data_loss_check =
        data_loss_check(settings, me, joins, &founding, &links, &platform, &raft).await?;

    let contact = Arc::new(LeaderContact::new(platform.clock.clone()));
    let max_wait = settings.limits.election_timeout / LEADER_CHECKS_PER_ELECTION_TIMEOUT;
    let failover =
        Arc::new(FastFailover::new(me, raft.clone(), links.clone(), contact.clone(), max_wait));
    let (has_leader_sender, has_leader) = watch::channel(false);
    let disk_state = disk.subscribe();
    let replica = Replica {
        identity,
        limits: settings.limits.clone(),
        clock: platform.clock,
        entropy: platform.entropy,
        raft: raft.clone(),
        links,
        machine,
        store,
        shared,
        writer,
        disk,
        stall,
        has_leader,
        out_of_service: watch::Sender::new(false),
        stopping: watch::Sender::new(false),
        background: TaskTracker::new(),
        is_simulated,
    };
    let inputs = PartInputs {
        first_call: first_call.call,
        confirmations,
        consistency: consistency.clone(),
        failover: failover.clone(),
        founding,
        last_backup,
        log: task_log.clone(),
        identity_files: IdentityFiles {
            vfs: platform.vfs.clone(),
            fixed: fixed_files,
            home: home.clone(),
        },
    };
    let node = Arc::new(Node::wire(settings, replica, recipients, inputs));
    let mut tasks = Tasks::default();
    let state_dir = DataDir::state_in(&settings.data_dir);
    tasks.spawn(node.storage.clone().cure_engine_defects(defects, state_dir));
    let (decided, participation) = watch::channel(Participation::Pending);
    let data_dir = settings.data_dir.clone();
    tasks.spawn(node.members.clone().stop_if_false_founder(
        platform.vfs,
        platform.dial,
        data_dir,
        decided.clone(),
    ));
    tasks.spawn(node.upgrade.clone().run(decided.clone()));
    match data_loss_check {
        Some(check) => tasks.spawn(check.run(decided)),
        None => tasks.spawn(earlier_copy_check(&node).run(decided)),
    }
    let inputs = TaskInputs {
        has_leader: has_leader_sender,
        participation: participation.clone(),
        contact: contact.clone(),
        compacted,
        log: task_log,
        log_retention,
    };
    spawn_tasks(&mut tasks, &node, settings, inputs);
    let (may_participate, stalled) = (participation.clone(), node.clone());
    let peer_service = Arc::new(PeerService {
        raft,
        may_participate: Arc::new(move || *may_participate.borrow() == Participation::Allowed),
        snapshot_receiver: Arc::new(SnapshotReceiver::new(home)),
        contact,
        failover,
        incarnation,
        admission: AppendAdmission {
            has_disk_space: Arc::new(move || disk_state.borrow().room > DiskSpace::Full),
            is_stalled: Arc::new(move || stalled.replica.disk_stalled()),
            accepted_bytes: Arc::default(),
        },
        lost_acked_entries: watch::Sender::new(false),
        consistency,
        local_calls: node.replica.traffic().local_calls.clone(),
        slow_transfers: node.replica.traffic().slow_transfers.clone(),
    });
    Ok((node, peer_service, tasks, participation))
}

/// Parts of the member that only its background tasks use.
struct TaskInputs {
    has_leader: watch::Sender<bool>,
    participation: watch::Receiver<Participation>,
    contact: Arc<LeaderContact>,
    /// Notified when there is compacted history to remove.
    compacted: Arc<Notify>,
    log: LogStore,
    log_retention: Arc<LogRetention>,
}

fn spawn_tasks(tasks: &mut Tasks, node: &Arc<Node>, settings: &Settings, inputs: TaskInputs) {
    let TaskInputs { has_leader, participation, contact, compacted, log, log_retention } = inputs;
    tasks.spawn(node.router.clone().run_append());
    tasks.spawn(node.router.clone().run_router());
    tasks.spawn(node.router.clone().run_forwarding());
    tasks.spawn(node.leadership.clone().run_fast_failover());
    tasks.spawn(node.disk_guard.clone().run_disk_check());
    tasks.spawn(node.storage.clone().run_storage_checks());
    tasks.spawn(node.leadership.clone().send_heartbeats(settings.heartbeat_interval));
    tasks.spawn(node.reader.clone().run_read_index());
    tasks.spawn(node.leases.clone().run_lease_renewal());
    tasks.spawn(node.leases.clone().run_lease_expiry());
    tasks.spawn(node.proposer.clone().run_pause());
    tasks.spawn(node.leadership.clone().report_leaders(contact.clone()));
    tasks.spawn(node.leadership.clone().track_leader(has_leader, participation, contact));
    tasks.spawn(node.compactor.clone().remove_compacted_history(compacted));
    tasks.spawn(node.compactor.clone().run_log_purge(log, log_retention, settings.sizes.clone()));
    tasks.spawn(node.memory_guard.clone().run_memory_check());
    tasks.spawn(node.memory_guard.client_budget().clone().keep_descriptors_free());
    tasks.spawn(node.memory_guard.clone().run_space_check());
    tasks.spawn(node.pinger.clone().run_contact_check());
    tasks.spawn(node.pinger.clone().ping_retired_members());
    tasks.spawn(node.members.clone().promote_added_voters());
    tasks.spawn(node.divergence.clone().run_divergence_check());
    tasks.spawn(node.leadership.clone().yield_to_better_members());
    tasks.spawn(node.hub().clone().run_deferred_wake_ups());
    if let Some(mode) = settings.auto_compaction {
        tasks.spawn(node.clone().run_auto_compaction(mode));
    }
    tasks.spawn(node.clone().run_wall_clock_notes());
    tasks.spawn(
        node.clone()
            .publish_client_urls(settings.client_urls.clone(), settings.root_password_hash.clone()),
    );
}

/// The check for a member with data. Its `node` must not have received anything from other members yet.
fn earlier_copy_check(node: &Node) -> EarlierCopyCheck {
    let (me, raft) = (node.replica.identity.member_id, &node.replica.raft);
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let found = StoredProgress {
        term: metrics.vote.leader_id.term,
        entries: metrics.last_log_index.map_or(0, |last| last + 1),
    };
    let others = metrics.membership_config.nodes().filter(|(id, _)| **id != me.0);
    EarlierCopyCheck {
        me,
        found,
        others: others.map(|(id, node)| (*id, node.clone())).collect(),
        response_timeout: node.replica.limits.election_timeout.max(RESPONSE_TIMEOUT),
        links: node.replica.links.clone(),
        raft: raft.clone(),
        failover: node.leadership.failover.clone(),
    }
}

/// The check for a founder without data. `None` for other members.
async fn data_loss_check(
    settings: &Settings,
    me: MemberId,
    joins: bool,
    founding: &Arc<Founding>,
    links: &Arc<Links>,
    platform: &Platform,
    raft: &RaftHandle,
) -> Result<Option<DataLossCheck>, StartError> {
    let is_initialized = raft.is_initialized().await?;
    if !is_initialized && joins {
        // The peers have just confirmed that this joining member never participated, so it has no data to lose.
        return Ok(None);
    }
    // Use the stored membership, which may differ from the flags.
    let found = raft.server_metrics().borrow_watched().membership_config.clone();
    if let Some(node) = found.membership().get_node(&me.0) {
        let is_founding = found.log_id().is_none_or(|log_id| log_id.leader_id.term == 0);
        joining::check_flags(settings, me, node, is_founding);
    }
    if is_initialized && raft.server_metrics().borrow_watched().vote.leader_id.term > 0 {
        return Ok(None);
    }
    let found = found.nodes().map(|(id, node)| (*id, node.clone())).collect();
    Ok(Some(DataLossCheck {
        me,
        founders: if is_initialized { found } else { settings.initial_members.clone() },
        data_dir: settings.data_dir.clone(),
        is_founded: is_initialized,
        replacement: ReplacementCheck::new(settings, &platform.dial),
        founding: founding.clone(),
        max_wait: settings.founders_wait,
        response_timeout: settings.limits.election_timeout.max(RESPONSE_TIMEOUT),
        links: links.clone(),
        raft: raft.clone(),
        clock: platform.clock.clone(),
    }))
}

fn raft_config(settings: &Settings, identity: &Identity) -> Result<openraft::Config, StartError> {
    let (election_timeout_min, election_timeout_max) = settings.election_range_ms;
    let raft = openraft::Config {
        cluster_name: identity.cluster_id.to_string(),
        // Serves only as the heartbeat response timeout. `send_heartbeats` sets the actual interval.
        heartbeat_interval: election_timeout_min * 9 / 10,
        // With this, a leader without a quorum would only pause its heartbeats. See `leadership/resignation.rs`.
        quorum_loss_probe_interval: None,
        election_timeout_min,
        election_timeout_max,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(settings.snapshot_count),
        // openraft purges nothing by itself: `run_log_purge` decides.
        max_in_snapshot_log_to_keep: u64::MAX,
        max_payload_entries: settings.sizes.entries_per_message,
        install_snapshot_timeout: 600_000,
        broadcast_submitted_on_append: Some(true),
        enable_pre_vote: Some(true),
        enable_tick: false,
        // `track_leader` decides.
        enable_elect: false,
        enable_leader_restore: Some(false),
        allow_log_reversion: Some(false),
        backoff: Some("50ms 100ms 200ms ...500ms".to_owned()),
        ..openraft::Config::default()
    };
    raft.validate().map_err(|error| StartError::Raft(error.to_string()))
}
