//! When the certificates of this member expire. The server reads them and publishes them here.

use crate::node::{Node, locked};

/// The end of a certificate that this member uses. Times are seconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateExpiry {
    pub file: String,
    pub subject: String,
    pub expires_at: u64,
    /// From this time on it expires soon.
    pub warn_at: u64,
}

impl Node {
    /// One for each file of certificates. Empty without TLS.
    pub fn certificates(&self) -> Vec<CertificateExpiry> {
        locked(&self.health.certificates).clone()
    }

    pub fn set_certificates(&self, certificates: Vec<CertificateExpiry>) {
        *locked(&self.health.certificates) = certificates;
    }
}
