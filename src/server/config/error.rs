//! Errors in the configuration, with advice.

use super::urls::UrlError;

/// Why the server does not start with the given flags and environment variables. Each message is one line.
///
/// A message names the flag, even if the value came from its environment variable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("the environment variable {0} is not valid UTF-8; set it again or unset it")]
    NotUnicode(String),
    #[error("{variable} has {problem}; remove that from the file that sets it")]
    Garbled { variable: String, problem: &'static str },
    #[error(
        "--holdfast-root-password-hash is not a bcrypt hash; in a shell, put it in single quotes"
    )]
    NotAHash,
    #[error(
        "a security setting has no effect, so this member would admit clients that it should keep out ({0}): \
         correct or remove it. A password for root is set by --holdfast-root-password-hash, or by `holdfast init`"
    )]
    OpenToClients(String),
    #[error(
        "a security setting has no effect, so unauthorized peers could join the cluster ({0}): correct or remove it"
    )]
    OpenToPeers(String),
    #[error("--config-file={path}: {problem}")]
    File { path: String, problem: String },
    #[error("--{flag} is not supported: {reason}; remove it (and {variable})")]
    NotSupported { flag: &'static str, variable: String, reason: &'static str },
    #[error("--{flag}={value:?} is not a whole number; write it like --{flag}={example}")]
    NotANumber { flag: &'static str, value: String, example: u64 },
    #[error("--{flag}={value:?} is not a duration; write it like --{flag}={example}")]
    NotADuration { flag: &'static str, value: String, example: &'static str },
    #[error("--{flag}={value} is out of range; choose {min} to {max}")]
    OutOfRange { flag: &'static str, value: u64, min: u64, max: u64 },
    #[error("--{flag}={value:?} is not one of {choices}; choose one of them")]
    NotAChoice { flag: &'static str, value: String, choices: String },

    #[error(
        "--name={0:?} cannot name a member; choose a name without comma, equals sign or control \
         character, and without a space at either end"
    )]
    Name(String),
    #[error("--name={0:?} has a slash, so it cannot name the data directory; set --data-dir too")]
    NameIsPath(String),
    #[error(
        "--election-timeout={election_ms} must be at least 5 times --heartbeat-interval=\
         {heartbeat_ms}; raise it to {} or lower the heartbeat interval", 5 * heartbeat_ms
    )]
    ElectionTooShort { election_ms: u64, heartbeat_ms: u64 },

    #[error(
        "--auth-token: {problem}; write simple, or jwt,sign-method=METHOD,priv-key=PATH with one of {methods}"
    )]
    AuthToken { problem: String, methods: String },
    #[error("--{flag} has {count} entries; list at most {max}")]
    TooMany { flag: &'static str, count: usize, max: usize },
    #[error("--log-rotation-config-json={json:?}: {problem}; write it like {{\"maxsize\": 100}}")]
    Rotation { json: String, problem: String },

    #[error("--{given} needs --{missing}; set both")]
    IncompleteKeyPair { given: &'static str, missing: &'static str },
    #[error("{url} asks for TLS; set --{cert} and --{key}, or write http")]
    NoCertificate { url: String, cert: &'static str, key: &'static str },
    #[error(
        "--{flag} asks for TLS, but no URL of --{listen} does; write https there, or remove it"
    )]
    NotSecure { flag: &'static str, listen: &'static str },
    #[error("{wants} needs --{flag}; set it too")]
    NoAuthority { wants: String, flag: &'static str },
    #[error("--{one} and --{other} cannot be combined; remove one")]
    ConflictingAllowLists { one: &'static str, other: &'static str },
    #[error("--tls-max-version is older than --tls-min-version; set --tls-max-version=TLS1.3")]
    EmptyTlsVersionRange,
    #[error("--cipher-suites: {name:?} is not one of {known}; choose some of them")]
    CipherSuite { name: String, known: String },

    #[error("--{flag}: {url:?} {problem}")]
    Url { flag: &'static str, url: String, problem: UrlError },
    #[error(
        "--cors: {0:?} is not an origin; write it like https://admin.example:8443, or * for all"
    )]
    NotAnOrigin(String),
    #[error("--{flag} is empty; set at least one URL, like --{flag}={example}")]
    NoUrl { flag: &'static str, example: &'static str },
    #[error("--{flag} lists {url} twice; remove one of them")]
    RepeatedUrl { flag: &'static str, url: String },
    #[error("--{flag}: {one} and {other} cannot both be listened on; remove one of them")]
    Overlapping { flag: &'static str, one: String, other: String },
    #[error("--{one} and --{other} both listen on {address}; move one of them to another port")]
    SharedListener { one: &'static str, other: &'static str, address: String },
    #[error(
        "--advertise-client-urls is required when --listen-client-urls is set explicitly; set it \
         to the URLs at which clients reach this member"
    )]
    AdvertiseClientUrlsMissing,

    #[error(
        "--initial-cluster, --discovery-srv and --discovery-endpoints each list the members; set only one of them"
    )]
    ConflictingMemberSources,
    #[error("--initial-cluster: {0:?} is not NAME=URL; write it like a=http://10.0.0.1:2380")]
    NotAMember(String),
    #[error("--initial-cluster assigns {url} to both {first} and {second}; correct one of them")]
    SharedPeerUrl { url: String, first: String, second: String },
    #[error(
        "--initial-cluster does not list this member, --name={name}, only {listed}; add \
         {name}=PEER_URL or correct --name"
    )]
    NotListed { name: String, listed: String },
    #[error(
        "--initial-cluster has {name} at {in_cluster}, but --initial-advertise-peer-urls is \
         {advertised}; make them equal, or use host names that resolve to the same address"
    )]
    PeerUrlsDiffer { name: String, in_cluster: String, advertised: String },
}
