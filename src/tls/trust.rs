//! Verification of certificates against a file of trusted authorities.
//!
//! `openssl req -x509` creates a CA certificate (CA:TRUE), and many deployments use it for servers and clients as
//! well. The TLS library rejects a CA certificate as an end-entity certificate. These verifiers accept it if the
//! same certificate is in the file: its owner could sign any other certificate anyway.

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use x509_cert::crl::CertificateList;
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::{Decode as _, Encode as _};

use super::certificate::CertificateInfo;
use super::{TlsError, files};

const SERVER_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1");
const CLIENT_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.2");

/// The certificates of a file with authorities.
#[derive(Debug)]
struct Authorities {
    certificates: Vec<CertificateDer<'static>>,
    revoked: Vec<CertificateList>,
}

impl Authorities {
    /// Verifies `peer_cert` if it is an authority in this file. Returns `None` for all others, which the TLS library
    /// verifies.
    fn verify_listed(
        &self,
        peer_cert: &CertificateDer,
        purpose: ObjectIdentifier,
        now: UnixTime,
    ) -> Option<Result<(), Error>> {
        if !self.certificates.iter().any(|certificate| certificate == peer_cert) {
            return None;
        }
        let info = CertificateInfo::parse(peer_cert).filter(CertificateInfo::is_ca)?;
        let (begin, end) = info.validity();
        let now_s = now.as_secs();
        let refused = if now_s < begin.as_secs() {
            Some(CertificateError::NotValidYet)
        } else if now_s > end.as_secs() {
            Some(CertificateError::Expired)
        } else if !info.allows_purpose(purpose) {
            Some(CertificateError::InvalidPurpose)
        } else if self.is_revoked(&info) {
            Some(CertificateError::Revoked)
        } else {
            None
        };
        Some(refused.map_or(Ok(()), |error| Err(error.into())))
    }

    fn is_revoked(&self, info: &CertificateInfo) -> bool {
        let peer_cert = info.certificate().tbs_certificate();
        let lists = self.revoked.iter().map(|list| &list.tbs_cert_list);
        let issuer_lists = lists.filter(|list| list.issuer == *peer_cert.issuer());
        let mut revoked = issuer_lists.flat_map(|list| list.revoked_certificates.iter().flatten());
        revoked.any(|revoked| revoked.serial_number == *peer_cert.serial_number())
    }
}

fn roots(
    path: &Path,
    certificates: &[CertificateDer<'static>],
) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        let added = roots.add(certificate.clone());
        added.map_err(|source| TlsError::Certificate { path: path.to_owned(), source })?;
    }
    Ok(Arc::new(roots))
}

/// Verifies client certificates against the authorities in `path` and their revocation list.
///
/// `own_chain`: the certificate chain of this member. An intermediate authority in it may have signed the list.
///
/// # Errors
///
/// When a file cannot be parsed, or no known authority has signed the list, which would then revoke nothing.
pub fn client_verifier(
    path: &Path,
    revocations: Option<&Path>,
    own_chain: &[CertificateDer<'static>],
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let certificates = files::certificates(path)?;
    let roots = roots(path, &certificates)?;
    let mut inner = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
    let mut revoked = Vec::new();
    if let Some(list) = revocations {
        let failed = |problem| TlsError::Pem { path: list.to_owned(), problem };
        let lists = files::revocations(list)?;
        for der in &lists {
            let parsed =
                CertificateList::from_der(der).map_err(|error| failed(error.to_string()))?;
            if !certificates.iter().chain(own_chain).any(|it| has_signed(it, &parsed, provider)) {
                return Err(failed(format!(
                    "no authority in {} has signed this list, so it would revoke nothing: give the list of \
                     that authority, or add the one that has signed it",
                    path.display()
                )));
            }
            revoked.push(parsed);
        }
        // As in etcd, a certificate is valid unless a list contains it.
        inner = inner.with_crls(lists).allow_unknown_revocation_status();
    }
    let inner = inner.build().map_err(|error| TlsError::Pem {
        path: revocations.unwrap_or(path).to_owned(),
        problem: error.to_string(),
    })?;
    Ok(Arc::new(ClientVerifier { authorities: Authorities { certificates, revoked }, inner }))
}

fn has_signed(
    certificate: &CertificateDer,
    list: &CertificateList,
    provider: &CryptoProvider,
) -> bool {
    let (Some(info), Ok(message)) =
        (CertificateInfo::parse(certificate), list.tbs_cert_list.to_der())
    else {
        return false;
    };
    let key = info.certificate().tbs_certificate().subject_public_key_info();
    let (key, signature) = (key.subject_public_key.raw_bytes(), list.signature.raw_bytes());
    let algorithms = provider.signature_verification_algorithms.all;
    algorithms.iter().any(|it| it.verify_signature(key, &message, signature).is_ok())
}

/// Verifies server certificates against the authorities in `path`.
///
/// # Errors
///
/// When the file cannot be parsed.
pub fn server_verifier(
    path: &Path,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
    let certificates = files::certificates(path)?;
    let roots = roots(path, &certificates)?;
    let inner = WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build();
    let inner = inner
        .map_err(|error| TlsError::Pem { path: path.to_owned(), problem: error.to_string() })?;
    let authorities = Authorities { certificates, revoked: Vec::new() };
    Ok(Arc::new(ServerVerifier { authorities, inner }))
}

#[derive(Debug)]
struct ClientVerifier {
    authorities: Authorities,
    inner: Arc<dyn ClientCertVerifier>,
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        peer_cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match self.authorities.verify_listed(peer_cert, CLIENT_AUTH, now) {
            Some(verified) => verified.map(|()| ClientCertVerified::assertion()),
            None => self.inner.verify_client_cert(peer_cert, intermediates, now),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

#[derive(Debug)]
struct ServerVerifier {
    authorities: Authorities,
    inner: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        peer_cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.authorities.verify_listed(peer_cert, SERVER_AUTH, now) {
            Some(verified) => {
                verified?;
                verify_server_name(&ParsedCertificate::try_from(peer_cert)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            None => self.inner.verify_server_cert(peer_cert, intermediates, name, ocsp, now),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Replaces errors of the TLS library that name only a violated rule by ones that say how to fix the certificate.
pub fn with_remedy(error: std::io::Error) -> std::io::Error {
    let text = error.to_string();
    let remedies = [
        (
            "CaUsedAsEndEntity",
            "the presented certificate is a CA certificate (CA:TRUE) that is not in the file of trusted \
             authorities; add it there, or sign one with basicConstraints=CA:FALSE",
        ),
        (
            "UnsupportedCertVersion",
            "the presented certificate is of X.509 version 1; sign it again with an extension, for \
             example with `openssl x509 -req -extfile FILE`",
        ),
    ];
    match remedies.iter().find(|(rule, _)| text.contains(rule)) {
        Some((_, remedy)) => std::io::Error::new(error.kind(), *remedy),
        None => error,
    }
}
