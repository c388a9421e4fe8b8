//! Verification of the certificate at the other end of a connection, for members, the CLI and the Rust library.
//!
//! A certificate that is itself in the file of trusted ones is admitted, whatever has signed it. That includes the
//! CA certificates of `openssl req -x509`, which many deployments use for servers and clients as well. Any other
//! certificate needs a path to a listed one.
//!
//! webpki finds the path and checks its signatures and name constraints. It takes the listed certificate at
//! the end for a mere key, and ignores key usage. So the rest of RFC 5280, section 6.1, is checked here: every
//! certificate of the path is within its dates, not revoked and allows the purpose, and every signer is an authority.

/// The methods of a verifier that check the signatures of a handshake, with its `algorithms()`.
macro_rules! verify_signatures {
    () => {
        verify_signatures!(verify_tls12_signature);
        verify_signatures!(verify_tls13_signature);

        fn supported_verify_schemes(&self) -> Vec<tokio_rustls::rustls::SignatureScheme> {
            self.algorithms().supported_schemes()
        }
    };
    ($method:ident) => {
        fn $method(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            tokio_rustls::rustls::crypto::$method(
                message,
                certificate,
                signature,
                self.algorithms(),
            )
        }
    };
}

mod certificate;
mod hosts;
mod revocations;
mod unverified;

use std::cell::Cell;
use std::error::Error as StdError;
use std::io;
use std::iter::once;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError,
};
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, VerifiedPath};
use x509_cert::der::oid::ObjectIdentifier;

pub use self::certificate::CertificateInfo;
pub use self::hosts::{has_dns_name, verify_host};
pub use self::revocations::RevocationList;
pub use self::unverified::AnyCertificate;

/// An extended key usage, with its name in OpenSSL.
pub type Purpose = (ObjectIdentifier, &'static str);

pub const SERVER_AUTH: Purpose = (ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1"), "serverAuth");
pub const CLIENT_AUTH: Purpose = (ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.2"), "clientAuth");

/// Trusted certificates and revocation lists. Verifies clients and servers.
#[derive(Debug)]
pub struct Trust {
    listed: Vec<(CertificateDer<'static>, CertificateInfo)>,
    /// The same certificates, in the same order.
    anchors: Vec<TrustAnchor<'static>>,
    /// The issuers by which a client chooses its certificate.
    hints: Vec<DistinguishedName>,
    revocations: Vec<RevocationList>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Trust {
    /// Trusts the `listed` certificates.
    ///
    /// # Errors
    ///
    /// A text that names the first malformed one.
    pub fn new(
        listed: Vec<CertificateDer<'static>>,
        provider: &CryptoProvider,
    ) -> Result<Trust, String> {
        let mut trust = Trust::empty(provider);
        for (number, certificate) in (1..).zip(listed) {
            let malformed = || format!("certificate {number} is malformed; remove or replace it");
            trust.add(certificate).ok_or_else(malformed)?;
        }
        Ok(trust)
    }

    /// Trusts the authorities of the system. `None` if it has none.
    pub fn of_system(provider: &CryptoProvider) -> Option<Trust> {
        let mut trust = Trust::empty(provider);
        for certificate in rustls_native_certs::load_native_certs().certs {
            // Many systems include some certificates that no library can parse.
            trust.add(certificate);
        }
        (!trust.listed.is_empty()).then_some(trust)
    }

    fn empty(provider: &CryptoProvider) -> Trust {
        Trust {
            listed: Vec::new(),
            anchors: Vec::new(),
            hints: Vec::new(),
            revocations: Vec::new(),
            algorithms: provider.signature_verification_algorithms,
        }
    }

    /// Refuses every path with a certificate that one of these lists revokes.
    pub fn except(self, revocations: Vec<RevocationList>) -> Trust {
        Trust { revocations, ..self }
    }

    fn algorithms(&self) -> &WebPkiSupportedAlgorithms {
        &self.algorithms
    }

    /// The trusted certificates.
    pub fn certificates(&self) -> Vec<CertificateDer<'static>> {
        self.listed.iter().map(|(certificate, _)| certificate.clone()).collect()
    }

    /// Returns `None`, and adds nothing, if the certificate is malformed.
    fn add(&mut self, certificate: CertificateDer<'static>) -> Option<()> {
        let info = CertificateInfo::parse(&certificate)?;
        let anchor = webpki::anchor_from_trusted_cert(&certificate).ok()?.to_owned();
        self.hints.push(if info.is_authority() {
            DistinguishedName::in_sequence(&anchor.subject)
        } else {
            info.encoded_issuer()?.into()
        });
        self.anchors.push(anchor);
        self.listed.push((certificate, info));
        Some(())
    }

    /// Whether a listed certificate, or an intermediate authority in this member's `own_chain`, has signed each
    /// revocation list.
    pub fn knows_signers_of_revocations(&self, own_chain: &[CertificateDer]) -> bool {
        let own: Vec<_> = own_chain.iter().filter_map(CertificateInfo::parse).collect();
        let known = || self.listed.iter().map(|(_, info)| info).chain(&own);
        let mut lists = self.revocations.iter();
        lists.all(|list| known().any(|info| list.is_signed_by(info, &self.algorithms)))
    }

    /// Checks all but the names of `peer_cert`.
    pub fn verify(
        &self,
        peer_cert: &CertificateDer,
        intermediates: &[CertificateDer],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        if let Some((_, info)) = self.listed.iter().find(|(listed, _)| listed == peer_cert) {
            return self.check_path(&[info], purpose, now);
        }
        let refusal = Cell::new(None);
        let check = |path: &VerifiedPath| {
            self.check_found(path, purpose, now).map_err(|error| {
                refusal.set(Some(error));
                // webpki then tries other paths: a renewed authority may be listed beside the expired one.
                webpki::Error::UnknownIssuer
            })
        };
        let peer_cert = EndEntityCert::try_from(peer_cert).map_err(from_webpki)?;
        let (algorithms, anchors) = (self.algorithms.all, &self.anchors);
        let path = peer_cert.verify_for_usage(
            algorithms,
            anchors,
            intermediates,
            now,
            AnyPurpose,
            None,
            Some(&check),
        );
        path.map(drop).map_err(|error| refusal.take().unwrap_or_else(|| from_webpki(error)))
    }

    /// Why clients of this crate would refuse a server's `chain` although others accept it, whichever root they trust.
    /// Its authorities are looked for in the chain itself, and among the listed ones.
    pub fn limit_in(mut self, chain: &[CertificateDer<'static>]) -> Option<&'static str> {
        let (own, issuers) = chain.split_first()?;
        let is_root = |it: &&CertificateDer| {
            CertificateInfo::parse(it)
                .is_some_and(|it| it.fields().issuer() == it.fields().subject())
        };
        // The extensions of a trusted certificate are not examined.
        let mut examined = chain.iter().filter(|it| !is_root(it));
        examined.find_map(|it| limit(&EndEntityCert::try_from(it).err()?)).or_else(|| {
            let mut found = |top: Option<&CertificateDer<'static>>| {
                top.map_or(Some(()), |top| self.add(top.clone()))?;
                match self.verify(own, issuers, SERVER_AUTH, UnixTime::now()) {
                    Err(CertificateError::Other(OtherError(cause))) => limit(cause.downcast_ref()?),
                    _ => None,
                }
            };
            found(None).or_else(|| found(issuers.last()))
        })
    }

    fn check_found(
        &self,
        path: &VerifiedPath,
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let presented = once(&**path.end_entity()).chain(path.intermediate_certificates());
        let presented: Option<Vec<_>> =
            presented.map(|certificate| CertificateInfo::parse(&certificate.der())).collect();
        let presented = presented.ok_or(CertificateError::BadEncoding)?;
        let at = self.anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()));
        let (_, anchor) = &self.listed[at.expect("a path ends at one of the given anchors")];
        self.check_path(&presented.iter().chain([anchor]).collect::<Vec<_>>(), purpose, now)
    }

    /// Checks a `path` in which each certificate is signed by the next, and the last one is listed.
    fn check_path(
        &self,
        path: &[&CertificateInfo],
        (purpose, purpose_name): Purpose,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        for (below, info) in path.iter().enumerate() {
            let (begin, end) = info.validity();
            let problem = if self.revocations.iter().any(|list| list.revokes(info)) {
                return Err(CertificateError::Revoked);
            } else if below > 0 && !info.is_authority() {
                "has signed the presented one but is not a CA; sign with a certificate that has \
                 CA:TRUE and keyCertSign, or add the presented one to the trusted ones"
                    .to_owned()
            } else if now.as_secs() < begin.as_secs() {
                "is not valid yet; check the clocks".to_owned()
            } else if now.as_secs() > end.as_secs() {
                "has expired; renew it".to_owned()
            } else if !info.allows_purpose(purpose) {
                format!("lacks {purpose_name} in its extendedKeyUsage; sign it again with that")
            } else if below > 0 && !info.allows_intermediates(below - 1) {
                "has more CAs below it than its pathlen allows; use a shorter chain".to_owned()
            } else {
                continue;
            };
            let text = format!("the certificate {:?} {problem}", info.subject());
            return Err(CertificateError::Other(OtherError(Arc::new(Refusal(text)))));
        }
        Ok(())
    }
}

/// Leaves purposes to [`Trust::check_path`], because webpki does not accept `anyExtendedKeyUsage`.
struct AnyPurpose;

impl ExtendedKeyUsageValidator for AnyPurpose {
    fn validate(&self, _: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        Ok(())
    }
}

/// A reason with its remedy.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Refusal(String);

/// Keeps the errors for which TLS has an alert of its own.
fn from_webpki(error: webpki::Error) -> CertificateError {
    match error {
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        webpki::Error::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }
        }
        webpki::Error::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
}

impl ClientCertVerifier for Trust {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        peer_cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(peer_cert, intermediates, CLIENT_AUTH, now)?;
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        peer_cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(peer_cert, intermediates, SERVER_AUTH, now)?;
        verify_host(peer_cert, name)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

/// Replaces errors of a handshake that name only a violated rule by ones that say how to fix the certificate.
pub fn with_remedy(error: io::Error) -> io::Error {
    let Some(Error::InvalidCertificate(CertificateError::Other(OtherError(cause)))) =
        error.get_ref().and_then(|inner| inner.downcast_ref())
    else {
        return error;
    };
    let cause: &dyn StdError = cause.as_ref();
    let text = match (cause.downcast_ref(), cause.downcast_ref()) {
        (Some(Refusal(text)), _) => text,
        (_, Some(webpki::Error::CaUsedAsEndEntity)) => {
            "the presented certificate is a CA certificate (CA:TRUE) that is not in the file of trusted CAs; add it \
             there, or sign one with basicConstraints=CA:FALSE"
        }
        (_, Some(webpki::Error::UnsupportedCertVersion)) => {
            "the presented certificate is of X.509 version 1; sign it again with an extension, for \
             example with `openssl x509 -req -extfile FILE`"
        }
        (_, Some(other)) if let Some(limit) = limit(other) => limit,
        _ => return error,
    };
    io::Error::new(error.kind(), text)
}

/// The cause and remedy of an error for which webpki refuses chains that Go and OpenSSL accept.
fn limit(error: &webpki::Error) -> Option<&'static str> {
    Some(match error {
        webpki::Error::UnsupportedCriticalExtension => {
            "a certificate of the chain has a critical extension that Holdfast does not support, such as \
             certificatePolicies; issue it without marking that as critical, or add that certificate to the \
             trusted ones if it is a CA"
        }
        webpki::Error::NameConstraintViolation => {
            "a CA's nameConstraints exclude a name of the certificate, or restrict subjects, URIs or e-mail \
             addresses, which Holdfast cannot check; remove such names from the certificate, or use a CA that \
             restricts only hosts and IP addresses"
        }
        webpki::Error::MalformedDnsIdentifier => {
            "a CA has nameConstraints, and Holdfast cannot check a name of the certificate against them, \
             such as a wildcard before a single label (*.etcd); list the hosts instead"
        }
        _ => return None,
    })
}
