//! Self-signed certificates, generated for `--auto-tls` and `--peer-auto-tls`.
//!
//! They encrypt connections. They do not authenticate the member, unless a client has the certificate file as its
//! trusted authority.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use holdfast_common::trust::CertificateInfo;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose,
};
use time::{Duration, OffsetDateTime};

use super::{IdentityFiles, TlsError, files};

/// A certificate to generate on the first start. Later starts use the same files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelfSigned {
    pub files: IdentityFiles,
    /// The host names and IP addresses it is valid for.
    pub hosts: Vec<String>,
    pub years: usize,
}

impl SelfSigned {
    /// Generates the certificate if there is none or it has expired.
    ///
    /// # Errors
    ///
    /// When the files cannot be written.
    pub fn ensure(&self) -> Result<(), TlsError> {
        if self.is_usable() {
            return Ok(());
        }
        let failed =
            |path: &Path, problem: String| TlsError::Pem { path: path.to_owned(), problem };
        let cert = |error: rcgen::Error| failed(&self.files.cert, error.to_string());
        let key = KeyPair::generate().map_err(cert)?;
        let certificate = self.params().map_err(cert)?.self_signed(&key).map_err(cert)?;
        write(&self.files.key, &key.serialize_pem(), 0o600)?;
        write(&self.files.cert, &certificate.pem(), 0o644)?;
        tracing::warn!(
            path = %self.files.cert.display(),
            "generated a self-signed certificate: connections are encrypted, but clients cannot verify this member"
        );
        Ok(())
    }

    fn is_usable(&self) -> bool {
        let Ok((chain, _)) = files::identity(&self.files) else { return false };
        chain.first().and_then(CertificateInfo::parse).is_some_and(|info| info.is_valid_now())
    }

    fn params(&self) -> Result<CertificateParams, rcgen::Error> {
        let mut params = CertificateParams::new(self.hosts.clone())?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "holdfast");
        params.key_usages =
            vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let now = OffsetDateTime::now_utc();
        // The clocks of others may be behind.
        params.not_before = now - Duration::hours(1);
        params.not_after = now + Duration::days(365) * i32::try_from(self.years).unwrap_or(1);
        Ok(params)
    }
}

fn write(path: &Path, pem: &str, mode: u32) -> Result<(), TlsError> {
    let written = fs::create_dir_all(path.parent().unwrap_or(path)).and_then(|()| {
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(true).mode(mode).open(path);
        file?.write_all(pem.as_bytes())
    });
    written.map_err(|source| TlsError::File { path: path.to_owned(), source })
}
