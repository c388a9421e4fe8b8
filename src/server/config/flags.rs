//! Every flag of a member, each declared once: its help, type, name, default, and any other key in etcd's file.
//!
//! The variable follows from the name, as in `ETCD_MAX_TXN_OPS`, and so does the usual key. To add a flag, declare it here, and
//! read it with [`ServerArgs::get`](super::ServerArgs::get).

use std::path::PathBuf;
use std::time::Duration;

use super::InitialClusterState::{self, Existing, New};
use super::flag::{Flag, Spec, flags};
use super::value::{
    allowed_hosts, choose, duration, list, lock_prefixes, member_name, nonzero, number, optional,
    optional_urls, password_hash, quota, session_ttl_seconds, text, watched_jobs,
};
use super::{ListenUrl, Retention, urls};
use crate::api::http::cors::Origins;
use crate::api::metrics::jobs::WatchedJobs;
use crate::telemetry::LogFormat;
use crate::tls::Version;
use holdfast_lock::etcd::rules::UnlockRule;
use holdfast_state_machine::PasswordHash;
use tracing::level_filters::LevelFilter;

/// A record must be much smaller than a segment of the log.
const MAX_ACCEPTED_REQUEST_BYTES: u64 = 32 << 20;
/// A hundred years.
const MAX_TOKEN_TTL_SECONDS: u64 = 100 * 366 * 86_400;

flags! {
    GENERAL, None =>

    /// A YAML file with settings named like these flags. It replaces all other flags and environment variables
    CONFIG_FILE: Option<String> = Flag::new("config-file", "PATH", optional);

    /// This member's name in the cluster
    NAME: String = Flag::new("name", "NAME", member_name).default("default");

    /// The directory for this member's data, created if missing [default: NAME.holdfast]
    DATA_DIR: Option<PathBuf> = Flag::new("data-dir", "PATH", optional);

    /// A separate directory for the log, for example on another disk [default: within --data-dir]
    WAL_DIR: Option<PathBuf> = Flag::new("wal-dir", "PATH", optional);

    /// Do not sync the log to the disk. For tests only: a crash of the machine can lose acknowledged writes
    UNSAFE_NO_FSYNC: bool = Flag::switch("unsafe-no-fsync").default("false");

    /// Create a new cluster from this member's data, once. For disaster recovery, when the other members are permanently lost
    FORCE_NEW_CLUSTER: bool = Flag::switch("force-new-cluster").default("false");

    /// URLs to listen on for clients, comma-separated, with an IP address, localhost, unix://PATH or unixs://PATH
    LISTEN_CLIENT_URLS: Vec<ListenUrl> = Flag::new("listen-client-urls", "URLS", urls::listen_urls).default("http://localhost:2379");

    /// URLs to listen on for HTTP clients, comma-separated. --listen-client-urls then serves gRPC only [default: none]
    LISTEN_CLIENT_HTTP_URLS: Vec<ListenUrl> =
        Flag::new("listen-client-http-urls", "URLS", |flag, text| optional_urls(flag, text, "http://0.0.0.0:2382"));

    /// URLs at which clients reach this member. Required with --listen-client-urls
    ADVERTISE_CLIENT_URLS: Vec<String> = Flag::new("advertise-client-urls", "URLS", urls::client_urls).default("http://localhost:2379");

    /// URLs to listen on for other members
    LISTEN_PEER_URLS: Vec<ListenUrl> = Flag::new("listen-peer-urls", "URLS", urls::listen_urls).default("http://localhost:2380");

    /// URLs at which other members reach this one
    INITIAL_ADVERTISE_PEER_URLS: Vec<String> =
        Flag::new("initial-advertise-peer-urls", "URLS", urls::advertised_urls).default("http://localhost:2380");

    /// All members of the new cluster, as a=URL,b=URL,c=URL [default: this member alone]
    INITIAL_CLUSTER: String = Flag::new("initial-cluster", "MEMBERS", text);

    /// Whether to bootstrap a new cluster ('new') or join one ('existing')
    INITIAL_CLUSTER_STATE: InitialClusterState = Flag::new("initial-cluster-state", "STATE", |flag, text| {
        choose(flag, text, &[("new", New), ("existing", Existing)])
    }).default("new");

    /// A token that keeps clusters with the same URLs apart
    INITIAL_CLUSTER_TOKEN: String = Flag::new("initial-cluster-token", "TOKEN", text).default("etcd-cluster");

    /// Reject membership changes that could lose the quorum
    STRICT_RECONFIG_CHECK: bool = Flag::switch("strict-reconfig-check").default("true");

    /// Maximum number of learners
    MAX_LEARNERS: usize =
        Flag::new("max-learners", "COUNT", number::<_, 0, 1_000>).default("1").formerly("experimental-max-learners");

    /// Interval of the leader's heartbeats, in milliseconds
    HEARTBEAT_INTERVAL: u64 = Flag::new("heartbeat-interval", "MS", number::<_, 1, 10_000>).default("100");

    /// Time without a heartbeat after which members start an election, in milliseconds
    ELECTION_TIMEOUT: u64 = Flag::new("election-timeout", "MS", number::<_, 1, 50_000>).default("1000");

    /// Number of applied entries between two snapshots
    SNAPSHOT_COUNT: u64 = Flag::new("snapshot-count", "COUNT", nonzero::<{ u64::MAX }>).default("10000");

    /// Maximum size of a client request, in bytes
    MAX_REQUEST_BYTES: usize =
        Flag::new("max-request-bytes", "BYTES", number::<_, 1, MAX_ACCEPTED_REQUEST_BYTES>).default("1572864");

    /// Maximum number of operations in one branch of a transaction
    MAX_TXN_OPS: usize = Flag::new("max-txn-ops", "COUNT", number::<_, 1, 1_000_000>).default("128");

    /// Size limit of the store, in bytes. At the limit, writes that need space are rejected. 0 means 2 GiB, a negative number
    /// means no limit
    QUOTA_BACKEND_BYTES: Option<u64> = Flag::new("quota-backend-bytes", "BYTES", quota).default("0");

    /// URLs for metrics and health probes, in addition to the client URLs, comma-separated [default: none]
    LISTEN_METRICS_URLS: Vec<ListenUrl> =
        Flag::new("listen-metrics-urls", "URLS", |flag, text| optional_urls(flag, text, "http://0.0.0.0:2381"));

    /// Whether auto-compaction keeps a period of time ('periodic') or a number of revisions ('revision')
    AUTO_COMPACTION_MODE: Retention = Flag::new("auto-compaction-mode", "MODE", |flag, text| {
        choose(flag, text, &[("periodic", Retention::Time), ("revision", Retention::Revisions)])
    }).default("periodic");

    /// How much history auto-compaction keeps: a duration such as 30m, a number of hours, or a number of revisions. 0
    /// disables it
    AUTO_COMPACTION_RETENTION: String = Flag::new("auto-compaction-retention", "RETENTION", text).default("0");

    /// Interval of progress notifications for idle watches
    WATCH_PROGRESS_NOTIFY_INTERVAL: Duration = Flag::new("watch-progress-notify-interval", "DURATION", duration)
        .default("10m")
        .formerly("experimental-watch-progress-notify-interval")
        .nanoseconds_in_file();

    /// Maximum number of concurrent calls on one connection
    MAX_CONCURRENT_STREAMS: u32 =
        Flag::new("max-concurrent-streams", "COUNT", number::<_, 1, { u32::MAX as u64 }>).default("100000");

    /// Idle time after which the server pings a client, 0 for never
    GRPC_KEEPALIVE_INTERVAL: Duration =
        Flag::new("grpc-keepalive-interval", "DURATION", duration).default("2h").nanoseconds_in_file();

    /// Time to wait for the response to such a ping
    GRPC_KEEPALIVE_TIMEOUT: Duration =
        Flag::new("grpc-keepalive-timeout", "DURATION", duration).default("20s").nanoseconds_in_file();

    /// 'basic', or 'extensive' to also measure the duration of each call
    METRICS: bool = Flag::new("metrics", "KIND", |flag, text| {
        choose(flag, text, &[("basic", false), ("extensive", true)])
    }).default("basic");

    /// Log a warning if an entry takes longer than this to apply
    WARNING_APPLY_DURATION: Duration = Flag::new("warning-apply-duration", "DURATION", duration)
        .default("100ms")
        .formerly("experimental-warning-apply-duration")
        .nanoseconds_in_file();

    /// Type of auth tokens: 'simple' (stored by the members) or
    /// 'jwt,sign-method=METHOD,priv-key=PATH,pub-key=PATH,ttl=DURATION' (signed)
    AUTH_TOKEN: String = Flag::new("auth-token", "KIND", text).default("simple");

    /// Seconds after which an unused auth token expires; 0 for the default
    AUTH_TOKEN_TTL: u64 = Flag::new("auth-token-ttl", "SECONDS", nonzero::<MAX_TOKEN_TTL_SECONDS>).default("300");

    /// Cost of hashing a password; each increment doubles it
    BCRYPT_COST: u32 = Flag::new("bcrypt-cost", "COST", number::<_, 4, 31>).default("10");

    /// Also serve the API as JSON over HTTP
    ENABLE_GRPC_GATEWAY: bool = Flag::switch("enable-grpc-gateway").default("true");

    /// Serve the web UI at /ui/, which needs --enable-grpc-gateway
    UI: bool = Flag::switch("holdfast-ui").default("true");

    /// Web sites whose scripts may use this member, comma-separated, as in https://admin.example, or * for all. The web UI
    /// needs its own origin here if it has neither TLS nor an advertised name [default: none]
    CORS: Origins = Flag::new("cors", "ORIGINS", |_, text| urls::origins(text));

    /// The only host names that unencrypted HTTP requests may use, even from clients other than browsers, comma-separated
    HOST_WHITELIST: Option<Vec<String>> = Flag::new("host-whitelist", "HOSTS", allowed_hosts).default("*");

    /// Number of threads that serve requests [default: 1, or half the cores on machines with more than 4]
    WORKER_THREADS: usize = Flag::new("holdfast-worker-threads", "COUNT", number::<_, 1, 1_024>);

    /// Which keys Unlock deletes: 'strict' (only keys of locks) or 'etcd' (any key)
    UNLOCK: UnlockRule = Flag::new("holdfast-unlock", "RULE", |flag, text| {
        choose(flag, text, &[("strict", UnlockRule::Strict), ("etcd", UnlockRule::Etcd)])
    }).default("strict");

    /// Prefixes of lock names, comma-separated, at most 32. Each becomes a label value in the lock metrics
    METRICS_LOCK_PREFIXES: Vec<String> = Flag::new("holdfast-metrics-lock-prefixes", "PREFIXES", lock_prefixes);

    /// Jobs of lock --once that get metrics, each with the age that its last success may reach, as in billing/nightly=26h.
    /// Comma-separated, at most 256
    METRICS_JOBS: WatchedJobs = Flag::new("holdfast-metrics-jobs", "NAME=AGE", watched_jobs);

    /// Compact the oldest history before it fills the store [default: as recorded in the cluster's data: true in a new
    /// cluster, false in one that came from etcd]
    COMPACT_WHEN_FULL: bool = Flag::switch("holdfast-compact-when-full");

    /// Keep the cluster version unchanged after an upgrade, so that members can return to the earlier release
    HOLD_VERSION: bool = Flag::switch("holdfast-hold-version").default("false");

    /// Lead only if no other member can, and then hand over: for a tie-breaker at a distant site
    AVOID_LEADING: bool = Flag::switch("holdfast-avoid-leading").default("false");

    /// Bootstrap a new cluster with authentication on, and this bcrypt hash as the root password
    ROOT_PASSWORD_HASH: PasswordHash = Flag::new("holdfast-root-password-hash", "HASH", password_hash);

    /// Let a majority of the initial members bootstrap the cluster after this time, without the missing ones. Remove it
    /// afterwards, because a missing member may then have the only copy of the data [default: wait for all]
    WAIT_FOR_FOUNDERS: Duration = Flag::new("holdfast-wait-for-founders", "DURATION", duration);

    /// The TTL of sessions whose client does not set one. A longer one keeps locks through longer outages, but a crashed
    /// holder blocks its lock for as long
    DEFAULT_SESSION_TTL: i64 = Flag::new("holdfast-default-session-ttl", "DURATION", session_ttl_seconds).default("30s");

    /// For `restore` and --force-new-cluster: how long the new cluster grants no lock. It must cover the longest TTL of the old
    /// cluster's clients, who may work until then. Use 0s only if all have stopped [default: 60s, or the longest TTL in the data,
    /// up to 10m]
    RESTORE_PAUSE: Duration = Flag::new("holdfast-restore-pause", "DURATION", duration);
}

flags! {
    DISCOVERY, Some("Discovery") =>

    /// Domain whose SRV records list the members of the new cluster, instead of --initial-cluster
    DISCOVERY_SRV: Option<String> = Flag::new("discovery-srv", "DOMAIN", optional);

    /// Suffix in the names of these records, as in _etcd-server-NAME._tcp [default: none]
    DISCOVERY_SRV_NAME: Option<String> = Flag::new("discovery-srv-name", "NAME", optional);

    /// Token under which another cluster lists the members of the new cluster
    DISCOVERY_TOKEN: Option<String> = Flag::new("discovery-token", "TOKEN", optional);

    /// Endpoints of that cluster, comma-separated
    DISCOVERY_ENDPOINTS: Vec<String> = Flag::new("discovery-endpoints", "URLS", list);

    /// Timeout for connecting to that cluster
    DISCOVERY_DIAL_TIMEOUT: Duration =
        Flag::new("discovery-dial-timeout", "DURATION", duration).default("2s").nanoseconds_in_file();

    /// Timeout for its responses
    DISCOVERY_REQUEST_TIMEOUT: Duration =
        Flag::new("discovery-request-timeout", "DURATION", duration).default("5s").nanoseconds_in_file();

    /// Connect without TLS to endpoints that have no scheme
    DISCOVERY_INSECURE_TRANSPORT: bool = Flag::switch("discovery-insecure-transport").default("true");

    /// Accept any TLS certificate of that cluster
    DISCOVERY_INSECURE_SKIP_TLS_VERIFY: bool = Flag::switch("discovery-insecure-skip-tls-verify").default("false");

    /// Certificate file for connecting to that cluster
    DISCOVERY_CERT: Option<String> = Flag::new("discovery-cert", "PATH", optional);

    /// Key file of that certificate
    DISCOVERY_KEY: Option<String> = Flag::new("discovery-key", "PATH", optional);

    /// File with the CAs that must have signed that cluster's certificate
    DISCOVERY_CACERT: Option<String> = Flag::new("discovery-cacert", "PATH", optional);

    /// User for that cluster, as NAME or NAME:PASSWORD
    DISCOVERY_USER: Option<String> = Flag::new("discovery-user", "USER", optional).key("discovery-auth", "username");

    /// Password of the user. --discovery-user then contains only the name
    DISCOVERY_PASSWORD: Option<String> = Flag::new("discovery-password", "PASSWORD", optional);
}

flags! {
    LOG, Some("Log") =>

    /// Minimum level of logged events: debug, info, warn, error, panic or fatal. Only debug builds have debug events
    LOG_LEVEL: LevelFilter = Flag::new("log-level", "LEVEL", |flag, text| {
        choose(flag, text, &[
            ("debug", LevelFilter::DEBUG),
            ("info", LevelFilter::INFO),
            ("warn", LevelFilter::WARN),
            ("error", LevelFilter::ERROR),
            // etcd's names. No event is more severe than an error, and an error explains why a member stops.
            ("panic", LevelFilter::ERROR),
            ("fatal", LevelFilter::ERROR),
        ])
    }).default("info");

    /// Format of log lines: json or console [default: console on a terminal, otherwise json]
    LOG_FORMAT: LogFormat = Flag::new("log-format", "FORMAT", |flag, text| {
        choose(flag, text, &[("json", LogFormat::Json), ("console", LogFormat::Console)])
    });

    /// Outputs of the log: stderr, stdout or paths of files, comma-separated
    LOG_OUTPUTS: Vec<String> = Flag::new("log-outputs", "OUTPUTS", list).default("stderr");

    /// Start a new log file when the one in --log-outputs is full
    ENABLE_LOG_ROTATION: bool = Flag::switch("enable-log-rotation").default("false");

    /// Size limit of a log file in megabytes, and which old files to keep: {"maxsize": 100, "maxage": DAYS, "maxbackups":
    /// COUNT}, 0 for all
    LOG_ROTATION_CONFIG_JSON: String = Flag::new("log-rotation-config-json", "JSON", text);
}

flags! {
    TLS, Some("TLS") =>

    /// Certificate file for clients, followed by intermediate certificates. All TLS files are in PEM format and are reloaded
    /// when they change
    CERT_FILE: Option<PathBuf> = Flag::new("cert-file", "PATH", optional);

    /// Key file of that certificate
    KEY_FILE: Option<PathBuf> = Flag::new("key-file", "PATH", optional);

    /// File with the CAs that must have signed the clients' certificates
    TRUSTED_CA_FILE: Option<PathBuf> = Flag::new("trusted-ca-file", "PATH", optional);

    /// Authenticate clients without credentials as the user in their certificate's common name
    CLIENT_CERT_AUTH: bool = Flag::switch("client-cert-auth").default("false");

    /// CRL file for client certificates: one list in DER, or several in PEM
    CLIENT_CRL_FILE: Option<PathBuf> = Flag::new("client-crl-file", "PATH", optional);

    /// Host names, comma-separated; a client's certificate must be valid for one of them
    CLIENT_CERT_ALLOWED_HOSTNAME: Vec<String> =
        Flag::new("client-cert-allowed-hostname", "HOSTS", list).key("client-transport-security", "allowed-hostname");

    /// Common names, comma-separated; a client's certificate must have one of them
    CLIENT_CERT_ALLOWED_CN: Vec<String> =
        Flag::new("client-cert-allowed-cn", "NAMES", list).key("client-transport-security", "allowed-cn");

    /// Encrypt client connections with a generated self-signed certificate. It does not authenticate this member to clients
    AUTO_TLS: bool = Flag::switch("auto-tls").default("false");

    /// Certificate file for other members, used for incoming and outgoing connections
    PEER_CERT_FILE: Option<PathBuf> = Flag::new("peer-cert-file", "PATH", optional);

    /// Key file of that certificate
    PEER_KEY_FILE: Option<PathBuf> = Flag::new("peer-key-file", "PATH", optional);

    /// File with the CAs that must have signed the certificates of other members [default for outgoing connections:
    /// those of the system]
    PEER_TRUSTED_CA_FILE: Option<PathBuf> = Flag::new("peer-trusted-ca-file", "PATH", optional);

    /// Refuse to start without --peer-trusted-ca-file
    PEER_CLIENT_CERT_AUTH: bool = Flag::switch("peer-client-cert-auth").default("false");

    /// Another certificate file for outgoing connections to members
    PEER_CLIENT_CERT_FILE: Option<PathBuf> = Flag::new("peer-client-cert-file", "PATH", optional);

    /// Key file of that certificate
    PEER_CLIENT_KEY_FILE: Option<PathBuf> = Flag::new("peer-client-key-file", "PATH", optional);

    /// CRL file for member certificates: one list in DER, or several in PEM
    PEER_CRL_FILE: Option<PathBuf> = Flag::new("peer-crl-file", "PATH", optional);

    /// Common names, comma-separated; a member's certificate must have one of them
    PEER_CERT_ALLOWED_CN: Vec<String> =
        Flag::new("peer-cert-allowed-cn", "NAMES", list).key("peer-transport-security", "allowed-cn");

    /// Host names, comma-separated; a member's certificate must be valid for one of them
    PEER_CERT_ALLOWED_HOSTNAME: Vec<String> =
        Flag::new("peer-cert-allowed-hostname", "HOSTS", list).key("peer-transport-security", "allowed-hostname");

    /// Encrypt connections between members with a generated self-signed certificate. It does not authenticate them: anyone
    /// who can reach the peer port can join the cluster
    PEER_AUTO_TLS: bool = Flag::switch("peer-auto-tls").default("false");

    /// Validity of generated certificates, in years
    SELF_SIGNED_CERT_VALIDITY: u64 = Flag::new("self-signed-cert-validity", "YEARS", nonzero::<100>).default("1");

    /// Cipher suites for TLS 1.2, comma-separated, named like TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256. Those of TLS 1.3 are
    /// always enabled [default: all secure ones]
    CIPHER_SUITES: Vec<String> = Flag::new("cipher-suites", "NAMES", list);

    /// Minimum TLS version: TLS1.2 or TLS1.3
    TLS_MIN_VERSION: Version = Flag::new("tls-min-version", "VERSION", |flag, text| {
        choose(flag, text, &[("TLS1.2", Version::Tls12), ("TLS1.3", Version::Tls13)])
    }).default("TLS1.2");

    /// Maximum TLS version: TLS1.2 or TLS1.3
    TLS_MAX_VERSION: Version = Flag::new("tls-max-version", "VERSION", |flag, text| {
        choose(flag, text, &[("TLS1.2", Version::Tls12), ("TLS1.3", Version::Tls13)])
    }).default("TLS1.3");
}
