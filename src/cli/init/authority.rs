//! A certificate authority, which signs the certificates of members.

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use serde::{Deserialize, Serialize};
use time::{Duration, OffsetDateTime};

use super::Result;

/// Thirty years, because a change of the authority concerns every client.
const AUTHORITY_DAYS: u16 = 10_957;

#[derive(Clone, Serialize, Deserialize)]
pub struct Authority {
    name: String,
    pub certificate: String,
    key: String,
    /// The certificates of authorities whose keys are lost, and which are still trusted.
    #[serde(default)]
    pub predecessors: String,
}

impl Authority {
    pub fn new(name: String) -> Result<Authority> {
        let key = new_key()?;
        Ok(Authority {
            certificate: own_params(&name)?.self_signed(&key)?.pem(),
            key: key.serialize_pem(),
            name,
            predecessors: String::new(),
        })
    }

    /// The file of trusted certificates.
    pub fn trusted(&self) -> String {
        self.certificate.clone() + &self.predecessors
    }

    /// A new certificate with its key. They share a file, so that no reader finds one without the other.
    pub fn issue(
        &self,
        name: &str,
        hosts: Vec<String>,
        purposes: &[ExtendedKeyUsagePurpose],
        days: u16,
    ) -> Result<String> {
        let (mut params, key) = (params(name, hosts, days)?, new_key()?);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = purposes.to_vec();
        params.use_authority_key_identifier_extension = true;
        let issuer = Issuer::new(own_params(&self.name)?, KeyPair::from_pem(&self.key)?);
        Ok(params.signed_by(&key, &issuer)?.pem() + &key.serialize_pem())
    }
}

/// A handshake with rcgen's default, P-384, costs more, and all clients of a lost member need one at once.
fn new_key() -> Result<KeyPair> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
}

fn own_params(name: &str) -> Result<CertificateParams> {
    let mut params = params(name, Vec::new(), AUTHORITY_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn params(name: &str, hosts: Vec<String>, days: u16) -> Result<CertificateParams> {
    let (mut params, now) = (CertificateParams::new(hosts)?, OffsetDateTime::now_utc());
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    // The clocks of others may be behind.
    (params.not_before, params.not_after) =
        (now - Duration::days(1), now + Duration::days(days.into()));
    Ok(params)
}
