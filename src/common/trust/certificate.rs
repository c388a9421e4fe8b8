//! The fields of a certificate that the TLS library does not expose.

use std::time::Duration;

use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use x509_cert::certificate::{CertificateInner, Raw, TbsCertificateInner, Version};
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::{Decode as _, Encode as _};
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage};

const RSA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1");
const ANY_PURPOSE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.37.0");
/// An encoded RSA public key below this size has fewer than 2048 bits.
const SHORT_RSA_KEY_BYTES: usize = 256;

/// A parsed certificate.
#[derive(Debug)]
pub struct CertificateInfo(CertificateInner<Raw>);

impl CertificateInfo {
    /// Returns `None` if the bytes are not a certificate.
    pub fn parse(certificate: &CertificateDer) -> Option<CertificateInfo> {
        CertificateInner::from_der(certificate).ok().map(CertificateInfo)
    }

    /// Why current TLS libraries refuse this certificate for a server or a client, and how to replace it.
    pub fn flaw(&self) -> Option<&'static str> {
        let tbs = self.fields();
        let key = tbs.subject_public_key_info();
        if tbs.version() != Version::V3 {
            return Some(
                "it is of X.509 version 1; sign it again with an extension, for example with `openssl \
                 x509 -req -extfile FILE` with subjectAltName=DNS:HOST in FILE",
            );
        }
        let is_short = key.subject_public_key.raw_bytes().len() < SHORT_RSA_KEY_BYTES;
        (key.algorithm.oid == RSA && is_short).then_some(
            "its RSA key has less than 2048 bits; make another one with `openssl req -newkey rsa:2048`",
        )
    }

    /// Whether the certificate may sign others. Version 1 has no extensions that could say so: as in OpenSSL, such a
    /// certificate is an authority if it is its own issuer.
    pub fn is_authority(&self) -> bool {
        let fields = self.fields();
        if fields.version() != Version::V3 {
            return fields.issuer() == fields.subject();
        }
        let usage = fields.get_extension::<KeyUsage>();
        self.constraints().is_some_and(|constraints| constraints.ca)
            && usage.is_ok_and(|usage| usage.is_none_or(|(_, usage)| usage.key_cert_sign()))
    }

    /// Whether a path may have `count` authorities below this one.
    pub fn allows_intermediates(&self, count: usize) -> bool {
        let limit = self.constraints().and_then(|constraints| constraints.path_len_constraint);
        limit.is_none_or(|limit| count <= usize::from(limit))
    }

    fn constraints(&self) -> Option<BasicConstraints> {
        self.fields().get_extension().ok()?.map(|(_, constraints)| constraints)
    }

    /// Whether the certificate allows this purpose. One without a list of purposes allows all.
    pub fn allows_purpose(&self, purpose: ObjectIdentifier) -> bool {
        match self.fields().get_extension::<ExtendedKeyUsage>() {
            Ok(Some((_, purposes))) => {
                purposes.0.iter().any(|found| [purpose, ANY_PURPOSE].contains(found))
            }
            Ok(None) => true,
            Err(_) => false,
        }
    }

    /// The start and the end of the validity period, since the epoch.
    pub fn validity(&self) -> (Duration, Duration) {
        let validity = self.fields().validity();
        (validity.not_before.to_unix_duration(), validity.not_after.to_unix_duration())
    }

    pub fn is_valid_now(&self) -> bool {
        let (begin, end) = self.validity();
        (begin..=end).contains(&Duration::from_secs(UnixTime::now().as_secs()))
    }

    /// The subject, as RFC 4514 writes it.
    pub fn subject(&self) -> String {
        self.fields().subject().to_string()
    }

    pub fn encoded_issuer(&self) -> Option<Vec<u8>> {
        self.fields().issuer().to_der().ok()
    }

    pub fn fields(&self) -> &TbsCertificateInner<Raw> {
        self.0.tbs_certificate()
    }
}
