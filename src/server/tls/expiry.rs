//! When the files of certificates expire.

use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_common::trust::CertificateInfo;
use sha2::{Digest, Sha256};
use tokio_rustls::rustls::pki_types::CertificateDer;

use holdfast_base::clock::Rfc3339;

/// A certificate expires soon in this time before its end, or in the last quarter of its life if that is shorter.
/// Automatic renewal usually leaves a third.
const SOON: Duration = Duration::from_secs(30 * 86_400);

/// A file of certificates as it was loaded, and the certificate in it whose end makes it unusable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expiry {
    pub file: PathBuf,
    pub subject: String,
    /// In seconds since the Unix epoch.
    pub expires_at: u64,
    /// From this time on it expires soon.
    pub warn_at: u64,
    /// Differs if the file has other certificates.
    pub digest: [u8; 32],
}

impl Expiry {
    /// A chain ends with the first of its certificates.
    pub(super) fn of_chain(file: &Path, chain: &[CertificateDer]) -> Option<Expiry> {
        let first = parse(chain).min_by_key(|info| info.validity().1)?;
        Some(Expiry::new(file, chain, &first))
    }

    /// A file of authorities may keep old ones beside their successors. It ends with the issuer of this member's
    /// `chain`; if it does not have that, with the last of its authorities.
    pub(super) fn of_authorities(
        file: &Path,
        listed: &[CertificateDer],
        chain: &[CertificateDer],
    ) -> Option<Expiry> {
        let chain: Vec<_> = parse(chain).collect();
        let is_issuer = |info: &CertificateInfo| {
            chain.iter().any(|issued| issued.fields().issuer() == info.fields().subject())
        };
        let last = parse(listed).max_by_key(|info| (is_issuer(info), info.validity().1))?;
        Some(Expiry::new(file, listed, &last))
    }

    fn new(file: &Path, all: &[CertificateDer], deciding: &CertificateInfo) -> Expiry {
        let (begin, end) = deciding.validity();
        Expiry {
            file: file.to_owned(),
            subject: deciding.subject(),
            expires_at: end.as_secs(),
            warn_at: (end - SOON.min(end.saturating_sub(begin) / 4)).as_secs(),
            digest: all.iter().fold(Sha256::new(), Sha256::chain_update).finalize().into(),
        }
    }

    /// `now`: seconds since the Unix epoch.
    pub fn has_expired(&self, now: u64) -> bool {
        now > self.expires_at
    }

    /// The end, for people.
    pub fn date(&self) -> String {
        Rfc3339(self.expires_at.saturating_mul(1_000)).to_string()
    }
}

fn parse(certificates: &[CertificateDer]) -> impl Iterator<Item = CertificateInfo> {
    certificates.iter().filter_map(CertificateInfo::parse)
}
