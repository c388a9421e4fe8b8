//! PEM files: certificates, keys and revocation lists.

use std::path::Path;

use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer,
};

use super::certificate::CertificateInfo;
use super::{IdentityFiles, TlsError};
use crate::vfs::read_key_file;

fn bytes(path: &Path) -> Result<Vec<u8>, TlsError> {
    read_key_file(path).map_err(|source| TlsError::File { path: path.to_owned(), source })
}

fn malformed(path: &Path, error: &pem::Error) -> TlsError {
    let problem = match error {
        pem::Error::NoItemsFound => "it contains no PEM data of the expected kind".to_owned(),
        other => other.to_string(),
    };
    TlsError::Pem { path: path.to_owned(), problem }
}

/// Returns all items of one kind in a file, at least one.
fn items<T: PemObject>(path: &Path) -> Result<Vec<T>, TlsError> {
    let items: Result<Vec<T>, pem::Error> = T::pem_slice_iter(&bytes(path)?).collect();
    match items {
        Ok(items) if items.is_empty() => Err(malformed(path, &pem::Error::NoItemsFound)),
        Ok(items) => Ok(items),
        Err(error) => Err(malformed(path, &error)),
    }
}

type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// Loads a certificate chain and its key.
///
/// # Errors
///
/// When a file cannot be read or parsed, or current TLS libraries refuse the certificate.
pub fn identity(files: &IdentityFiles) -> Result<Identity, TlsError> {
    let key = PrivateKeyDer::from_pem_slice(&bytes(&files.key)?);
    let chain: Vec<CertificateDer> = items(&files.cert)?;
    let defect = chain.first().and_then(CertificateInfo::parse).and_then(|info| info.defect());
    if let Some(defect) = defect {
        return Err(TlsError::Pem { path: files.cert.clone(), problem: defect.to_owned() });
    }
    Ok((chain, key.map_err(|error| malformed(&files.key, &error))?))
}

/// The certificates in a file.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    items(path)
}

/// Loads revocation lists. Like etcd, accepts PEM or a single list in DER.
pub fn revocations(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    let plain = bytes(path)?;
    // The tag of a DER sequence, which no text begins with.
    if plain.first() == Some(&0x30) { Ok(vec![plain.into()]) } else { items(path) }
}
