//! When the certificates of this member expire. The server reads them and publishes them here.

/// The end of a certificate that this member uses. Times are seconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateExpiry {
    pub file: String,
    pub subject: String,
    pub expires_at: u64,
    /// From this time on it expires soon.
    pub warn_at: u64,
}

#[derive(Clone, Default)]
pub struct Certificates {
    /// One for each file of certificates. Empty without TLS.
    pub expiries: Vec<CertificateExpiry>,
    /// Whether the TLS files have faults that those in use do not have.
    pub has_refused_files: bool,
}
