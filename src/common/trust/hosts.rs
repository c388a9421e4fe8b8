//! The hosts for which a certificate is valid.

use tokio_rustls::rustls::Error;
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::server::ParsedCertificate;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

use super::CertificateInfo;

/// Checks that `certificate` is valid for `host`.
///
/// webpki requires two labels behind a wildcard. One is enough here, as in etcd, because the Pods of a
/// Kubernetes service reach each other as `POD.SERVICE`.
pub fn verify_host(certificate: &CertificateDer, host: &ServerName) -> Result<(), Error> {
    verify_server_name(&ParsedCertificate::try_from(certificate)?, host).or_else(|error| {
        if let ServerName::DnsName(host) = host
            && let Some((_, parent)) = host.as_ref().trim_end_matches('.').split_once('.')
            && has_dns_name(certificate, &format!("*.{parent}"))
        {
            return Ok(());
        }
        Err(error)
    })
}

/// Whether `certificate` has this very name. A wildcard matches only itself.
pub fn has_dns_name(certificate: &CertificateDer, wanted: &str) -> bool {
    let Some(info) = CertificateInfo::parse(certificate) else { return false };
    let Ok(Some((_, SubjectAltName(names)))) = info.fields().get_extension() else { return false };
    names.iter().any(
        |name| matches!(name, GeneralName::DnsName(name) if name.as_str().eq_ignore_ascii_case(wanted)),
    )
}
