//! The names in a certificate, and which of them are allowed.

use std::io;

use holdfast_common::trust::{CertificateInfo, has_dns_name, verify_host};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Tag, Tagged as _};
use x509_cert::ext::pkix::name::DirectoryString;

/// Restricts valid certificates to certain names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum AllowedNames {
    #[default]
    All,
    /// Certificates with one of these common names.
    Common(Vec<String>),
    /// Certificates that are valid for one of these hosts.
    Hosts(Vec<String>),
}

impl AllowedNames {
    /// # Errors
    ///
    /// `PermissionDenied` if the certificate is not allowed, or is missing although names are restricted.
    pub fn check(&self, peer_cert: Option<&CertificateDer>) -> io::Result<()> {
        if self.includes(peer_cert) {
            return Ok(());
        }
        let text = match peer_cert.map(common_name) {
            None => "a certificate is required, but none was presented".to_owned(),
            Some(None) => "a certificate without a common name is not allowed".to_owned(),
            Some(Some(name)) => {
                format!("the certificate of {name:?} is not one of the allowed certificates")
            }
        };
        Err(io::Error::new(io::ErrorKind::PermissionDenied, text))
    }

    fn includes(&self, peer_cert: Option<&CertificateDer>) -> bool {
        match self {
            AllowedNames::All => true,
            AllowedNames::Common(names) => {
                peer_cert.and_then(common_name).is_some_and(|name| names.contains(&name))
            }
            AllowedNames::Hosts(hosts) => peer_cert
                .is_some_and(|peer_cert| hosts.iter().any(|host| is_valid_for(peer_cert, host))),
        }
    }
}

/// As in etcd, an allowed `host` such as `*.example.com` matches a certificate with that very wildcard.
fn is_valid_for(certificate: &CertificateDer, host: &str) -> bool {
    match ServerName::try_from(host) {
        Ok(name) => verify_host(certificate, &name).is_ok(),
        Err(_) => has_dns_name(certificate, host),
    }
}

/// The common name. As in etcd, the last one if there are several.
pub fn common_name(certificate: &CertificateDer) -> Option<String> {
    let info = CertificateInfo::parse(certificate)?;
    let parts = info.fields().subject().iter();
    let name = &parts.filter(|part| part.oid == COMMON_NAME).last()?.value;
    match name.tag() {
        // RFC 5280 does not allow these types here, but some authorities use them.
        Tag::Ia5String | Tag::NumericString => String::from_utf8(name.value().to_vec()).ok(),
        _ => Some(DirectoryString::try_from(name).ok()?.value().into_owned()),
    }
}
