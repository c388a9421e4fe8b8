//! The configuration of a member: converts flags and environment variables into a checked [`Config`].
//!
//! The flags, their defaults and their rules are those of etcd. An error is one line that says what to do. The
//! checks use neither network nor disk, except for the file in `--config-file`. Errors that need I/O to detect,
//! such as a port in use or the data directory of another cluster, are reported when the port or the directory is
//! opened. [`own_urls`] resolves host names afterwards, if the text of the flags leaves a doubt.

mod args;
mod auth_token;
mod cluster;
mod command_line;
mod discovery;
mod duration;
mod error;
mod etcd_flags;
mod file;
mod log;
mod own_urls;
mod sources;
#[cfg(test)]
mod tests;
mod tls;
mod urls;
mod value;
mod yaml;

use std::ffi::OsString;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

pub use args::{ENVIRONMENT_HELP, MemberArgs, ServerArgs, one_line};
pub use cluster::{cluster_id, listed_members, member_id};
pub use command_line::{CommandLine, InvokedAs, command_line};
pub use discovery::{Discovery, Registry, SrvRecords};
pub use duration::parse as go_duration;
pub use error::ConfigError;
pub use own_urls::RESOLUTION_WAIT;
pub(crate) use own_urls::find_own_urls;
pub(crate) use sources::ETCD_FOLDERS;
pub use tls::Tls;
pub use urls::{Address, ListenUrl, UrlError};

use crate::api::http::cors::Origins;
use crate::api::metrics::jobs::WatchedJobs;
use crate::telemetry::LogSettings;
use args::flag;
use holdfast_base::types::text::escaped;
use holdfast_base::types::{ClusterId, MemberId};
use holdfast_lock::rules::Rules;
use holdfast_lock::services::locks::MAX_TTL_SECONDS;
use holdfast_node::{
    AuthSettings, AutoCompaction, ChangeRules, DEFAULT_SESSION_TTL_SECONDS, JwtOptions,
};
use holdfast_state_machine::PasswordHash;
use value::{bounded_usize, choice, duration, number, switch, whole_number};

const DEFAULT_CLIENT_URL: &str = "http://localhost:2379";
pub(crate) const DEFAULT_PEER_URL: &str = "http://localhost:2380";
const DEFAULT_SNAPSHOT_COUNT: u64 = 10_000;

/// Concurrent calls on one connection. Each waiting Lock, watch or keep-alive stream counts as one.
const DEFAULT_MAX_CONCURRENT_STREAMS: u64 = 100_000;

/// A record must be much smaller than a segment of the log.
const LARGEST_MAX_REQUEST_BYTES: u64 = 32 << 20;
const RECOMMENDED_MAX_REQUEST_BYTES: u64 = 10 << 20;

/// A hundred years.
const MAX_TOKEN_TTL_SECONDS: u64 = 100 * 366 * 86_400;

const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
const RECOMMENDED_QUOTA_BYTES: u64 = 8 << 30;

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
    pub metrics: MetricsKind,
    /// A warning is logged if an entry takes longer to apply.
    pub slow_apply: Duration,
    pub lock_rules: Rules,
    /// Whether to compact before history fills the store. `None`: as the cluster does by default.
    pub compact_when_full: Option<bool>,
    /// Whether to keep the cluster version from rising.
    pub holds_version: bool,
    pub avoids_leading: bool,
    /// A new cluster begins with authentication on, and this for the user root.
    pub root_password_hash: Option<PasswordHash>,
    /// The beginnings of lock names that are labels of metrics.
    pub lock_prefixes: Vec<String>,
    /// The jobs that have metrics. Public, because a private field would forbid `Config { ..other }`.
    pub watched_jobs: WatchedJobs,
    /// How long founders without data wait for missing founders before a majority bootstraps the cluster.
    pub founders_wait: Duration,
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
    /// Warnings for the operator, which are logged as soon as the log is open.
    pub warnings: Vec<String>,
}

/// Whether this start bootstraps a new cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum InitialClusterState {
    #[default]
    New,
    Existing,
}

impl FromStr for InitialClusterState {
    type Err = ();

    fn from_str(text: &str) -> Result<InitialClusterState, ()> {
        match text {
            "new" => Ok(InitialClusterState::New),
            "existing" => Ok(InitialClusterState::Existing),
            _ => Err(()),
        }
    }
}

/// Which metrics are collected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum MetricsKind {
    #[default]
    Basic,
    /// Also the durations of all calls.
    Extensive,
}

impl FromStr for MetricsKind {
    type Err = ();

    fn from_str(text: &str) -> Result<MetricsKind, ()> {
        match text {
            "basic" => Ok(MetricsKind::Basic),
            "extensive" => Ok(MetricsKind::Extensive),
            _ => Err(()),
        }
    }
}

/// The unit of the auto-compaction retention.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum CompactionMode {
    #[default]
    Periodic,
    Revision,
}

impl FromStr for CompactionMode {
    type Err = ();

    fn from_str(text: &str) -> Result<CompactionMode, ()> {
        match text {
            "periodic" => Ok(CompactionMode::Periodic),
            "revision" => Ok(CompactionMode::Revision),
            _ => Err(()),
        }
    }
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

    fn election_timeout_ms(&self) -> u64 {
        u64::try_from(self.election_timeout.as_millis()).expect("the election timeout is bounded")
    }
}

impl ServerArgs {
    /// Checks these flags. Environment variables replace flags that were not given.
    ///
    /// # Errors
    ///
    /// The first invalid flag or variable.
    pub fn check(self) -> Result<Config, ConfigError> {
        let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        self.check_with(std::env::vars_os(), cores)
    }

    /// As [`ServerArgs::check`], but continues without each setting that has a wrong value. It stops at a contradiction.
    pub fn check_all(mut self) -> (Option<Config>, Vec<ConfigError>) {
        let mut errors = Vec::new();
        let (config_file, warnings) = match self.gather(std::env::vars_os()) {
            Ok(gathered) => gathered,
            Err(error) => return (None, vec![error]),
        };
        loop {
            match self.clone().check_gathered(config_file.clone(), warnings.clone(), 1) {
                Ok(config) => return (Some(config), errors),
                Err(error) => errors.push(error),
            }
            let wrong = match errors[errors.len() - 1] {
                ConfigError::NotANumber { flag, .. }
                | ConfigError::NotADuration { flag, .. }
                | ConfigError::OutOfRange { flag, .. }
                | ConfigError::NotAChoice { flag, .. } => flag,
                ConfigError::ElectionTooShort { .. } => flag::ELECTION_TIMEOUT,
                ConfigError::NotAHash => flag::ROOT_PASSWORD_HASH,
                _ => return (None, errors),
            };
            if !self
                .settings()
                .into_iter()
                .any(|(flag, value)| flag == wrong && value.take().is_some())
            {
                return (None, errors);
            }
        }
    }

    /// [`ServerArgs::check`] with another environment, on a machine with `cores` cores.
    pub fn check_with(
        mut self,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
        cores: usize,
    ) -> Result<Config, ConfigError> {
        let (config_file, warnings) = self.gather(environment)?;
        self.check_gathered(config_file, warnings, cores)
    }

    fn check_gathered(
        self,
        config_file: Option<String>,
        mut warnings: Vec<String>,
        cores: usize,
    ) -> Result<Config, ConfigError> {
        warnings.extend(self.etcd_flags.check()?);

        let name = self.name.unwrap_or_else(|| "default".to_owned());
        check_name(&name)?;
        let data_dir = match self.data_dir {
            Some(path) if !path.is_empty() => PathBuf::from(path),
            _ if name.contains('/') => return Err(ConfigError::NameIsPath(name)),
            _ => PathBuf::from(format!("{name}.holdfast")),
        };

        if self.listen_client_urls.is_some() && self.advertise_client_urls.is_none() {
            if config_file.is_none() {
                return Err(ConfigError::AdvertiseClientUrlsMissing);
            }
            // As in etcd, which requires the flag on the command line only.
            warnings.push(format!(
                "advertise-client-urls is not set: clients are told to connect to {DEFAULT_CLIENT_URL}"
            ));
        }
        let listen_client =
            listen(flag::LISTEN_CLIENT_URLS, self.listen_client_urls, DEFAULT_CLIENT_URL)?;
        let listen_peer = listen(flag::LISTEN_PEER_URLS, self.listen_peer_urls, DEFAULT_PEER_URL)?;
        let optional = |flag, urls: Option<String>, example| match urls {
            Some(urls) if !urls.is_empty() => urls::listen_urls(flag, &urls, example),
            _ => Ok(Vec::new()),
        };
        let listen_metrics =
            optional(flag::LISTEN_METRICS_URLS, self.listen_metrics_urls, "http://0.0.0.0:2381")?;
        let listen_client_http = optional(
            flag::LISTEN_CLIENT_HTTP_URLS,
            self.listen_client_http_urls,
            "http://0.0.0.0:2382",
        )?;
        check_listeners(&[
            (flag::LISTEN_CLIENT_URLS, &listen_client),
            (flag::LISTEN_CLIENT_HTTP_URLS, &listen_client_http),
            (flag::LISTEN_PEER_URLS, &listen_peer),
            (flag::LISTEN_METRICS_URLS, &listen_metrics),
        ])?;
        let advertise_client_urls = urls::client_urls(
            flag::ADVERTISE_CLIENT_URLS,
            self.advertise_client_urls.as_deref().unwrap_or(DEFAULT_CLIENT_URL),
            DEFAULT_CLIENT_URL,
        )?;
        let initial_advertise_peer_urls = urls::advertised_urls(
            flag::INITIAL_ADVERTISE_PEER_URLS,
            self.initial_advertise_peer_urls.as_deref().unwrap_or(DEFAULT_PEER_URL),
            DEFAULT_PEER_URL,
        )?;
        for (flag, urls) in [
            (flag::ADVERTISE_CLIENT_URLS, &advertise_client_urls),
            (flag::INITIAL_ADVERTISE_PEER_URLS, &initial_advertise_peer_urls),
        ] {
            for url in urls.iter().filter(|url| urls::is_unspecified(url)) {
                warnings.push(format!("--{flag}: {url} cannot be reached from other machines"));
            }
        }

        let initial_cluster_state =
            choice(flag::INITIAL_CLUSTER_STATE, self.initial_cluster_state, "new, existing")?;
        let strict = switch(flag::STRICT_RECONFIG_CHECK, self.strict_reconfig_check, true)?;
        // As in etcd, one learner unless configured otherwise.
        let max_learners = number(flag::MAX_LEARNERS, self.max_learners, 1, 0..=1_000)?;
        let has_initial_cluster =
            self.initial_cluster.as_ref().is_some_and(|list| !list.is_empty());
        let discovery = self.discovery.check(has_initial_cluster)?;
        let single_member = || vec![(name.clone(), initial_advertise_peer_urls.clone())];
        let mut initial_cluster = match self.initial_cluster.filter(|_| discovery.is_none()) {
            Some(text) => cluster::initial_cluster(&text, initial_cluster_state)?,
            None => single_member(),
        };
        let bootstrap_error =
            check_membership(&name, &initial_advertise_peer_urls, &initial_cluster).err();
        let mut unmatched_cluster = None;
        if bootstrap_error.is_some() {
            let listed = std::mem::replace(&mut initial_cluster, single_member());
            unmatched_cluster =
                own_urls::may_match(&name, &initial_advertise_peer_urls, &listed).then_some(listed);
        }
        let founders = unmatched_cluster.as_ref().unwrap_or(&initial_cluster);
        warnings.extend(cluster_size_warning(founders.len()));
        let wal_dir = self.wal_dir.filter(|path| !path.is_empty()).map(PathBuf::from);
        let force_new_cluster = switch(flag::FORCE_NEW_CLUSTER, self.force_new_cluster, false)?;
        let fsync_enabled = !switch(flag::NO_FSYNC, self.unsafe_no_fsync, false)?;
        if !fsync_enabled {
            warnings.push(format!(
                "--{}: writes are acknowledged before they are synced to disk; a crash of the machine can \
                 lose acknowledged writes",
                flag::NO_FSYNC
            ));
        }

        let members = founders.iter().flat_map(|(_, urls)| urls).collect();
        let advertised = advertise_client_urls.iter().chain(&initial_advertise_peer_urls);
        let tls = self.tls.check(
            &tls::TlsContext {
                clients: &[listen_client.as_slice(), &listen_client_http].concat(),
                metrics: &listen_metrics,
                peers: &listen_peer,
                members,
                advertised: advertised.collect(),
                data_dir: &data_dir,
            },
            &mut warnings,
        )?;
        let (jwt, unknown) = auth_token::parse(self.auth_token.as_deref().unwrap_or_default())?;
        warnings.extend(unknown.iter().map(|option| auth_token::warning(option)));
        let log = self.log.check(&mut warnings)?;
        let allowed_hosts = self
            .host_whitelist
            .map(|text| urls::split(&text).map(str::to_ascii_lowercase).collect::<Vec<_>>());

        let heartbeat_ms =
            number(flag::HEARTBEAT_INTERVAL, self.heartbeat_interval, 100, 1..=10_000)?;
        let election_ms = number(flag::ELECTION_TIMEOUT, self.election_timeout, 1_000, 1..=50_000)?;
        if election_ms < 5 * heartbeat_ms {
            return Err(ConfigError::ElectionTooShort { election_ms, heartbeat_ms });
        }

        let snapshot_count = match number(
            flag::SNAPSHOT_COUNT,
            self.snapshot_count,
            DEFAULT_SNAPSHOT_COUNT,
            0..=u64::MAX,
        )? {
            // As in etcd, zero means the default.
            0 => DEFAULT_SNAPSHOT_COUNT,
            count => count,
        };
        let max_request_bytes = number(
            flag::MAX_REQUEST_BYTES,
            self.max_request_bytes,
            1_572_864,
            1..=LARGEST_MAX_REQUEST_BYTES,
        )?;
        if max_request_bytes > RECOMMENDED_MAX_REQUEST_BYTES {
            warnings.push(format!(
                "--max-request-bytes={max_request_bytes} is more than the recommended \
                 {RECOMMENDED_MAX_REQUEST_BYTES}"
            ));
        }
        let max_txn_ops = number(flag::MAX_TXN_OPS, self.max_txn_ops, 128, 1..=1_000_000)?;
        let quota_bytes = quota(self.quota_backend_bytes)?;
        if let Some(bytes) = quota_bytes.filter(|bytes| *bytes > RECOMMENDED_QUOTA_BYTES) {
            warnings.push(format!(
                "--quota-backend-bytes={bytes} is more than the recommended \
                 {RECOMMENDED_QUOTA_BYTES}: all of it is kept in memory"
            ));
        }
        let auto_compaction =
            auto_compaction(self.auto_compaction_mode, self.auto_compaction_retention)?;
        let max_concurrent_streams = number(
            flag::MAX_CONCURRENT_STREAMS,
            self.max_concurrent_streams,
            DEFAULT_MAX_CONCURRENT_STREAMS,
            1..=u64::from(u32::MAX),
        )?;
        let keepalive_interval =
            duration(flag::KEEPALIVE_INTERVAL, self.grpc_keepalive_interval, "2h")?;
        let keepalive_timeout =
            duration(flag::KEEPALIVE_TIMEOUT, self.grpc_keepalive_timeout, "20s")?;
        let worker_threads = number(
            flag::WORKER_THREADS,
            self.holdfast_worker_threads,
            default_worker_threads(cores),
            1..=1_024,
        )?;

        Ok(Config {
            name,
            data_dir,
            wal_dir,
            fsync_enabled,
            force_new_cluster,
            listen_client,
            listen_client_http,
            advertise_client_urls,
            listen_peer,
            initial_advertise_peer_urls,
            initial_cluster,
            discovery,
            initial_cluster_state,
            initial_cluster_token: self
                .initial_cluster_token
                .unwrap_or_else(|| "etcd-cluster".to_owned()),
            bootstrap_error,
            unmatched_cluster,
            change_rules: ChangeRules { strict, max_learners: bounded_usize(max_learners) },
            heartbeat_interval: Duration::from_millis(heartbeat_ms),
            election_timeout: Duration::from_millis(election_ms),
            snapshot_count,
            log,
            max_request_bytes: bounded_usize(max_request_bytes),
            max_txn_ops: bounded_usize(max_txn_ops),
            quota_bytes,
            worker_threads: bounded_usize(worker_threads),
            listen_metrics,
            auto_compaction,
            progress_interval: duration(
                flag::PROGRESS_INTERVAL,
                self.watch_progress_notify_interval,
                "10m",
            )?,
            max_concurrent_streams: u32::try_from(max_concurrent_streams)
                .expect("the flag's range fits into 32 bits"),
            // As in etcd, zero in either flag disables both.
            keepalive_interval: Some(keepalive_interval)
                .filter(|interval| !interval.is_zero() && !keepalive_timeout.is_zero()),
            keepalive_timeout,
            metrics: choice(flag::METRICS, self.metrics, "basic, extensive")?,
            slow_apply: duration(
                flag::WARNING_APPLY_DURATION,
                self.warning_apply_duration,
                "100ms",
            )?,
            tls,
            auth: auth(self.auth_token_ttl, self.bcrypt_cost)?,
            jwt,
            lock_rules: Rules {
                lease0: choice(flag::LEASE0, self.holdfast_lease0, "etcd, connection")?,
                unlock: choice(flag::UNLOCK, self.holdfast_unlock, "strict, etcd")?,
            },
            lock_prefixes: lock_prefixes(self.holdfast_metrics_lock_prefixes)?,
            watched_jobs: watched_jobs(self.holdfast_metrics_jobs)?,
            compact_when_full: self
                .holdfast_compact_when_full
                .map(|given| switch(flag::COMPACT_WHEN_FULL, Some(given), false))
                .transpose()?,
            holds_version: switch(flag::HOLD_VERSION, self.holdfast_hold_version, false)?,
            avoids_leading: switch(flag::AVOID_LEADING, self.holdfast_avoid_leading, false)?,
            root_password_hash: match self.holdfast_root_password_hash.as_deref().map(str::trim) {
                Some(hash) if hash.parse::<bcrypt::HashParts>().is_err() => {
                    return Err(ConfigError::NotAHash);
                }
                hash => hash.map(|hash| PasswordHash(hash.to_owned())),
            },
            founders_wait: duration(
                flag::WAIT_FOR_FOUNDERS,
                self.holdfast_wait_for_founders,
                "5m",
            )?,
            default_session_ttl_seconds: default_session_ttl(self.holdfast_default_session_ttl)?,
            json: switch(flag::JSON_GATEWAY, self.enable_grpc_gateway, true)?,
            ui: switch(flag::UI, self.holdfast_ui, true)?,
            // As in etcd, an empty list and * allow all hosts.
            allowed_hosts: allowed_hosts
                .filter(|hosts| !hosts.is_empty() && !hosts.iter().any(|host| host == "*")),
            cors: self.cors.map_or(Ok(Origins::All), |text| urls::origins(&text))?,
            warnings,
        })
    }
}

/// In seconds. Libraries check an application's grace against the TTL that they ask for, so this cannot be shorter.
fn default_session_ttl(given: Option<String>) -> Result<i64, ConfigError> {
    let Some(value) = given else { return Ok(DEFAULT_SESSION_TTL_SECONDS) };
    let flag = flag::DEFAULT_SESSION_TTL;
    let ttl = duration(flag, Some(value.clone()), "30s")?;
    let seconds = ttl.as_secs().cast_signed();
    let is_in_range = (DEFAULT_SESSION_TTL_SECONDS..=MAX_TTL_SECONDS).contains(&seconds);
    if !is_in_range || ttl.subsec_nanos() != 0 {
        let choices = "the whole seconds from 10s to 9000000000s";
        return Err(ConfigError::NotAChoice { flag, value, choices });
    }
    Ok(seconds)
}

fn lock_prefixes(given: Option<String>) -> Result<Vec<String>, ConfigError> {
    /// Each prefix adds about 40 series to the metrics.
    const MAX_PREFIXES: usize = 32;
    let prefixes: Vec<String> =
        urls::split(given.as_deref().unwrap_or_default()).map(str::to_owned).collect();
    match prefixes.len() {
        ..=MAX_PREFIXES => Ok(prefixes),
        count => Err(ConfigError::TooMany { flag: flag::LOCK_PREFIXES, count, max: MAX_PREFIXES }),
    }
}

fn watched_jobs(given: Option<String>) -> Result<WatchedJobs, ConfigError> {
    /// Each job adds three series to the metrics.
    const MAX_JOBS: usize = 256;
    let (flag, mut jobs) = (flag::JOBS, WatchedJobs::new());
    for entry in urls::split(given.as_deref().unwrap_or_default()) {
        let (name, age) = entry.rsplit_once('=').unwrap_or((entry, ""));
        if holdfast_common::once::check_name(name).is_err() {
            let choices = "the whole names of jobs, which `holdfast runs` lists";
            return Err(ConfigError::NotAChoice { flag, value: name.to_owned(), choices });
        }
        let Some(age) = duration::parse(age) else {
            let example = "billing/nightly=26h";
            return Err(ConfigError::NotADuration { flag, value: entry.to_owned(), example });
        };
        jobs.insert(name.to_owned(), age);
    }
    match jobs.len() {
        ..=MAX_JOBS => Ok(jobs),
        count => Err(ConfigError::TooMany { flag, count, max: MAX_JOBS }),
    }
}

fn listen(
    flag: &'static str,
    given: Option<String>,
    default: &'static str,
) -> Result<Vec<ListenUrl>, ConfigError> {
    urls::listen_urls(flag, given.as_deref().unwrap_or(default), default)
}

/// The name is used in `--initial-cluster`, which is split at commas and equals signs, and trimmed.
fn check_name(name: &str) -> Result<(), ConfigError> {
    let is_bad = |character: char| matches!(character, ',' | '=') || character.is_control();
    if name.trim().is_empty() || name.trim() != name || name.contains(is_bad) {
        return Err(ConfigError::Name(name.to_owned()));
    }
    Ok(())
}

fn check_listeners(listeners: &[(&'static str, &[ListenUrl])]) -> Result<(), ConfigError> {
    for (at, (other, theirs)) in listeners.iter().enumerate() {
        for (one, ours) in &listeners[..at] {
            if let Some(shared) =
                theirs.iter().find(|url| ours.iter().any(|our| our.address.overlaps(&url.address)))
            {
                let address = shared.address.to_string();
                return Err(ConfigError::SharedListener { one, other, address });
            }
        }
    }
    Ok(())
}

/// The mode decides whether a number without a unit means hours or revisions.
fn auto_compaction(
    mode: Option<String>,
    retention: Option<String>,
) -> Result<Option<AutoCompaction>, ConfigError> {
    let flag = flag::AUTO_COMPACTION_RETENTION;
    let mode = choice(flag::AUTO_COMPACTION_MODE, mode, "periodic, revision")?;
    let Some(text) = retention.filter(|text| !text.is_empty()) else { return Ok(None) };
    Ok(match mode {
        CompactionMode::Revision => {
            let keep = number(flag, Some(text), 1_000, 0..=i64::MAX.unsigned_abs())?;
            let keep = i64::try_from(keep).expect("the flag's range ends at i64::MAX");
            (keep > 0).then_some(AutoCompaction::Revision(keep))
        }
        CompactionMode::Periodic => {
            let with_unit = match whole_number(&text) {
                Some(hours) => format!("{hours}h"),
                None => text,
            };
            let keep = duration(flag, Some(with_unit), "1h")?;
            (!keep.is_zero()).then_some(AutoCompaction::Periodic(keep))
        }
    })
}

/// The list must contain this member with exactly the URLs that it advertises, because every member derives
/// this member's id from them.
fn check_membership(
    name: &str,
    advertised: &[String],
    initial_cluster: &[(String, Vec<String>)],
) -> Result<(), ConfigError> {
    let Some((_, in_cluster)) = initial_cluster.iter().find(|(listed, _)| listed == name) else {
        let listed: Vec<&str> = initial_cluster.iter().map(|(name, _)| name.as_str()).collect();
        return Err(ConfigError::NotListed {
            name: name.to_owned(),
            listed: escaped(listed.join(",").as_bytes()),
        });
    };
    if in_cluster.len() != advertised.len()
        || in_cluster.iter().any(|url| !advertised.contains(url))
    {
        return Err(ConfigError::PeerUrlsDiffer {
            name: name.to_owned(),
            in_cluster: in_cluster.join(","),
            advertised: advertised.join(","),
        });
    }
    Ok(())
}

fn cluster_size_warning(members: usize) -> Option<String> {
    if members.is_multiple_of(2) {
        Some(format!(
            "a cluster of {members} survives no more failures than one of {}; use an odd number",
            members - 1
        ))
    } else if members > 7 {
        Some(format!("a cluster of {members} commits writes slowly; use 3, 5 or 7 members"))
    } else {
        None
    }
}

/// As in etcd, a TTL of zero means the default.
fn auth(token_ttl: Option<String>, cost: Option<String>) -> Result<AuthSettings, ConfigError> {
    let AuthSettings { token_ttl: default, bcrypt_cost, jwt } = AuthSettings::default();
    let default = default.as_secs();
    let seconds = match number(flag::AUTH_TOKEN_TTL, token_ttl, default, 0..=MAX_TOKEN_TTL_SECONDS)?
    {
        0 => default,
        seconds => seconds,
    };
    let cost = number(flag::BCRYPT_COST, cost, u64::from(bcrypt_cost), 4..=31)?;
    Ok(AuthSettings {
        token_ttl: Duration::from_secs(seconds),
        bcrypt_cost: u32::try_from(cost).expect("the flag's range fits into 32 bits"),
        jwt,
    })
}

/// As in etcd, zero means the default and a negative number means no quota.
fn quota(given: Option<String>) -> Result<Option<u64>, ConfigError> {
    let Some(text) = given else { return Ok(Some(DEFAULT_QUOTA_BYTES)) };
    match whole_number(&text).and_then(|bytes| i64::try_from(bytes).ok()) {
        Some(0) => Ok(Some(DEFAULT_QUOTA_BYTES)),
        Some(bytes) => Ok(u64::try_from(bytes).ok()),
        None => Err(ConfigError::NotANumber {
            flag: flag::QUOTA,
            value: text,
            example: DEFAULT_QUOTA_BYTES,
        }),
    }
}

/// On machines with few cores one thread is faster than several, because clients and the disk need the other
/// cores. Measured on two cores.
fn default_worker_threads(cores: usize) -> u64 {
    let threads = if cores <= 4 { 1 } else { cores / 2 };
    // A machine can have more cores than the flag allows threads.
    u64::try_from(threads).unwrap_or(u64::MAX).min(1_024)
}
