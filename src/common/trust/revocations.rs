//! Certificate revocation lists (RFC 5280, section 5).
//!
//! The libraries read only lists of version 2 with extensions. `openssl ca -gencrl` writes version 1 unless it is
//! configured with a `crlnumber`, so the outer structure is read here.
//!
//! As in etcd, a certificate is valid unless a list contains it, and a list stays in force after its next update
//! is due.

use std::collections::BTreeSet;

use tokio_rustls::rustls::crypto::WebPkiSupportedAlgorithms;
use x509_cert::certificate::Raw;
use x509_cert::crl::RevokedCert;
use x509_cert::der::asn1::{AnyRef, BitStringRef};
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::{self, Decode as _, Reader as _, SliceReader};
use x509_cert::name::Name;
use x509_cert::serial_number::SerialNumber;
use x509_cert::time::Time;

use super::certificate::CertificateInfo;

/// The extension of an entry that names another issuer than that of the list.
const CERTIFICATE_ISSUER: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.29");

#[derive(Debug)]
pub struct RevocationList {
    issuer: Name,
    serials: BTreeSet<SerialNumber<Raw>>,
    is_indirect: bool,
    signed: Vec<u8>,
    signature: Vec<u8>,
}

impl RevocationList {
    /// Reads one list. Does not check its signature.
    ///
    /// # Errors
    ///
    /// A text with the remedy, if the list is malformed or has entries of other issuers.
    pub fn from_der(der: &[u8]) -> Result<RevocationList, String> {
        match RevocationList::parse(der) {
            Ok(list) if !list.is_indirect => Ok(list),
            Ok(_) => Err("it is an indirect revocation list; provide one list per CA".to_owned()),
            Err(error) => Err(format!(
                "it is not a revocation list ({error}); make one with `openssl ca -gencrl`"
            )),
        }
    }

    fn parse(der: &[u8]) -> der::Result<RevocationList> {
        let mut outer = SliceReader::new(AnyRef::from_der(der)?.value())?;
        let signed = outer.tlv_bytes()?;
        let _algorithm: AnyRef = outer.decode()?;
        let signature: BitStringRef = outer.decode()?;
        outer.finish()?;

        let mut fields = SliceReader::new(AnyRef::from_der(signed)?.value())?;
        let _version: Option<u8> = fields.decode()?;
        let _algorithm: AnyRef = fields.decode()?;
        let issuer = fields.decode()?;
        let _this_update: Time = fields.decode()?;
        let _next_update: Option<Time> = fields.decode()?;
        let entries: Option<Vec<RevokedCert<Raw>>> = fields.decode()?;
        let _extensions: Option<AnyRef> = fields.decode()?;
        fields.finish()?;

        let entries = entries.unwrap_or_default();
        let mut extensions = entries.iter().flat_map(|it| it.crl_entry_extensions.iter().flatten());
        Ok(RevocationList {
            issuer,
            is_indirect: extensions.any(|extension| extension.extn_id == CERTIFICATE_ISSUER),
            serials: entries.into_iter().map(|entry| entry.serial_number).collect(),
            signed: signed.to_vec(),
            signature: signature.raw_bytes().to_vec(),
        })
    }

    pub fn is_signed_by(
        &self,
        signer: &CertificateInfo,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> bool {
        let signer = signer.fields();
        let key = signer.subject_public_key_info().subject_public_key.raw_bytes();
        let mut algorithms = algorithms.all.iter();
        *signer.subject() == self.issuer
            && algorithms.any(|it| it.verify_signature(key, &self.signed, &self.signature).is_ok())
    }

    pub fn revokes(&self, certificate: &CertificateInfo) -> bool {
        let certificate = certificate.fields();
        *certificate.issuer() == self.issuer && self.serials.contains(certificate.serial_number())
    }
}
