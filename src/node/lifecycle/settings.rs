//! What a member needs to start: its settings, and its connections to the outside world.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::AutoCompaction;
use crate::auth::AuthSettings;
use crate::membership::ChangeRules;
use holdfast_base::clock::{Clock, Entropy};
use holdfast_base::types::MemberId;
use holdfast_base::vfs::Vfs;
use holdfast_raft::dial::Dial;
use holdfast_raft::replica::{Identity, Limits};
use holdfast_raft::types::PeerNode;
use holdfast_sled_store::Engines;
use holdfast_state_machine::PasswordHash;

/// Derives a founder's id from its peer URLs.
pub type FounderId = Box<dyn Fn(&[String]) -> MemberId + Send + Sync>;

/// A member's settings. They were checked for consistency.
pub struct Settings {
    /// Contains the cluster id that follows from the flags, see
    /// [`DataDir::cluster_id`](crate::DataDir::cluster_id).
    pub identity: Identity,
    pub data_dir: PathBuf,
    /// The founders, for a new cluster.
    pub initial_members: BTreeMap<u64, PeerNode>,
    /// Derives a founder's id from the peer URLs of its first start.
    pub founder_id: FounderId,
    /// This member was added to an existing cluster. `identity` is provisional until the other members, or
    /// the data directory, provide the real one.
    pub joins: bool,
    /// Whether it may join although `initial_members` are not the present ones.
    pub accepts_outdated_list: bool,
    /// How long a majority of founders without data waits for the missing ones before it begins the cluster. `None`: for ever.
    pub founders_wait: Option<Duration>,
    /// An inconsistency in the bootstrap flags. It is an error only on a first start, because a member with
    /// data ignores those flags.
    pub bootstrap_error: Option<String>,
    pub change_rules: ChangeRules,
    /// The URLs under which clients reach this member.
    pub client_urls: Vec<String>,
    pub heartbeat_interval: Duration,
    /// The shortest and the longest time without a leader before this member starts an election, in
    /// milliseconds.
    pub election_range_ms: (u64, u64),
    /// The number of entries between two snapshots, and so between two purges of the log.
    pub snapshot_count: u64,
    /// `None`: history is not compacted by its age or length.
    pub auto_compaction: Option<AutoCompaction>,
    /// Whether to compact before history fills the store. `None`: as the cluster does by default.
    pub compact_when_full: Option<bool>,
    /// If an entry takes longer to apply, a warning is logged.
    pub slow_apply: Duration,
    pub limits: Limits,
    pub auth: AuthSettings,
    pub sizes: Sizes,
    /// Prevents the cluster version from rising, so that an earlier release can be started again.
    pub holds_version: bool,
    pub avoids_leading: bool,
    /// A new cluster begins with authentication on, and this for the user root.
    pub root_password_hash: Option<PasswordHash>,
    /// The beginnings of names whose locks are counted separately.
    pub lock_prefixes: Vec<String>,
}

/// Sizes that are smaller in simulations, so that their limits are reached.
#[derive(Debug, Clone)]
pub struct Sizes {
    /// Entries kept after a snapshot. Members that were down for a moment can catch up from the log.
    pub entries_kept: u64,
    /// The minimum number of entries per purge, because each purge adds a record to the log.
    pub purge_batch: u64,
    /// Preallocated length of a log segment.
    pub log_segment_bytes: u64,
    /// Log segments kept before the newest one, even if they have few entries.
    pub log_segments_kept: u64,
    /// The maximum log size to retain for lagging members. The log can overshoot it for the few seconds that it
    /// takes to drop an unresponsive member's connection and purge. The default leaves room for that below 1 GiB.
    pub max_retained_log_bytes: u64,
    /// The time between two purges of the log.
    pub purge_interval: Duration,
    /// The largest batch that the log writes.
    pub log_batch_bytes: usize,
    /// The maximum number of entries in one message to a member that is behind.
    pub entries_per_message: u64,
    /// In a simulation, which has no clock, the state writer flushes after this many bytes.
    pub simulated_flush_bytes: usize,
}

impl Default for Sizes {
    fn default() -> Sizes {
        Sizes {
            entries_kept: 5_000,
            purge_batch: 1_024,
            log_segment_bytes: 16 << 20,
            log_segments_kept: 2,
            max_retained_log_bytes: 768 << 20,
            purge_interval: Duration::from_secs(1),
            log_batch_bytes: 4 << 20,
            entries_per_message: 300,
            simulated_flush_bytes: 16 << 10,
        }
    }
}

/// A member's connections to the outside world. Simulations replace them.
pub struct Platform {
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
    pub vfs: Arc<dyn Vfs>,
    /// The storage engine for the state, on that file system.
    pub engines: Arc<dyn Engines>,
    /// Connects to the other members.
    pub dial: Arc<dyn Dial>,
}
