//! Which certificates of members are accepted: the same as by the commands.
//!
//! Beyond the TLS library's rules, those are a certificate that is itself trusted, as one of `openssl req -x509`, one
//! for any purpose, and one for a name such as `*.service`.

use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    self, CertificateError, DigitallySignedStruct, OtherError, RootCertStore, SignatureScheme,
};
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, VerifiedPath};
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc5280::{ANY_EXTENDED_KEY_USAGE, ID_KP_SERVER_AUTH};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{ExtendedKeyUsage, SubjectAltName};

type Certificate = CertificateInner<Raw>;

#[derive(Debug)]
pub(crate) struct Trust {
    /// The trusted certificates, and the same as anchors. `None` accepts any server that has its certificate's key.
    pub listed: Option<(Vec<CertificateDer<'static>>, RootCertStore)>,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some((listed, anchors)) = &self.listed else {
            return Ok(ServerCertVerified::assertion());
        };
        let parsed = usable(presented, now)?;
        if !listed.contains(presented) {
            let check = |path: &VerifiedPath<'_>| {
                let is_usable =
                    path.intermediate_certificates().all(|it| usable(&it.der(), now).is_ok());
                is_usable.then_some(()).ok_or(webpki::Error::UnknownIssuer)
            };
            let (all, roots) = (self.algorithms.all, &anchors.roots);
            let found = EndEntityCert::try_from(presented).and_then(|it| {
                it.verify_for_usage(all, roots, intermediates, now, AnyPurpose, None, Some(&check))
                    .map(drop)
            });
            found.map_err(|error| match error {
                webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
                other => CertificateError::Other(OtherError(Arc::new(other))),
            })?;
        }
        if !has_wildcard_for(&parsed, name) {
            verify_server_name(&ParsedCertificate::try_from(presented)?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Parses a certificate, and checks its dates and its purpose.
fn usable(encoded: &[u8], now: UnixTime) -> Result<Certificate, CertificateError> {
    let parsed = Certificate::from_der(encoded).map_err(|_| CertificateError::BadEncoding)?;
    let (fields, allowed) = (parsed.tbs_certificate(), [ID_KP_SERVER_AUTH, ANY_EXTENDED_KEY_USAGE]);
    let purposes =
        fields.get_extension::<ExtendedKeyUsage>().map_err(|_| CertificateError::BadEncoding)?;
    if now.as_secs() < fields.validity().not_before.to_unix_duration().as_secs() {
        Err(CertificateError::NotValidYet)
    } else if now.as_secs() > fields.validity().not_after.to_unix_duration().as_secs() {
        Err(CertificateError::Expired)
    } else if purposes
        .is_some_and(|(_, purposes)| !purposes.0.iter().any(|it| allowed.contains(it)))
    {
        Err(CertificateError::InvalidPurpose)
    } else {
        Ok(parsed)
    }
}

fn has_wildcard_for(certificate: &Certificate, name: &ServerName<'_>) -> bool {
    let ServerName::DnsName(host) = name else { return false };
    let Some((_, parent)) = host.as_ref().trim_end_matches('.').split_once('.') else {
        return false;
    };
    let Ok(Some((_, SubjectAltName(names)))) = certificate.tbs_certificate().get_extension() else {
        return false;
    };
    let wanted = format!("*.{parent}");
    names.iter().any(
        |it| matches!(it, GeneralName::DnsName(it) if it.as_str().eq_ignore_ascii_case(&wanted)),
    )
}

/// Leaves purposes to [`usable`].
struct AnyPurpose;

impl ExtendedKeyUsageValidator for AnyPurpose {
    fn validate(&self, _: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        Ok(())
    }
}
