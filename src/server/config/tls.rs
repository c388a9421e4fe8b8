//! Flags for TLS: for clients, for members, and for both.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::flag::Flag;
use super::urls::{self, Address, ListenUrl};
use super::{ConfigError, ServerArgs, flags};
use crate::tls::{self, AllowedNames, ClientTls, IdentityFiles, Protocol, SelfSigned, ServerTls};

/// The cipher suites that etcd takes and the TLS library lacks, because they have known weaknesses.
const WEAK_CIPHER_SUITES: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// The TLS settings of a member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tls {
    /// For connections from clients by `https`.
    pub clients: Option<ServerTls>,
    /// For connections from members by `https`.
    pub peers: Option<ServerTls>,
    /// For connections to members by `https`.
    pub outgoing: Option<ClientTls>,
    /// Certificates to generate before the others are loaded.
    pub self_signed: Vec<SelfSigned>,
}

/// The URLs that determine where TLS is used.
pub(super) struct TlsContext<'a> {
    pub clients: &'a [ListenUrl],
    pub metrics: &'a [ListenUrl],
    pub peers: &'a [ListenUrl],
    /// The URLs of all members known at the start.
    pub members: Vec<&'a String>,
    /// The URLs at which clients and members reach this member.
    pub advertised: Vec<&'a String>,
    pub data_dir: &'a Path,
}

impl TlsContext<'_> {
    /// The names and addresses for which a certificate of this member should be valid.
    fn hosts(&self) -> Vec<String> {
        let listening = [self.clients, self.metrics, self.peers].concat();
        let listening = listening.into_iter().filter_map(|url| match url.address {
            Address::Tcp(address) if !address.ip().is_unspecified() => {
                Some(address.ip().to_string())
            }
            _ => None,
        });
        let advertised = self.advertised.iter().filter_map(|url| urls::host(url));
        let local = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
        let hosts: BTreeSet<String> =
            local.into_iter().chain(listening).chain(advertised).collect();
        hosts.into_iter().collect()
    }
}

type PathFlag = Flag<Option<PathBuf>>;

/// The flags for one kind of incoming connections.
struct ListenerFlags {
    listen: Flag<Vec<ListenUrl>>,
    cert: PathFlag,
    key: PathFlag,
    /// Whether to generate a certificate if no files are given.
    auto: Flag<bool>,
    /// Its folder below the data directory, as in etcd.
    auto_folder: &'static str,
    trusted_ca: PathFlag,
    requires_cert: Flag<bool>,
    revocations: PathFlag,
}

const FOR_CLIENTS: ListenerFlags = ListenerFlags {
    listen: flags::LISTEN_CLIENT_URLS,
    cert: flags::CERT_FILE,
    key: flags::KEY_FILE,
    auto: flags::AUTO_TLS,
    auto_folder: "client",
    trusted_ca: flags::TRUSTED_CA_FILE,
    requires_cert: flags::CLIENT_CERT_AUTH,
    revocations: flags::CLIENT_CRL_FILE,
};

const FOR_PEERS: ListenerFlags = ListenerFlags {
    listen: flags::LISTEN_PEER_URLS,
    cert: flags::PEER_CERT_FILE,
    key: flags::PEER_KEY_FILE,
    auto: flags::PEER_AUTO_TLS,
    auto_folder: "peer",
    trusted_ca: flags::PEER_TRUSTED_CA_FILE,
    requires_cert: flags::PEER_CLIENT_CERT_AUTH,
    revocations: flags::PEER_CRL_FILE,
};

/// # Errors
///
/// The first invalid flag; a URL that requires TLS without a certificate; a certificate without such a URL.
pub(super) fn check(
    args: &ServerArgs,
    context: &TlsContext,
    warnings: &mut Vec<String>,
) -> Result<Tls, ConfigError> {
    let protocol = protocol(args, warnings)?;
    let cn_is_user = args.get(flags::CLIENT_CERT_AUTH)?;
    let years = args.get(flags::SELF_SIGNED_CERT_VALIDITY)? as usize;
    let mut listeners =
        Listeners { args, context, protocol: &protocol, years, self_signed: Vec::new() };
    let names = allowed(args, flags::CLIENT_CERT_ALLOWED_CN, flags::CLIENT_CERT_ALLOWED_HOSTNAME)?;
    if cn_is_user && !context.clients.iter().any(|url| url.is_secure) {
        let (flag, listen) = (flags::CLIENT_CERT_AUTH.name(), flags::LISTEN_CLIENT_URLS.name());
        return Err(ConfigError::NotSecure { flag, listen });
    }
    let clients =
        listeners.check(FOR_CLIENTS, &[context.clients, context.metrics].concat(), names)?;
    let clients = clients.map(|clients| ServerTls { cn_is_user, ..clients });

    let allowed = allowed(args, flags::PEER_CERT_ALLOWED_CN, flags::PEER_CERT_ALLOWED_HOSTNAME)?;
    let peers = listeners.check(FOR_PEERS, context.peers, allowed.clone())?;
    let self_signed = listeners.self_signed;
    let trusted_ca = args.get(flags::PEER_TRUSTED_CA_FILE)?;
    // No authority has signed the generated certificates.
    let skip_verify = args.get(flags::PEER_AUTO_TLS)?
        && args.get(flags::PEER_CERT_FILE)?.is_none()
        && trusted_ca.is_none();
    let client_identity =
        identity(args, flags::PEER_CLIENT_CERT_FILE, flags::PEER_CLIENT_KEY_FILE)?;
    let dials_with_tls = peers.is_some() || context.members.iter().any(|url| urls::is_secure(url));
    let outgoing = dials_with_tls.then_some(ClientTls {
        identity: client_identity.or_else(|| peers.as_ref().map(|peers| peers.identity.clone())),
        trusted_ca,
        // The leader connects to the others, so a revoked member must be refused in this direction, too.
        revocations: peers.as_ref().and_then(|peers| peers.revocations.clone()),
        skip_verify,
        allowed,
        protocol,
    });
    Ok(Tls { clients, peers, outgoing, self_signed })
}

/// What both kinds of incoming connections share.
struct Listeners<'a> {
    args: &'a ServerArgs,
    context: &'a TlsContext<'a>,
    protocol: &'a Protocol,
    /// The validity of generated certificates.
    years: usize,
    self_signed: Vec<SelfSigned>,
}

impl Listeners<'_> {
    fn check(
        &mut self,
        flags: ListenerFlags,
        urls: &[ListenUrl],
        allowed: AllowedNames,
    ) -> Result<Option<ServerTls>, ConfigError> {
        let (args, cert, key) = (self.args, flags.cert.name(), flags.key.name());
        let (auto_flag, ca_flag, auth_flag) =
            (flags.auto.name(), flags.trusted_ca.name(), flags.requires_cert.name());
        let (is_auto, requires_cert) = (args.get(flags.auto)?, args.get(flags.requires_cert)?);
        let (trusted_ca, revocations) = (args.get(flags.trusted_ca)?, args.get(flags.revocations)?);
        let identity = identity(args, flags.cert, flags.key)?;
        let Some(url) = urls.iter().find(|url| url.is_secure) else {
            // Otherwise clients would connect without encryption although the operator relies on TLS.
            let wants = [
                (cert, identity.is_some()),
                (auto_flag, is_auto),
                (ca_flag, trusted_ca.is_some()),
                (auth_flag, requires_cert),
            ];
            return match wants.into_iter().find(|(_, wants)| *wants) {
                Some((flag, _)) => {
                    Err(ConfigError::NotSecure { flag, listen: flags.listen.name() })
                }
                None => Ok(None),
            };
        };
        let identity = match identity {
            // As in etcd, a given certificate takes precedence over a generated one.
            Some(identity) => identity,
            None if is_auto => {
                let folder = self.context.data_dir.join("fixtures").join(flags.auto_folder);
                let files =
                    IdentityFiles { cert: folder.join("cert.pem"), key: folder.join("key.pem") };
                let (hosts, years) = (self.context.hosts(), self.years);
                self.self_signed.push(SelfSigned { files: files.clone(), hosts, years });
                files
            }
            None => return Err(ConfigError::NoCertificate { url: url.to_string(), cert, key }),
        };
        if trusted_ca.is_none() {
            let wants = [
                requires_cert.then(|| format!("--{auth_flag}")),
                revocations.is_some().then(|| "a list of revoked certificates".to_owned()),
                (allowed != AllowedNames::All).then(|| "a list of allowed names".to_owned()),
            ];
            if let Some(wants) = wants.into_iter().flatten().next() {
                return Err(ConfigError::NoAuthority { wants, flag: ca_flag });
            }
        }
        let protocol = self.protocol.clone();
        Ok(Some(ServerTls {
            identity,
            trusted_ca,
            revocations,
            allowed,
            cn_is_user: false,
            protocol,
        }))
    }
}

fn identity(
    args: &ServerArgs,
    cert: PathFlag,
    key: PathFlag,
) -> Result<Option<IdentityFiles>, ConfigError> {
    let (cert_flag, key_flag) = (cert.name(), key.name());
    match (args.get(cert)?, args.get(key)?) {
        (Some(cert), Some(key)) => Ok(Some(IdentityFiles { cert, key })),
        (None, None) => Ok(None),
        (Some(_), None) => {
            Err(ConfigError::IncompleteKeyPair { given: cert_flag, missing: key_flag })
        }
        (None, Some(_)) => {
            Err(ConfigError::IncompleteKeyPair { given: key_flag, missing: cert_flag })
        }
    }
}

fn allowed(
    args: &ServerArgs,
    common: Flag<Vec<String>>,
    hosts: Flag<Vec<String>>,
) -> Result<AllowedNames, ConfigError> {
    let (one, other) = (common.name(), hosts.name());
    match (args.if_given(common)?, args.if_given(hosts)?) {
        (Some(_), Some(_)) => Err(ConfigError::ConflictingAllowLists { one, other }),
        (Some(names), None) => Ok(AllowedNames::Common(names)),
        (None, Some(hosts)) => Ok(AllowedNames::Hosts(hosts)),
        (None, None) => Ok(AllowedNames::All),
    }
}

fn protocol(args: &ServerArgs, warnings: &mut Vec<String>) -> Result<Protocol, ConfigError> {
    let (min_version, max_version) =
        (args.get(flags::TLS_MIN_VERSION)?, args.get(flags::TLS_MAX_VERSION)?);
    if max_version < min_version {
        return Err(ConfigError::EmptyTlsVersionRange);
    }
    let suites = args.get(flags::CIPHER_SUITES)?;
    let known: Vec<_> = tls::cipher_suites().collect();
    let unknown = |name: &str| {
        let names: Vec<&str> = known.iter().map(|(name, _)| name.as_str()).collect();
        ConfigError::CipherSuite { name: name.to_owned(), known: names.join(", ") }
    };
    let (weak, names): (Vec<&str>, Vec<&str>) =
        suites.iter().map(String::as_str).partition(|name| WEAK_CIPHER_SUITES.contains(name));
    if let Some(first) = weak.first() {
        // An empty list would enable all suites.
        if names.is_empty() {
            return Err(unknown(first));
        }
        warnings.push(format!(
            "--{}: ignoring {}, which Holdfast does not offer: clients need one of the other suites",
            flags::CIPHER_SUITES.name(),
            weak.join(", ")
        ));
    }
    let mut cipher_suites = Vec::new();
    for name in names {
        // Go also accepts the names of ChaCha20 suites without the suffix `_SHA256`.
        let matches_name = |known: &str| {
            known.strip_prefix(name).is_some_and(|rest| matches!(rest, "" | "_SHA256"))
        };
        let found = known.iter().find(|(known, _)| matches_name(known));
        cipher_suites.push(found.ok_or_else(|| unknown(name))?.1);
    }
    Ok(Protocol { min_version, max_version, cipher_suites })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weak_cipher_suites_are_ignored_with_a_warning_if_another_remains() {
        let mut warnings = Vec::new();
        let mut suites = |list: &str| {
            let given = [(flags::CIPHER_SUITES.name(), list.to_owned())].into();
            let protocol = protocol(&ServerArgs { given, folder: None }, &mut warnings);
            protocol.map(|it| it.cipher_suites.len()).map_err(|error| error.to_string())
        };
        let (weak, good) = (WEAK_CIPHER_SUITES.join(","), "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256");
        assert_eq!(suites(&format!("{weak},{good}")), Ok(1));
        assert!(suites(&weak).unwrap_err().contains(good));
        assert!(suites(&format!("TLS_MISSPELLED,{good}")).unwrap_err().contains("TLS_MISSPELLED"));
        assert!(matches!(&warnings[..], [only] if only.contains("TLS_RSA_WITH_RC4_128_SHA")));
    }
}
