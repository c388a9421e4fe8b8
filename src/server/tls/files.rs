//! PEM files: certificates, keys and revocation lists.

use std::io;
use std::path::Path;

use holdfast_common::secrets::is_evident_path;
use holdfast_common::trust::{CertificateInfo, RevocationList, Trust};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer,
};

use super::{IdentityFiles, TlsError};
use holdfast_base::vfs::read_key_file;
use holdfast_common::text::decode;

/// The tag of a DER sequence, which no PEM file begins with.
const DER: u8 = 0x30;

fn bytes(path: &Path, kind: &str) -> Result<Vec<u8>, TlsError> {
    read_key_file(path).map_err(|mut source| {
        // The error will not show such a path, so only this names the setting.
        if !is_evident_path(path) {
            source = io::Error::new(source.kind(), format!("{source}; it should have {kind}"));
        }
        TlsError::File { path: path.to_owned(), source }
    })
}

/// Returns all items of one `kind` in a file, at least one.
fn items<T: PemObject>(path: &Path, kind: &str) -> Result<Vec<T>, TlsError> {
    parse(&bytes(path, kind)?, kind)
        .map_err(|problem| TlsError::Pem { path: path.to_owned(), problem })
}

/// Reads PEM whatever has happened to its line breaks. No damaged section is passed over.
fn parse<T: PemObject>(bytes: &[u8], kind: &str) -> Result<Vec<T>, String> {
    // PEM is ASCII, so the encoding of the comments around it does not matter.
    let text = String::from_utf8_lossy(bytes).replace("\\r", "\n").replace("\\n", "\n");
    let (mut items, sections) = (Vec::new(), text.split("-----BEGIN ").skip(1));
    let mut is_encrypted = false;
    for ((number, section), before) in (1..).zip(sections.clone()).zip(text.split("-----BEGIN ")) {
        // A certificate that is commented out, in whatever way, must stay untrusted.
        let prefix = before.rsplit(['\r', '\n']).next().unwrap_or_default();
        let prefix = prefix.trim_matches([' ', '\t', '"', '\'', '\u{feff}']);
        if !prefix.is_empty() && !prefix.ends_with("-----") {
            continue;
        }
        let damaged =
            || format!("its PEM section {number} is cut off or damaged; copy the file again");
        let (label, rest) = section.split_once("-----").ok_or_else(damaged)?;
        let (body, _) = rest.split_once("-----END ").ok_or_else(damaged)?;
        if label.starts_with("ENCRYPTED") || body.contains(",ENCRYPTED") {
            is_encrypted = true;
            continue;
        }
        let body = String::from_iter(body.split_whitespace());
        let tidy = format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n");
        items.extend(T::pem_slice_iter(tidy.as_bytes()).next().transpose().map_err(|_| damaged())?);
    }
    Err(match () {
        () if text.matches("-----END ").count() > sections.count() => {
            "one of its PEM sections lacks the line -----BEGIN; copy the file again".to_owned()
        }
        () if !items.is_empty() => return Ok(items),
        () if is_encrypted => "its key is encrypted; save it without a passphrase".to_owned(),
        () if bytes.first() == Some(&DER) => {
            "it is binary DER or PKCS#12; save it as PEM".to_owned()
        }
        () if text.trim_start().starts_with("LS0tLS1") => {
            "it is PEM inside base64; decode it with `base64 -d`".to_owned()
        }
        () => decode(bytes).err().unwrap_or_else(|| {
            format!("it contains no PEM data of the expected kind, which is {kind}")
        }),
    })
}

type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// Loads a certificate chain and its key.
///
/// # Errors
///
/// When a file cannot be read or parsed, or current TLS libraries refuse the certificate.
pub fn identity(files: &IdentityFiles) -> Result<Identity, TlsError> {
    let key = items(&files.key, "a private key");
    let chain = certificates(&files.cert)?;
    let flaw = chain.first().and_then(CertificateInfo::parse).and_then(|info| info.flaw());
    if let Some(flaw) = flaw {
        return Err(TlsError::Pem { path: files.cert.clone(), problem: flaw.to_owned() });
    }
    Ok((chain, key?.swap_remove(0)))
}

/// The certificates in a file.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    items(path, "a certificate")
}

/// Trusts the certificates in `path`, or those of the system, except what the lists in `revoked` revoke.
///
/// # Errors
///
/// If a file cannot be read or parsed.
pub fn trust(
    path: Option<&Path>,
    revoked: Option<&Path>,
    provider: &CryptoProvider,
) -> Result<Trust, TlsError> {
    let lists = revoked.map_or(Ok(Vec::new()), revocations)?;
    let trust = match path {
        Some(path) => Trust::new(certificates(path)?, provider)
            .map_err(|problem| TlsError::Pem { path: path.to_owned(), problem })?,
        None => Trust::of_system(provider).ok_or(TlsError::NoAuthorities)?,
    };
    Ok(trust.except(lists))
}

/// Loads revocation lists. Like etcd, accepts PEM or a single list in DER.
fn revocations(path: &Path) -> Result<Vec<RevocationList>, TlsError> {
    let plain = bytes(path, "a revocation list")?;
    let encoded: Vec<CertificateRevocationListDer> = match plain.first() {
        Some(&DER) => vec![plain.into()],
        _ => items(path, "a revocation list")?,
    };
    let lists: Result<_, _> = encoded.iter().map(|der| RevocationList::from_der(der)).collect();
    lists.map_err(|problem| TlsError::Pem { path: path.to_owned(), problem })
}
