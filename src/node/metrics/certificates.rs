//! When the certificates of this member expire. The server reads them and publishes them here.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_base::sync::locked;

/// The end of a certificate that this member uses. Times are seconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateExpiry {
    pub file: String,
    pub subject: String,
    pub expires_at: u64,
    /// From this time on it expires soon.
    pub warn_at: u64,
}

#[derive(Default)]
pub struct Certificates {
    expiries: Mutex<Vec<CertificateExpiry>>,
    has_refused_files: AtomicBool,
}

impl Certificates {
    /// One for each file of certificates. Empty without TLS.
    pub fn certificates(&self) -> Vec<CertificateExpiry> {
        locked(&self.expiries).clone()
    }

    /// Whether the TLS files have faults that those in use do not have.
    pub fn has_refused_files(&self) -> bool {
        self.has_refused_files.load(Ordering::Relaxed)
    }

    pub fn set_refused_files(&self, has_any: bool) {
        self.has_refused_files.store(has_any, Ordering::Relaxed);
    }

    pub fn set_certificates(&self, certificates: Vec<CertificateExpiry>) {
        *locked(&self.expiries) = certificates;
    }
}
