//! The configuration of a member: converts flags and environment variables into a checked [`Config`].
//!
//! The flags, their defaults and their rules are those of etcd. An error is one line that says what to do. The
//! checks use neither network nor disk, except for the folder of `--config-file`. Errors that need I/O to detect,
//! such as a port in use or the data directory of another cluster, are reported when the port or the directory is
//! opened. [`own_urls`] resolves host names afterwards, if the text of the flags leaves a doubt.
//!
//! [`flags`] declares each flag, [`sources`] finds its text, [`value`] parses that, and [`check`] combines the values. [`ignored`]
//! reports the settings that have no effect.

mod args;
mod auth_token;
mod check;
mod cluster;
mod command_line;
mod discovery;
mod duration;
mod error;
mod etcd_flags;
mod file;
mod flag;
pub(crate) mod flags;
mod ignored;
mod log;
mod own_urls;
mod sources;
#[cfg(test)]
mod tests;
mod tls;
mod urls;
mod value;
mod yaml;

use std::path::PathBuf;
use std::time::Duration;

pub use args::{ENVIRONMENT_HELP, MemberArgs, ServerArgs, one_line};
pub use cluster::{cluster_id, listed_members, member_id};
pub use command_line::{CommandLine, InvokedAs, command_line};
pub use discovery::{Discovery, Registry, SrvRecords};
pub use duration::parse as go_duration;
pub use error::ConfigError;
pub(crate) use ignored::ETCD_FOLDERS;
pub use own_urls::RESOLUTION_WAIT;
pub(crate) use own_urls::find_own_urls;
pub use tls::Tls;
pub use urls::{Address, ListenUrl, UrlError};

use crate::api::http::cors::Origins;
use crate::api::http::origin::Sites;
use crate::api::metrics::jobs::WatchedJobs;
use crate::telemetry::LogSettings;
use holdfast_backup::new_cluster::Pause;
use holdfast_base::types::{ClusterId, MemberId};
use holdfast_lock::etcd::rules::UnlockRule;
use holdfast_node::{AuthSettings, AutoCompaction, ChangeRules, JwtOptions};
use holdfast_state_machine::PasswordHash;

/// The configuration of one member. All values are valid and consistent with each other.
///
/// URLs are normalised: lower case, and nothing after the port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    pub name: String,
    /// By default `NAME.holdfast` in the working directory. May not exist yet.
    pub data_dir: PathBuf,
    /// The directory of the log, if it is not in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Whether confirmed writes are synced to the disk.
    pub fsync_enabled: bool,
    /// Whether to create a new cluster from this member and its data.
    pub force_new_cluster: bool,
    /// For a restore and for `force_new_cluster`.
    pub restore_pause: Pause,
    /// Addresses for clients. They serve only gRPC if `listen_client_http` is not empty.
    pub listen_client: Vec<ListenUrl>,
    pub listen_client_http: Vec<ListenUrl>,
    pub advertise_client_urls: Vec<String>,
    pub listen_peer: Vec<ListenUrl>,
    pub initial_advertise_peer_urls: Vec<String>,
    /// The names and peer URLs of the members, sorted by name. Includes this member.
    pub initial_cluster: Vec<(String, Vec<String>)>,
    /// An external list of the members. `initial_cluster` then contains only this member.
    pub discovery: Option<Discovery>,
    pub initial_cluster_state: InitialClusterState,
    pub initial_cluster_token: String,
    /// Set if `--initial-cluster` does not list this member with its advertised peer URLs. `initial_cluster` then
    /// contains only this member. The error is deferred until bootstrap, because a member with data does not need
    /// the list.
    pub bootstrap_error: Option<ConfigError>,
    /// `--initial-cluster`, if only the hosts in this member's URLs are in doubt. They may be names of one address.
    pub unmatched_cluster: Option<Vec<(String, Vec<String>)>>,
    pub change_rules: ChangeRules,
    /// At most a fifth of the election timeout.
    pub heartbeat_interval: Duration,
    pub election_timeout: Duration,
    pub snapshot_count: u64,
    pub log: LogSettings,
    pub max_request_bytes: usize,
    pub max_txn_ops: usize,
    /// The size limit of the store. `None`: no limit.
    pub quota_bytes: Option<u64>,
    pub worker_threads: usize,
    /// Addresses for metrics and probes, in addition to the client port.
    pub listen_metrics: Vec<ListenUrl>,
    pub auto_compaction: Option<AutoCompaction>,
    /// The interval of progress notifications for idle watches.
    pub progress_interval: Duration,
    /// Per connection.
    pub max_concurrent_streams: u32,
    /// Idle time after which the server pings a client. `None`: never.
    pub keepalive_interval: Option<Duration>,
    pub keepalive_timeout: Duration,
    /// Whether the durations of all calls are measured too.
    pub extensive_metrics: bool,
    /// A warning is logged if an entry takes longer to apply.
    pub slow_apply: Duration,
    pub unlock_rule: UnlockRule,
    /// Whether to compact before history fills the store. `None`: as the cluster does by default.
    pub compact_when_full: Option<bool>,
    /// Whether to keep the cluster version from rising.
    pub holds_version: bool,
    pub avoids_leading: bool,
    /// A new cluster begins with authentication on, and this for the user root.
    pub root_password_hash: Option<PasswordHash>,
    /// The beginnings of lock names that are labels of metrics.
    pub lock_prefixes: Vec<String>,
    /// The jobs that have metrics.
    pub watched_jobs: WatchedJobs,
    /// Set for a folder from `holdfast init`: the file that records that its cluster has begun. While that exists,
    /// `initial_cluster_state` is `Existing`.
    pub founded_mark: Option<PathBuf>,
    /// How long founders without data wait for missing founders before a majority bootstraps the cluster. `None`: for ever.
    pub founders_wait: Option<Duration>,
    /// The TTL of sessions whose application has chosen none.
    pub default_session_ttl_seconds: i64,
    /// The authentication settings. Their `jwt` field is not filled in yet.
    pub auth: AuthSettings,
    /// The signature method of tokens and the paths of its keys, which were not read yet.
    pub jwt: Option<JwtOptions>,
    pub tls: Tls,
    /// Whether to serve the API as JSON, too.
    pub json: bool,
    /// Whether to serve the page at `/ui/`, if JSON is served.
    pub ui: bool,
    pub cors: Origins,
    /// The host names that unencrypted HTTP requests may contain. `None`: any.
    pub allowed_hosts: Option<Vec<String>>,
    /// Set if an ignored setting asks for a protection of the client port. It is deferred, because the member may start
    /// if logins are on in its data.
    pub error_without_logins: Option<ConfigError>,
    /// Warnings for the operator, which are logged as soon as the log is open.
    pub warnings: Vec<String>,
}

/// Whether this start bootstraps a new cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitialClusterState {
    New,
    Existing,
}

/// The unit of the auto-compaction retention.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Retention {
    Time,
    Revisions,
}

impl Config {
    /// The id of this member if `initial_cluster` bootstraps the cluster.
    pub fn member_id(&self) -> MemberId {
        member_id(&self.initial_advertise_peer_urls, &self.initial_cluster_token)
    }

    /// The ids of the initial members, in the order of `initial_cluster`.
    pub fn initial_member_ids(&self) -> Vec<MemberId> {
        self.initial_cluster
            .iter()
            .map(|(_, peer_urls)| member_id(peer_urls, &self.initial_cluster_token))
            .collect()
    }

    /// The id of the cluster if `initial_cluster` bootstraps it.
    pub fn cluster_id(&self) -> ClusterId {
        cluster_id(&self.initial_member_ids())
    }

    /// The smallest TTL of a lease: one and a half election timeouts, rounded up to whole seconds, so that a
    /// lease can survive an election.
    pub fn min_lease_ttl_seconds(&self) -> i64 {
        let seconds = (3 * self.election_timeout_ms()).div_ceil(2_000);
        i64::try_from(seconds).expect("the election timeout is bounded")
    }

    /// The range of the random time without a heartbeat after which this member starts an election, in
    /// milliseconds: 0.3 to 0.6 of the election timeout, rounded up.
    ///
    /// It is shorter than the timeout itself because openraft first waits for the leader lease to expire, and only
    /// then for the random time. The lease is as long as the upper bound, so the total is 0.9 to 1.2 election
    /// timeouts. The range is wide to avoid split votes: with 0.5 to 0.6, one failover in twenty needed a second
    /// round of 600 ms.
    ///
    /// The lower bound is less than the upper one, and greater than the heartbeat interval.
    pub fn raft_election_range_ms(&self) -> (u64, u64) {
        let timeout_ms = self.election_timeout_ms();
        if self.avoids_leading {
            // Its election begins well after those of the others, but its lease ends before them.
            return (timeout_ms * 3 / 4, (timeout_ms * 17).div_ceil(20));
        }
        ((timeout_ms * 3).div_ceil(10), (timeout_ms * 3).div_ceil(5))
    }

    pub fn api_options(&self) -> crate::api::Options {
        crate::api::Options {
            progress_interval: self.progress_interval,
            extensive_metrics: self.extensive_metrics,
            unlock_rule: self.unlock_rule,
            tls_between_members: self.tls.outgoing.is_some(),
            json: self.json,
            ui: self.ui,
            sites: self.sites(),
            allowed_hosts: self.allowed_hosts.clone(),
        }
    }

    pub(crate) fn sites(&self) -> Sites {
        let hosts = self.allowed_hosts.as_deref().unwrap_or_default();
        Sites::new(&self.cors, &self.advertise_client_urls, hosts)
    }

    fn election_timeout_ms(&self) -> u64 {
        u64::try_from(self.election_timeout.as_millis()).expect("the election timeout is bounded")
    }
}
