//! The server's flags before any checks, and the corresponding environment variables.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;

use clap::Args as _;
use holdfast_common::secrets::hide;

use super::ConfigError;
use super::discovery::DiscoveryArgs;
use super::etcd_flags::EtcdFlags;
use super::log::LogArgs;
use super::tls::TlsArgs;

/// The section of the help text about environment variables.
pub const ENVIRONMENT_HELP: &str = "\
Every flag can also be set in the environment: --initial-cluster as ETCD_INITIAL_CLUSTER,
--holdfast-worker-threads as HOLDFAST_WORKER_THREADS. Flags take precedence.";

/// The names of the flags in [`ServerArgs`], used in errors and for environment variables.
pub(super) mod flag {
    pub const CONFIG_FILE: &str = "config-file";
    pub const NAME: &str = "name";
    pub const DATA_DIR: &str = "data-dir";
    pub const WAL_DIR: &str = "wal-dir";
    pub const NO_FSYNC: &str = "unsafe-no-fsync";
    pub const FORCE_NEW_CLUSTER: &str = "force-new-cluster";
    pub const LISTEN_CLIENT_URLS: &str = "listen-client-urls";
    pub const LISTEN_CLIENT_HTTP_URLS: &str = "listen-client-http-urls";
    pub const ADVERTISE_CLIENT_URLS: &str = "advertise-client-urls";
    pub const LISTEN_PEER_URLS: &str = "listen-peer-urls";
    pub const INITIAL_ADVERTISE_PEER_URLS: &str = "initial-advertise-peer-urls";
    pub const DISCOVERY_SRV: &str = "discovery-srv";
    pub const DISCOVERY_SRV_NAME: &str = "discovery-srv-name";
    pub const DISCOVERY_TOKEN: &str = "discovery-token";
    pub const DISCOVERY_ENDPOINTS: &str = "discovery-endpoints";
    pub const DISCOVERY_DIAL_TIMEOUT: &str = "discovery-dial-timeout";
    pub const DISCOVERY_REQUEST_TIMEOUT: &str = "discovery-request-timeout";
    pub const DISCOVERY_PLAIN: &str = "discovery-insecure-transport";
    pub const DISCOVERY_UNVERIFIED: &str = "discovery-insecure-skip-tls-verify";
    pub const INITIAL_CLUSTER: &str = "initial-cluster";
    pub const INITIAL_CLUSTER_STATE: &str = "initial-cluster-state";
    pub const INITIAL_CLUSTER_TOKEN: &str = "initial-cluster-token";
    pub const STRICT_RECONFIG_CHECK: &str = "strict-reconfig-check";
    pub const MAX_LEARNERS: &str = "max-learners";
    pub const HEARTBEAT_INTERVAL: &str = "heartbeat-interval";
    pub const ELECTION_TIMEOUT: &str = "election-timeout";
    pub const SNAPSHOT_COUNT: &str = "snapshot-count";
    pub const LOG_LEVEL: &str = "log-level";
    pub const LOG_FORMAT: &str = "log-format";
    pub const LOG_OUTPUTS: &str = "log-outputs";
    pub const LOG_ROTATION: &str = "enable-log-rotation";
    pub const LOG_ROTATION_JSON: &str = "log-rotation-config-json";
    pub const MAX_REQUEST_BYTES: &str = "max-request-bytes";
    pub const MAX_TXN_OPS: &str = "max-txn-ops";
    pub const QUOTA: &str = "quota-backend-bytes";
    pub const LISTEN_METRICS_URLS: &str = "listen-metrics-urls";
    pub const AUTO_COMPACTION_MODE: &str = "auto-compaction-mode";
    pub const AUTO_COMPACTION_RETENTION: &str = "auto-compaction-retention";
    pub const PROGRESS_INTERVAL: &str = "watch-progress-notify-interval";
    pub const MAX_CONCURRENT_STREAMS: &str = "max-concurrent-streams";
    pub const KEEPALIVE_INTERVAL: &str = "grpc-keepalive-interval";
    pub const KEEPALIVE_TIMEOUT: &str = "grpc-keepalive-timeout";
    pub const METRICS: &str = "metrics";
    pub const WARNING_APPLY_DURATION: &str = "warning-apply-duration";
    pub const AUTH_TOKEN: &str = "auth-token";
    pub const AUTH_TOKEN_TTL: &str = "auth-token-ttl";
    pub const JSON_GATEWAY: &str = "enable-grpc-gateway";
    pub const CORS: &str = "cors";
    pub const HOST_WHITELIST: &str = "host-whitelist";
    pub const BCRYPT_COST: &str = "bcrypt-cost";
    pub const CERT_FILE: &str = "cert-file";
    pub const KEY_FILE: &str = "key-file";
    pub const TRUSTED_CA_FILE: &str = "trusted-ca-file";
    pub const CLIENT_CERT_AUTH: &str = "client-cert-auth";
    pub const CLIENT_CRL_FILE: &str = "client-crl-file";
    pub const CLIENT_CERT_ALLOWED_HOSTNAME: &str = "client-cert-allowed-hostname";
    pub const CLIENT_CERT_ALLOWED_CN: &str = "client-cert-allowed-cn";
    pub const PEER_CERT_FILE: &str = "peer-cert-file";
    pub const PEER_KEY_FILE: &str = "peer-key-file";
    pub const PEER_TRUSTED_CA_FILE: &str = "peer-trusted-ca-file";
    pub const PEER_CLIENT_CERT_AUTH: &str = "peer-client-cert-auth";
    pub const PEER_CLIENT_CERT_FILE: &str = "peer-client-cert-file";
    pub const PEER_CLIENT_KEY_FILE: &str = "peer-client-key-file";
    pub const PEER_CRL_FILE: &str = "peer-crl-file";
    pub const PEER_CERT_ALLOWED_CN: &str = "peer-cert-allowed-cn";
    /// One of etcd's flags that have no effect here.
    pub const SKIP_SAN: &str = "peer-skip-client-san-verification";
    pub const PEER_CERT_ALLOWED_HOSTNAME: &str = "peer-cert-allowed-hostname";
    pub const AUTO_TLS: &str = "auto-tls";
    pub const PEER_AUTO_TLS: &str = "peer-auto-tls";
    pub const SELF_SIGNED_VALIDITY: &str = "self-signed-cert-validity";
    pub const CIPHER_SUITES: &str = "cipher-suites";
    pub const TLS_MIN_VERSION: &str = "tls-min-version";
    pub const TLS_MAX_VERSION: &str = "tls-max-version";
    pub const WORKER_THREADS: &str = "holdfast-worker-threads";
    pub const LEASE0: &str = "holdfast-lease0";
    pub const UNLOCK: &str = "holdfast-unlock";
    pub const JOBS: &str = "holdfast-metrics-jobs";
    pub const LOCK_PREFIXES: &str = "holdfast-metrics-lock-prefixes";
    pub const COMPACT_WHEN_FULL: &str = "holdfast-compact-when-full";
    pub const HOLD_VERSION: &str = "holdfast-hold-version";
    pub const AVOID_LEADING: &str = "holdfast-avoid-leading";
    pub const ROOT_PASSWORD_HASH: &str = "holdfast-root-password-hash";
    pub const UI: &str = "holdfast-ui";
    pub const WAIT_FOR_FOUNDERS: &str = "holdfast-wait-for-founders";
    pub const DEFAULT_SESSION_TTL: &str = "holdfast-default-session-ttl";
}

/// The names of some flags in etcd 3.5, with the prefix `experimental-`. They are accepted, too.
const OLD_NAMES: [(&str, &str); 3] = [
    (flag::PROGRESS_INTERVAL, "experimental-watch-progress-notify-interval"),
    (flag::WARNING_APPLY_DURATION, "experimental-warning-apply-duration"),
    (flag::MAX_LEARNERS, "experimental-max-learners"),
];

/// The unchecked flags of the server, for use in a command that also has subcommands.
///
/// All values are text. So errors read the same for the command line and the environment, and environment
/// variables cannot break a subcommand. As in etcd, the last value of a repeated flag is used.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(args_override_self = true, about = None, long_about = None)]
pub struct ServerArgs {
    /// A YAML file with settings named like these flags. It replaces all other flags and environment variables
    #[arg(long, value_name = "PATH")]
    pub(super) config_file: Option<String>,

    /// This member's name in the cluster [default: default]
    #[arg(long, value_name = "NAME")]
    pub(super) name: Option<String>,

    /// The directory for this member's data, created if missing [default: NAME.holdfast]
    #[arg(long, value_name = "PATH")]
    pub(super) data_dir: Option<String>,

    /// A separate directory for the log, for example on another disk [default: within --data-dir]
    #[arg(long, value_name = "PATH")]
    pub(super) wal_dir: Option<String>,

    /// Do not sync the log to the disk. For tests only: a crash of the machine can lose confirmed writes
    /// [default: false]
    #[arg(
        long,
        value_name = "BOOL",
        num_args(0..=1),
        require_equals = true,
        default_missing_value = "true"
    )]
    pub(super) unsafe_no_fsync: Option<String>,

    /// Create a new cluster from this member's data, once. For disaster recovery, when the other members are
    /// lost for good [default: false]
    #[arg(
        long,
        value_name = "BOOL",
        num_args(0..=1),
        require_equals = true,
        default_missing_value = "true"
    )]
    pub(super) force_new_cluster: Option<String>,

    /// URLs to listen on for clients, comma-separated [default: http://localhost:2379]
    #[arg(long, value_name = "URLS")]
    pub(super) listen_client_urls: Option<String>,

    /// URLs to listen on for HTTP clients, comma-separated. --listen-client-urls then serves gRPC only
    /// [default: none]
    #[arg(long, value_name = "URLS")]
    pub(super) listen_client_http_urls: Option<String>,

    /// URLs at which clients reach this member. Required with --listen-client-urls [default:
    /// http://localhost:2379]
    #[arg(long, value_name = "URLS")]
    pub(super) advertise_client_urls: Option<String>,

    /// URLs to listen on for other members [default: http://localhost:2380]
    #[arg(long, value_name = "URLS")]
    pub(super) listen_peer_urls: Option<String>,

    /// URLs at which other members reach this one [default: http://localhost:2380]
    #[arg(long, value_name = "URLS")]
    pub(super) initial_advertise_peer_urls: Option<String>,

    /// All members of the new cluster, as a=URL,b=URL,c=URL [default: this member alone]
    #[arg(long, value_name = "MEMBERS")]
    pub(super) initial_cluster: Option<String>,

    /// Whether to bootstrap a new cluster ('new') or join one ('existing') [default: new]
    #[arg(long, value_name = "STATE")]
    pub(super) initial_cluster_state: Option<String>,

    /// A token that keeps clusters with the same URLs apart [default: etcd-cluster]
    #[arg(long, value_name = "TOKEN")]
    pub(super) initial_cluster_token: Option<String>,

    /// Reject membership changes that could lose the quorum [default: true]
    #[arg(
        long,
        value_name = "BOOL",
        num_args(0..=1),
        require_equals = true,
        default_missing_value = "true"
    )]
    pub(super) strict_reconfig_check: Option<String>,

    /// Maximum number of learners [default: 1]
    #[arg(long, value_name = "COUNT", alias = OLD_NAMES[2].1)]
    pub(super) max_learners: Option<String>,

    /// Interval of the leader's heartbeats, in milliseconds [default: 100]
    #[arg(long, value_name = "MS")]
    pub(super) heartbeat_interval: Option<String>,

    /// Time without a heartbeat after which members start an election, in milliseconds [default: 1000]
    #[arg(long, value_name = "MS")]
    pub(super) election_timeout: Option<String>,

    /// Number of applied entries between two snapshots [default: 10000]
    #[arg(long, value_name = "COUNT")]
    pub(super) snapshot_count: Option<String>,

    /// Maximum size of a client request, in bytes [default: 1572864]
    #[arg(long, value_name = "BYTES")]
    pub(super) max_request_bytes: Option<String>,

    /// Maximum number of operations in one branch of a transaction [default: 128]
    #[arg(long, value_name = "COUNT")]
    pub(super) max_txn_ops: Option<String>,

    /// Size limit of the store, in bytes. At the limit, writes that need space are rejected. 0 means 2 GiB, a
    /// negative number means no limit [default: 0]
    #[arg(long, value_name = "BYTES", allow_hyphen_values = true)]
    pub(super) quota_backend_bytes: Option<String>,

    /// URLs for metrics and health probes, in addition to the client URLs, comma-separated [default: none]
    #[arg(long, value_name = "URLS")]
    pub(super) listen_metrics_urls: Option<String>,

    /// Whether auto-compaction keeps a period of time ('periodic') or a number of revisions ('revision')
    /// [default: periodic]
    #[arg(long, value_name = "MODE")]
    pub(super) auto_compaction_mode: Option<String>,

    /// How much history auto-compaction keeps: a duration such as 30m, a number of hours, or a number of
    /// revisions. 0 disables it [default: 0]
    #[arg(long, value_name = "RETENTION")]
    pub(super) auto_compaction_retention: Option<String>,

    /// Interval of progress notifications for idle watches [default: 10m]
    #[arg(long, value_name = "DURATION", alias = OLD_NAMES[0].1)]
    pub(super) watch_progress_notify_interval: Option<String>,

    /// Maximum number of concurrent calls on one connection [default: 100000]
    #[arg(long, value_name = "COUNT")]
    pub(super) max_concurrent_streams: Option<String>,

    /// Idle time after which the server pings a client, 0 for never [default: 2h]
    #[arg(long, value_name = "DURATION")]
    pub(super) grpc_keepalive_interval: Option<String>,

    /// Time to wait for the answer to such a ping [default: 20s]
    #[arg(long, value_name = "DURATION")]
    pub(super) grpc_keepalive_timeout: Option<String>,

    /// 'basic', or 'extensive' to also measure the duration of each call [default: basic]
    #[arg(long, value_name = "KIND")]
    pub(super) metrics: Option<String>,

    /// Log a warning if an entry takes longer than this to apply [default: 100ms]
    #[arg(long, value_name = "DURATION", alias = OLD_NAMES[1].1)]
    pub(super) warning_apply_duration: Option<String>,

    /// Type of login tokens: 'simple' (stored by the members) or
    /// 'jwt,sign-method=METHOD,priv-key=PATH,pub-key=PATH,ttl=DURATION' (signed) [default: simple]
    #[arg(long, value_name = "KIND")]
    pub(super) auth_token: Option<String>,

    /// Seconds after which an unused login token expires; 0 for the default [default: 300]
    #[arg(long, value_name = "SECONDS")]
    pub(super) auth_token_ttl: Option<String>,

    /// Cost of hashing a password; each increment doubles it [default: 10]
    #[arg(long, value_name = "COST")]
    pub(super) bcrypt_cost: Option<String>,

    /// Also serve the API as JSON over HTTP [default: true]
    #[arg(
        long,
        value_name = "BOOL",
        num_args(0..=1),
        require_equals = true,
        default_missing_value = "true"
    )]
    pub(super) enable_grpc_gateway: Option<String>,

    /// Serve the page at /ui/, which needs the API as JSON [default: true]
    #[arg(
        long,
        value_name = "BOOL",
        num_args(0..=1),
        require_equals = true,
        default_missing_value = "true"
    )]
    pub(super) holdfast_ui: Option<String>,

    /// Origins whose scripts may use the HTTP API in a browser (CORS), comma-separated. * does not include
    /// holdfast.v1 and /ui/ [default: *]
    #[arg(long, value_name = "ORIGINS")]
    pub(super) cors: Option<String>,

    /// Host names that unencrypted HTTP requests may contain, comma-separated. Protects against DNS rebinding
    /// attacks in browsers [default: *]
    #[arg(long, value_name = "HOSTS")]
    pub(super) host_whitelist: Option<String>,

    /// Number of threads that serve requests [default: 1, or half the cores on machines with more than 4]
    #[arg(long, value_name = "COUNT")]
    pub(super) holdfast_worker_threads: Option<String>,

    /// Lifetime of the lease that the server creates for a Lock call without one: 'etcd' (60 s, whatever the
    /// caller does) or 'connection' (until the caller's connection closes) [default: etcd]
    #[arg(long, value_name = "RULE")]
    pub(super) holdfast_lease0: Option<String>,

    /// Which keys Unlock deletes: 'strict' (only keys of locks) or 'etcd' (any key) [default: strict]
    #[arg(long, value_name = "RULE")]
    pub(super) holdfast_unlock: Option<String>,

    /// Beginnings of lock names, comma-separated, at most 32. The metrics of locks have each as a label
    #[arg(long, value_name = "PREFIXES")]
    pub(super) holdfast_metrics_lock_prefixes: Option<String>,

    /// Jobs of lock --once that get metrics, each with the age that its last success may reach, as in
    /// billing/nightly=26h. Comma-separated, at most 256
    #[arg(long, value_name = "NAME=AGE")]
    pub(super) holdfast_metrics_jobs: Option<String>,

    /// Compact the oldest history before it fills the store [default: true in a cluster that release 0.3.0 or a
    /// later one has founded, otherwise false]
    #[arg(
        long,
        value_name = "BOOL",
        num_args(0..=1),
        require_equals = true,
        default_missing_value = "true"
    )]
    pub(super) holdfast_compact_when_full: Option<String>,

    /// Keep the cluster version unchanged after an upgrade, so that members can return to the earlier release
    /// [default: false]
    #[arg(
        long,
        value_name = "BOOL",
        num_args(0..=1),
        require_equals = true,
        default_missing_value = "true"
    )]
    pub(super) holdfast_hold_version: Option<String>,

    /// Lead only if no other member can, and then hand over: for a tie-breaker at a distant site [default: false]
    #[arg(long, value_name = "BOOL", num_args(0..=1), require_equals = true, default_missing_value = "true")]
    pub(super) holdfast_avoid_leading: Option<String>,

    /// Begin a new cluster with authentication on, and this bcrypt hash as the password of the user root
    #[arg(long, value_name = "HASH")]
    pub(super) holdfast_root_password_hash: Option<String>,

    /// How long founders without data wait for missing founders, which may have the data, before a majority
    /// bootstraps a new cluster [default: 5m]
    #[arg(long, value_name = "DURATION")]
    pub(super) holdfast_wait_for_founders: Option<String>,

    /// The TTL of sessions whose application has chosen none. A longer one keeps locks through longer outages, but a
    /// crashed holder blocks its lock for as long. Clients before release 0.6.0 keep 10s [default: 10s]
    #[arg(long, value_name = "DURATION")]
    pub(super) holdfast_default_session_ttl: Option<String>,

    #[command(flatten)]
    pub(super) discovery: DiscoveryArgs,

    #[command(flatten)]
    pub(super) log: LogArgs,

    #[command(flatten)]
    pub(super) tls: TlsArgs,

    #[command(flatten)]
    pub(super) etcd_flags: EtcdFlags,
}

/// All flags of a member, for commands that create its data directory. The help shows those that identify the member.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(mut_args = describe_for_new_data_dir)]
pub struct MemberArgs {
    #[command(flatten)]
    server: ServerArgs,
}

/// What a tool has left in the path of a data directory, which would begin an empty one. Other values fail by themselves.
fn remains_of_env_file(flag: &str, value: &str) -> Option<&'static str> {
    match flag {
        // A member may have run with this path all along.
        flag::DATA_DIR | flag::WAL_DIR if !std::path::Path::new(value).exists() => {}
        _ => return None,
    }
    let found = [
        (value.contains('\r'), "a carriage return"),
        (value.starts_with(['"', '\'']), "quotes"),
        (value.trim() != value, "spaces at an end"),
        (value.contains(" #"), "a comment"),
    ];
    found.into_iter().find_map(|(is_there, problem)| is_there.then_some(problem))
}

fn describe_for_new_data_dir(arg: clap::Arg) -> clap::Arg {
    match arg.get_long() {
        Some(flag::DATA_DIR) => {
            arg.help("The directory to create for its data; must be missing or empty [default: NAME.holdfast]")
        }
        None
        | Some(
            flag::CONFIG_FILE
            | flag::NAME
            | flag::INITIAL_ADVERTISE_PEER_URLS
            | flag::INITIAL_CLUSTER
            | flag::INITIAL_CLUSTER_TOKEN,
        ) => arg,
        Some(_) => arg.hide(true),
    }
}

impl From<MemberArgs> for ServerArgs {
    fn from(member: MemberArgs) -> ServerArgs {
        member.server
    }
}

impl ServerArgs {
    /// Fills flags that were not given from their variables in `environment`. As in etcd, an empty variable
    /// counts as not set.
    ///
    /// # Errors
    ///
    /// A variable of etcd or Holdfast that is not valid UTF-8.
    pub(super) fn fill_from(
        &mut self,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<(), ConfigError> {
        let mut variables = BTreeMap::new();
        for (variable, value) in environment {
            // A name that is not valid UTF-8 belongs to no flag.
            let Ok(variable) = variable.into_string() else { continue };
            if let Some(name) =
                variable.strip_prefix('\u{feff}').filter(|it| it.starts_with("ETCD_"))
            {
                return Err(ConfigError::Garbled {
                    variable: name.to_owned(),
                    problem: "a byte order mark before its name",
                });
            }
            let ours = variable.starts_with("ETCD_") || variable.starts_with("HOLDFAST_");
            if !ours || value.is_empty() {
                continue;
            }
            match value.into_string() {
                Ok(value) => variables.insert(variable, value),
                Err(_) => return Err(ConfigError::NotUnicode(variable)),
            };
        }
        for (flag, setting) in self.settings() {
            let old_name = OLD_NAMES.iter().find(|(name, _)| *name == flag);
            let old = old_name.and_then(|(_, old)| variables.remove(&variable(old)));
            let env_value = variables.remove(&variable(flag)).or(old);
            if setting.is_none() {
                if let Some(problem) =
                    env_value.as_deref().and_then(|value| remains_of_env_file(flag, value))
                {
                    return Err(ConfigError::Garbled { variable: variable(flag), problem });
                }
                *setting = env_value;
            }
        }
        self.etcd_flags.fill_from(&mut variables);
        Ok(())
    }

    pub(super) fn settings(&mut self) -> Vec<(&'static str, &mut Option<String>)> {
        let mut settings = vec![
            (flag::CONFIG_FILE, &mut self.config_file),
            (flag::NAME, &mut self.name),
            (flag::DATA_DIR, &mut self.data_dir),
            (flag::WAL_DIR, &mut self.wal_dir),
            (flag::NO_FSYNC, &mut self.unsafe_no_fsync),
            (flag::FORCE_NEW_CLUSTER, &mut self.force_new_cluster),
            (flag::LISTEN_CLIENT_URLS, &mut self.listen_client_urls),
            (flag::LISTEN_CLIENT_HTTP_URLS, &mut self.listen_client_http_urls),
            (flag::ADVERTISE_CLIENT_URLS, &mut self.advertise_client_urls),
            (flag::LISTEN_PEER_URLS, &mut self.listen_peer_urls),
            (flag::INITIAL_ADVERTISE_PEER_URLS, &mut self.initial_advertise_peer_urls),
            (flag::INITIAL_CLUSTER, &mut self.initial_cluster),
            (flag::INITIAL_CLUSTER_STATE, &mut self.initial_cluster_state),
            (flag::INITIAL_CLUSTER_TOKEN, &mut self.initial_cluster_token),
            (flag::STRICT_RECONFIG_CHECK, &mut self.strict_reconfig_check),
            (flag::MAX_LEARNERS, &mut self.max_learners),
            (flag::HEARTBEAT_INTERVAL, &mut self.heartbeat_interval),
            (flag::ELECTION_TIMEOUT, &mut self.election_timeout),
            (flag::SNAPSHOT_COUNT, &mut self.snapshot_count),
            (flag::MAX_REQUEST_BYTES, &mut self.max_request_bytes),
            (flag::MAX_TXN_OPS, &mut self.max_txn_ops),
            (flag::QUOTA, &mut self.quota_backend_bytes),
            (flag::LISTEN_METRICS_URLS, &mut self.listen_metrics_urls),
            (flag::AUTO_COMPACTION_MODE, &mut self.auto_compaction_mode),
            (flag::AUTO_COMPACTION_RETENTION, &mut self.auto_compaction_retention),
            (flag::PROGRESS_INTERVAL, &mut self.watch_progress_notify_interval),
            (flag::MAX_CONCURRENT_STREAMS, &mut self.max_concurrent_streams),
            (flag::KEEPALIVE_INTERVAL, &mut self.grpc_keepalive_interval),
            (flag::KEEPALIVE_TIMEOUT, &mut self.grpc_keepalive_timeout),
            (flag::METRICS, &mut self.metrics),
            (flag::WARNING_APPLY_DURATION, &mut self.warning_apply_duration),
            (flag::AUTH_TOKEN, &mut self.auth_token),
            (flag::AUTH_TOKEN_TTL, &mut self.auth_token_ttl),
            (flag::BCRYPT_COST, &mut self.bcrypt_cost),
            (flag::JSON_GATEWAY, &mut self.enable_grpc_gateway),
            (flag::UI, &mut self.holdfast_ui),
            (flag::CORS, &mut self.cors),
            (flag::HOST_WHITELIST, &mut self.host_whitelist),
            (flag::WORKER_THREADS, &mut self.holdfast_worker_threads),
            (flag::LEASE0, &mut self.holdfast_lease0),
            (flag::UNLOCK, &mut self.holdfast_unlock),
            (flag::LOCK_PREFIXES, &mut self.holdfast_metrics_lock_prefixes),
            (flag::JOBS, &mut self.holdfast_metrics_jobs),
            (flag::COMPACT_WHEN_FULL, &mut self.holdfast_compact_when_full),
            (flag::AVOID_LEADING, &mut self.holdfast_avoid_leading),
            (flag::ROOT_PASSWORD_HASH, &mut self.holdfast_root_password_hash),
            (flag::HOLD_VERSION, &mut self.holdfast_hold_version),
            (flag::WAIT_FOR_FOUNDERS, &mut self.holdfast_wait_for_founders),
            (flag::DEFAULT_SESSION_TTL, &mut self.holdfast_default_session_ttl),
        ];
        settings.extend(self.discovery.settings());
        settings.extend(self.log.settings());
        settings.extend(self.tls.settings());
        settings
    }
}

/// The names of all flags of the server, including old names.
pub(super) fn flag_names() -> BTreeSet<String> {
    let command = ServerArgs::augment_args(clap::Command::new("server"));
    let mut names = BTreeSet::new();
    for flag in command.get_arguments() {
        names.extend(flag.get_long().map(str::to_owned));
        names.extend(flag.get_all_aliases().into_iter().flatten().map(str::to_owned));
    }
    names
}

/// The flag of each variable, including those with old names.
pub(super) fn flags_by_variable() -> BTreeMap<String, String> {
    let command = ServerArgs::augment_args(clap::Command::new("server"));
    let mut flags = BTreeMap::new();
    for flag in command.get_arguments() {
        let Some(long) = flag.get_long() else { continue };
        let names = flag.get_all_aliases().into_iter().flatten().chain([long]);
        flags.extend(names.map(|name| (variable(name), long.to_owned())));
    }
    flags
}

/// The environment variable that corresponds to `flag`.
pub(super) fn variable(flag: &str) -> String {
    let upper = flag.to_ascii_uppercase().replace('-', "_");
    if flag.starts_with("holdfast-") { upper } else { format!("ETCD_{upper}") }
}

/// Formats an error of the command-line parser as one line. Not for help and version texts.
pub fn one_line(error: &clap::Error) -> String {
    // Before lines are dropped, because only its first line marks a key as one.
    let text = hide(&error.render().to_string()).into_owned();
    let message: Vec<&str> = text
        .lines()
        .map(str::trim)
        .take_while(|line| !line.starts_with("Usage:") && !line.starts_with("For more"))
        // Drop clap's tips on how to pass the unknown flag as a value.
        .filter(|line| !line.is_empty() && !line.starts_with("tip: to pass"))
        .collect();
    let message = message.join(" ");
    let message = message.strip_prefix("error: ").unwrap_or(&message);
    format!("{message}; see --help for what is accepted")
}
