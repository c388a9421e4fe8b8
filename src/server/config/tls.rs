//! Flags for TLS: for clients, for members, and for both.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::urls::{self, Address, ListenUrl};
use super::{ConfigError, choice, flag, switch};
use super::{number, value::bounded_usize};
use crate::tls::{
    self, AllowedNames, ClientTls, IdentityFiles, Protocol, SelfSigned, ServerTls, Version,
};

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

/// All values are text, as in [`super::ServerArgs`].
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "TLS")]
pub struct TlsArgs {
    /// Certificate file for clients, followed by intermediate certificates. All TLS files are in PEM format and
    /// are reloaded when they change
    #[arg(long, value_name = "PATH")]
    cert_file: Option<String>,

    /// Key file of that certificate
    #[arg(long, value_name = "PATH")]
    key_file: Option<String>,

    /// File with the authorities that must have signed the clients' certificates
    #[arg(long, value_name = "PATH")]
    trusted_ca_file: Option<String>,

    /// Authenticate clients without a login as the user in their certificate's common name [default: false]
    #[arg(
        long,
        value_name = "BOOL",
        num_args(0..=1),
        require_equals = true,
        default_missing_value = "true"
    )]
    client_cert_auth: Option<String>,

    /// File with the revoked certificates of clients
    #[arg(long, value_name = "PATH")]
    client_crl_file: Option<String>,

    /// Host names, comma-separated; a client's certificate must be valid for one of them
    #[arg(long, value_name = "HOSTS")]
    client_cert_allowed_hostname: Option<String>,

    /// Common names, comma-separated; a client's certificate must have one of them
    #[arg(long, value_name = "NAMES")]
    client_cert_allowed_cn: Option<String>,

    /// Encrypt client connections with a generated self-signed certificate. It does not authenticate this
    /// member to clients [default: false]
    #[arg(
        long,
        value_name = "BOOL",
        num_args(0..=1),
        require_equals = true,
        default_missing_value = "true"
    )]
    auto_tls: Option<String>,

    /// Certificate file for other members, used for incoming and outgoing connections
    #[arg(long, value_name = "PATH")]
    peer_cert_file: Option<String>,

    /// Key file of that certificate
    #[arg(long, value_name = "PATH")]
    peer_key_file: Option<String>,

    /// File with the authorities that must have signed the certificates of other members [default for outgoing
    /// connections: those of the system]
    #[arg(long, value_name = "PATH")]
    peer_trusted_ca_file: Option<String>,

    /// Refuse to start without --peer-trusted-ca-file [default: false]
    #[arg(
        long,
        value_name = "BOOL",
        num_args(0..=1),
        require_equals = true,
        default_missing_value = "true"
    )]
    peer_client_cert_auth: Option<String>,

    /// Another certificate file for outgoing connections to members
    #[arg(long, value_name = "PATH")]
    peer_client_cert_file: Option<String>,

    /// Key file of that certificate
    #[arg(long, value_name = "PATH")]
    peer_client_key_file: Option<String>,

    /// File with the revoked certificates of members
    #[arg(long, value_name = "PATH")]
    peer_crl_file: Option<String>,

    /// Common names, comma-separated; a member's certificate must have one of them
    #[arg(long, value_name = "NAMES")]
    peer_cert_allowed_cn: Option<String>,

    /// Host names, comma-separated; a member's certificate must be valid for one of them
    #[arg(long, value_name = "HOSTS")]
    peer_cert_allowed_hostname: Option<String>,

    /// Encrypt connections between members with a generated self-signed certificate. It does not authenticate
    /// them: anyone who can reach the peer port can take part in the cluster [default: false]
    #[arg(
        long,
        value_name = "BOOL",
        num_args(0..=1),
        require_equals = true,
        default_missing_value = "true"
    )]
    peer_auto_tls: Option<String>,

    /// Validity of generated certificates, in years [default: 1]
    #[arg(long, value_name = "YEARS")]
    self_signed_cert_validity: Option<String>,

    /// Cipher suites for TLS 1.2, comma-separated, named like TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256. Those of
    /// TLS 1.3 are always enabled [default: all secure ones]
    #[arg(long, value_name = "NAMES")]
    cipher_suites: Option<String>,

    /// Minimum TLS version: TLS1.2 or TLS1.3 [default: TLS1.2]
    #[arg(long, value_name = "VERSION")]
    tls_min_version: Option<String>,

    /// Maximum TLS version: TLS1.2 or TLS1.3 [default: TLS1.3]
    #[arg(long, value_name = "VERSION")]
    tls_max_version: Option<String>,
}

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

/// Whether to generate a certificate if no files are given.
struct AutoTls {
    flag: &'static str,
    /// Below the data directory, as in etcd.
    folder: &'static str,
    enabled: bool,
}

/// The flags for one kind of incoming connections.
struct ListenerFlags {
    listen: &'static str,
    cert: (&'static str, Option<String>),
    key: (&'static str, Option<String>),
    auto: AutoTls,
    trusted_ca: (&'static str, Option<String>),
    requires_cert: (&'static str, bool),
    revocations: Option<String>,
    allowed: AllowedNames,
    cn_is_user: bool,
}

impl TlsArgs {
    pub(super) fn settings(&mut self) -> [(&'static str, &mut Option<String>); 22] {
        [
            (flag::CERT_FILE, &mut self.cert_file),
            (flag::KEY_FILE, &mut self.key_file),
            (flag::TRUSTED_CA_FILE, &mut self.trusted_ca_file),
            (flag::CLIENT_CERT_AUTH, &mut self.client_cert_auth),
            (flag::CLIENT_CRL_FILE, &mut self.client_crl_file),
            (flag::CLIENT_CERT_ALLOWED_HOSTNAME, &mut self.client_cert_allowed_hostname),
            (flag::CLIENT_CERT_ALLOWED_CN, &mut self.client_cert_allowed_cn),
            (flag::AUTO_TLS, &mut self.auto_tls),
            (flag::PEER_AUTO_TLS, &mut self.peer_auto_tls),
            (flag::SELF_SIGNED_VALIDITY, &mut self.self_signed_cert_validity),
            (flag::PEER_CERT_FILE, &mut self.peer_cert_file),
            (flag::PEER_KEY_FILE, &mut self.peer_key_file),
            (flag::PEER_TRUSTED_CA_FILE, &mut self.peer_trusted_ca_file),
            (flag::PEER_CLIENT_CERT_AUTH, &mut self.peer_client_cert_auth),
            (flag::PEER_CLIENT_CERT_FILE, &mut self.peer_client_cert_file),
            (flag::PEER_CLIENT_KEY_FILE, &mut self.peer_client_key_file),
            (flag::PEER_CRL_FILE, &mut self.peer_crl_file),
            (flag::PEER_CERT_ALLOWED_CN, &mut self.peer_cert_allowed_cn),
            (flag::PEER_CERT_ALLOWED_HOSTNAME, &mut self.peer_cert_allowed_hostname),
            (flag::CIPHER_SUITES, &mut self.cipher_suites),
            (flag::TLS_MIN_VERSION, &mut self.tls_min_version),
            (flag::TLS_MAX_VERSION, &mut self.tls_max_version),
        ]
    }

    /// # Errors
    ///
    /// The first invalid flag; a URL that requires TLS without a certificate; a certificate without such a URL.
    pub(super) fn check(
        mut self,
        context: &TlsContext,
        warnings: &mut Vec<String>,
    ) -> Result<Tls, ConfigError> {
        for (_, setting) in self.settings() {
            // As in etcd, an empty value counts as not given.
            *setting = setting.take().filter(|text| !text.is_empty());
        }
        let protocol =
            protocol(self.cipher_suites, self.tls_min_version, self.tls_max_version, warnings)?;
        let cn_is_user = switch(flag::CLIENT_CERT_AUTH, self.client_cert_auth, false)?;
        let years = number(flag::SELF_SIGNED_VALIDITY, self.self_signed_cert_validity, 1, 0..=100)?;
        // As in etcd, zero means the default.
        let template = CertificateTemplate { context, years: bounded_usize(years).max(1) };
        let mut self_signed = Vec::new();
        let clients = ListenerFlags {
            listen: flag::LISTEN_CLIENT_URLS,
            cert: (flag::CERT_FILE, self.cert_file),
            key: (flag::KEY_FILE, self.key_file),
            auto: AutoTls {
                flag: flag::AUTO_TLS,
                folder: "client",
                enabled: switch(flag::AUTO_TLS, self.auto_tls, false)?,
            },
            trusted_ca: (flag::TRUSTED_CA_FILE, self.trusted_ca_file),
            requires_cert: (flag::CLIENT_CERT_AUTH, cn_is_user),
            revocations: self.client_crl_file,
            allowed: allowed(
                (flag::CLIENT_CERT_ALLOWED_CN, self.client_cert_allowed_cn),
                (flag::CLIENT_CERT_ALLOWED_HOSTNAME, self.client_cert_allowed_hostname),
            )?,
            cn_is_user,
        };
        if cn_is_user && !context.clients.iter().any(|url| url.is_secure) {
            let (flag, listen) = (flag::CLIENT_CERT_AUTH, flag::LISTEN_CLIENT_URLS);
            return Err(ConfigError::NotSecure { flag, listen });
        }
        let clients = clients.check(
            &[context.clients, context.metrics].concat(),
            &protocol,
            &template,
            &mut self_signed,
        )?;

        let requires_cert = switch(flag::PEER_CLIENT_CERT_AUTH, self.peer_client_cert_auth, false)?;
        let allowed = allowed(
            (flag::PEER_CERT_ALLOWED_CN, self.peer_cert_allowed_cn),
            (flag::PEER_CERT_ALLOWED_HOSTNAME, self.peer_cert_allowed_hostname),
        )?;
        let uses_auto_tls = switch(flag::PEER_AUTO_TLS, self.peer_auto_tls, false)?;
        // No authority has signed the generated certificates.
        let skip_verify =
            uses_auto_tls && self.peer_cert_file.is_none() && self.peer_trusted_ca_file.is_none();
        let trusted_ca = self.peer_trusted_ca_file.clone().map(PathBuf::from);
        let peers = ListenerFlags {
            listen: flag::LISTEN_PEER_URLS,
            cert: (flag::PEER_CERT_FILE, self.peer_cert_file),
            key: (flag::PEER_KEY_FILE, self.peer_key_file),
            auto: AutoTls { flag: flag::PEER_AUTO_TLS, folder: "peer", enabled: uses_auto_tls },
            trusted_ca: (flag::PEER_TRUSTED_CA_FILE, self.peer_trusted_ca_file),
            requires_cert: (flag::PEER_CLIENT_CERT_AUTH, requires_cert),
            revocations: self.peer_crl_file,
            allowed: allowed.clone(),
            cn_is_user: false,
        };
        let peers = peers.check(context.peers, &protocol, &template, &mut self_signed)?;
        let client_identity = identity(
            (flag::PEER_CLIENT_CERT_FILE, self.peer_client_cert_file),
            (flag::PEER_CLIENT_KEY_FILE, self.peer_client_key_file),
        )?;
        let dials_with_tls =
            peers.is_some() || context.members.iter().any(|url| urls::is_secure(url));
        let identity =
            client_identity.or_else(|| peers.as_ref().map(|peers| peers.identity.clone()));
        let outgoing = dials_with_tls.then_some(ClientTls {
            identity,
            trusted_ca,
            // The leader connects to the others, so a revoked member must be refused in this direction, too.
            revocations: peers.as_ref().and_then(|peers| peers.revocations.clone()),
            skip_verify,
            allowed,
            protocol,
        });
        Ok(Tls { clients, peers, outgoing, self_signed })
    }
}

/// The contents of generated certificates.
struct CertificateTemplate<'a> {
    context: &'a TlsContext<'a>,
    years: usize,
}

impl ListenerFlags {
    fn check(
        self,
        urls: &[ListenUrl],
        protocol: &Protocol,
        template: &CertificateTemplate,
        self_signed: &mut Vec<SelfSigned>,
    ) -> Result<Option<ServerTls>, ConfigError> {
        let (cert_flag, key_flag) = (self.cert.0, self.key.0);
        let (ca_flag, trusted_ca) = self.trusted_ca;
        let (auth_flag, requires_cert) = self.requires_cert;
        let identity = identity(self.cert, self.key)?;
        let secure = urls.iter().find(|url| url.is_secure);
        let Some(url) = secure else {
            // Otherwise clients would connect without encryption although the operator relies on TLS.
            let wants = [
                (cert_flag, identity.is_some()),
                (self.auto.flag, self.auto.enabled),
                (ca_flag, trusted_ca.is_some()),
                (auth_flag, requires_cert),
            ];
            return match wants.into_iter().find(|(_, wants)| *wants) {
                Some((flag, _)) => Err(ConfigError::NotSecure { flag, listen: self.listen }),
                None => Ok(None),
            };
        };
        let identity = match identity {
            // As in etcd, a given certificate takes precedence over a generated one.
            Some(identity) => identity,
            None if self.auto.enabled => {
                let folder = template.context.data_dir.join("fixtures").join(self.auto.folder);
                let files =
                    IdentityFiles { cert: folder.join("cert.pem"), key: folder.join("key.pem") };
                let (hosts, years) = (template.context.hosts(), template.years);
                self_signed.push(SelfSigned { files: files.clone(), hosts, years });
                files
            }
            None => {
                let (url, cert, key) = (url.to_string(), cert_flag, key_flag);
                return Err(ConfigError::NoCertificate { url, cert, key });
            }
        };
        if trusted_ca.is_none() {
            let wants = [
                requires_cert.then(|| format!("--{auth_flag}")),
                self.revocations.is_some().then(|| "a list of revoked certificates".to_owned()),
                (self.allowed != AllowedNames::All).then(|| "a list of allowed names".to_owned()),
            ];
            if let Some(wants) = wants.into_iter().flatten().next() {
                return Err(ConfigError::NoAuthority { wants, flag: ca_flag });
            }
        }
        Ok(Some(ServerTls {
            identity,
            trusted_ca: trusted_ca.map(PathBuf::from),
            revocations: self.revocations.map(PathBuf::from),
            allowed: self.allowed,
            cn_is_user: self.cn_is_user,
            protocol: protocol.clone(),
        }))
    }
}

fn identity(
    (cert_flag, cert): (&'static str, Option<String>),
    (key_flag, key): (&'static str, Option<String>),
) -> Result<Option<IdentityFiles>, ConfigError> {
    match (cert, key) {
        (Some(cert), Some(key)) => Ok(Some(IdentityFiles { cert: cert.into(), key: key.into() })),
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
    (cn_flag, common): (&'static str, Option<String>),
    (host_flag, hosts): (&'static str, Option<String>),
) -> Result<AllowedNames, ConfigError> {
    match (names(common), names(hosts)) {
        (Some(_), Some(_)) => {
            Err(ConfigError::ConflictingAllowLists { one: cn_flag, other: host_flag })
        }
        (Some(names), None) => Ok(AllowedNames::Common(names)),
        (None, Some(hosts)) => Ok(AllowedNames::Hosts(hosts)),
        (None, None) => Ok(AllowedNames::All),
    }
}

fn names(given: Option<String>) -> Option<Vec<String>> {
    given.map(|text| urls::split(&text).map(str::to_owned).collect())
}

fn protocol(
    suites: Option<String>,
    min_version: Option<String>,
    max_version: Option<String>,
    warnings: &mut Vec<String>,
) -> Result<Protocol, ConfigError> {
    let versions = "TLS1.2, TLS1.3";
    let max_version = max_version.or_else(|| Some("TLS1.3".to_owned()));
    let min_version = choice(flag::TLS_MIN_VERSION, min_version, versions)?;
    let max_version: Version = choice(flag::TLS_MAX_VERSION, max_version, versions)?;
    if max_version < min_version {
        return Err(ConfigError::EmptyTlsVersionRange);
    }
    let known: Vec<_> = tls::cipher_suites().collect();
    let unknown = |name: &str| {
        let names: Vec<&str> = known.iter().map(|(name, _)| name.as_str()).collect();
        ConfigError::CipherSuite { name: name.to_owned(), known: names.join(", ") }
    };
    let (weak, names): (Vec<&str>, Vec<&str>) = urls::split(suites.as_deref().unwrap_or_default())
        .partition(|name| WEAK_CIPHER_SUITES.contains(name));
    if let Some(first) = weak.first() {
        // An empty list would enable all suites.
        if names.is_empty() {
            return Err(unknown(first));
        }
        warnings.push(format!(
            "--{}: ignoring {}, which Holdfast does not offer: clients need one of the other suites",
            flag::CIPHER_SUITES,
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
            let protocol = protocol(Some(list.to_owned()), None, None, &mut warnings);
            protocol.map(|it| it.cipher_suites.len()).map_err(|error| error.to_string())
        };
        let (weak, good) = (WEAK_CIPHER_SUITES.join(","), "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256");
        assert_eq!(suites(&format!("{weak},{good}")), Ok(1));
        assert!(suites(&weak).unwrap_err().contains(good));
        assert!(suites(&format!("TLS_MISSPELLED,{good}")).unwrap_err().contains("TLS_MISSPELLED"));
        assert!(matches!(&warnings[..], [only] if only.contains("TLS_RSA_WITH_RC4_128_SHA")));
    }
}
