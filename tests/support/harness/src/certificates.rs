//! Test certificates, signed by a private authority.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;

const LIFETIME: Duration = Duration::from_secs(365 * 86_400);

pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    folder: TempDir,
}

impl Authority {
    #[expect(clippy::new_without_default, reason = "each call generates a new key")]
    pub fn new() -> Authority {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "an authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = new_key();
        let issuer = CertifiedIssuer::self_signed(params, key).expect("a certificate");
        let folder = TempDir::new().expect("a temporary directory can be made");
        let authority = Authority { issuer, folder };
        authority.write("ca", &authority.issuer.pem());
        authority
    }

    fn write(&self, name: &str, pem: &str) {
        std::fs::write(self.folder.path().join(name), pem).expect("a file can be written");
    }

    /// The path of a file: `ca`, `NAME` or `NAME.key`.
    pub fn file(&self, name: &str) -> String {
        let path: PathBuf = self.folder.path().join(name);
        path.into_os_string().into_string().expect("temporary directories have plain names")
    }

    /// Signs a certificate with this common name, for programs on this machine.
    pub fn sign(&self, name: &str) {
        self.sign_for(name, &["localhost", "127.0.0.1"], SystemTime::now() + LIFETIME);
    }

    /// Signs a certificate with this common name for `hosts`, which is valid until `end`.
    pub fn sign_for(&self, name: &str, hosts: &[&str], end: SystemTime) {
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let mut params = CertificateParams::new(hosts).expect("they are hosts");
        params.not_after = end.into();
        params.distinguished_name.push(DnType::CommonName, name);
        let key = new_key();
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        self.write(name, &certificate.pem());
        self.write(&format!("{name}.key"), &key.serialize_pem());
    }
}

/// The kind that `holdfast init` makes.
fn new_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key")
}
