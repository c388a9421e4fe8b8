//! Signed tokens (JWT), compatible with etcd's `--auth-token=jwt`.
//!
//! A token contains the user, the revision of users and roles at its creation, and its expiry. Any program
//! with the key can make one. Members store none, so tokens survive restarts. A change of users or roles
//! invalidates all earlier tokens, because their revision is too old.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::PublicEncryptingKey;
use aws_lc_rs::signature::RsaParameters;
use aws_lc_rs::signature::{
    self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair as _, RsaEncoding,
    RsaKeyPair, UnparsedPublicKey, VerificationAlgorithm,
};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use holdfast_common::secrets::shown_path;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::pki_types::pem::{self, SectionKind};
use x509_cert::certificate::Certificate;
use x509_cert::der::{Decode as _, Encode as _};

use self::Algorithm::{Ecdsa, Ed25519, Hmac, Rsa};
use holdfast_base::sync::locked;
use holdfast_base::vfs::read_key_file;

/// How tokens are signed, by the names of RFC 7518.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Method(&'static str);

#[derive(Clone, Copy)]
enum Algorithm {
    Hmac(&'static hmac::Algorithm),
    Rsa(&'static dyn RsaEncoding, &'static RsaParameters),
    /// With OpenSSL's name of the curve.
    Ecdsa(&'static EcdsaSigningAlgorithm, &'static str),
    Ed25519,
}

/// All methods, as the flag and the tokens name them.
static METHODS: [(&str, Algorithm); 13] = [
    ("HS256", Hmac(&hmac::HMAC_SHA256)),
    ("HS384", Hmac(&hmac::HMAC_SHA384)),
    ("HS512", Hmac(&hmac::HMAC_SHA512)),
    ("RS256", Rsa(&signature::RSA_PKCS1_SHA256, &signature::RSA_PKCS1_2048_8192_SHA256)),
    ("RS384", Rsa(&signature::RSA_PKCS1_SHA384, &signature::RSA_PKCS1_2048_8192_SHA384)),
    ("RS512", Rsa(&signature::RSA_PKCS1_SHA512, &signature::RSA_PKCS1_2048_8192_SHA512)),
    ("PS256", Rsa(&signature::RSA_PSS_SHA256, &signature::RSA_PSS_2048_8192_SHA256)),
    ("PS384", Rsa(&signature::RSA_PSS_SHA384, &signature::RSA_PSS_2048_8192_SHA384)),
    ("PS512", Rsa(&signature::RSA_PSS_SHA512, &signature::RSA_PSS_2048_8192_SHA512)),
    ("ES256", Ecdsa(&signature::ECDSA_P256_SHA256_FIXED_SIGNING, "prime256v1")),
    ("ES384", Ecdsa(&signature::ECDSA_P384_SHA384_FIXED_SIGNING, "secp384r1")),
    ("ES512", Ecdsa(&signature::ECDSA_P521_SHA512_FIXED_SIGNING, "secp521r1")),
    ("EdDSA", Ed25519),
];

impl Method {
    pub fn named(text: &str) -> Option<Method> {
        METHODS.iter().find(|(name, _)| *name == text).map(|(name, _)| Method(name))
    }

    fn algorithm(self) -> Algorithm {
        METHODS.iter().find(|(name, _)| *name == self.0).expect("it comes from that table").1
    }
}

/// The names of all methods, for error messages.
pub fn methods() -> String {
    METHODS.map(|(name, _)| name).join(", ")
}

/// The parsed value of the flag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtOptions {
    pub method: Method,
    pub public_key: Option<PathBuf>,
    /// Without it this member verifies tokens and cannot issue any.
    pub private_key: Option<PathBuf>,
    pub ttl: Duration,
}

impl JwtOptions {
    /// The option that the method requires and that is not set.
    pub fn missing_key(&self) -> Option<&'static str> {
        match (self.method.algorithm(), &self.public_key, &self.private_key) {
            (Hmac(_), _, None) => Some("priv-key"),
            (_, None, None) => Some("pub-key or priv-key"),
            _ => None,
        }
    }
}

/// Why the JWT keys could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum JwtError {
    #[error("--auth-token: {}: {source}", shown_path(path))]
    File { path: PathBuf, source: std::io::Error },
    #[error("--auth-token: {} has no key for {}: {hint}", path.display(), method.0)]
    Key { path: PathBuf, method: Method, hint: String },
    #[error("--auth-token: {} is not the public key of {}", public.display(), private.display())]
    Mismatch { public: PathBuf, private: PathBuf },
}

/// Signs and verifies tokens.
pub struct Jwt {
    options: JwtOptions,
    key: Key,
    /// The SHA-256 of tokens whose signatures are right. A stream presents its token with each message.
    verified: std::sync::Mutex<std::collections::BTreeSet<[u8; 32]>>,
}

enum Key {
    /// Signs and verifies.
    Shared(hmac::Key),
    Pair {
        signing: Option<SigningKey>,
        public: UnparsedPublicKey<Vec<u8>>,
    },
}

enum SigningKey {
    Rsa(Box<RsaKeyPair>, &'static dyn RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

/// The user that a valid token identifies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bearer {
    pub user: String,
    /// The revision of users and roles when the token was issued.
    pub auth_revision: u64,
}

#[derive(Serialize)]
struct IssuedClaims<'a> {
    username: &'a str,
    revision: u64,
    exp: u64,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    holdfast_old_password: bool,
}

/// The claims of a received token. Numbers are floats, because other issuers may write fractions.
#[derive(Deserialize)]
struct Claims {
    username: String,
    revision: f64,
    exp: Option<f64>,
    nbf: Option<f64>,
    #[serde(default)]
    holdfast_old_password: bool,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    /// Extensions that a reader must implement (RFC 7515, section 4.1.11). This one implements none.
    crit: Option<IgnoredAny>,
}

impl Jwt {
    /// Reads the keys.
    ///
    /// # Errors
    ///
    /// If a file is missing or has no key for the method, or the public and private keys do not match.
    pub fn load(options: &JwtOptions) -> Result<Jwt, JwtError> {
        let key = match options.method.algorithm() {
            Hmac(algorithm) => {
                let path = options.private_key.as_deref().expect("checked with the flag");
                let bytes = read(path)?;
                if bytes.is_empty() {
                    let (path, method) = (path.to_owned(), options.method);
                    return Err(JwtError::Key { path, method, hint: "it is empty".to_owned() });
                }
                Key::Shared(hmac::Key::new(*algorithm, &bytes))
            }
            _ => load_key_pair(options)?,
        };
        let jwt = Jwt { options: options.clone(), key, verified: Default::default() };
        if let (Some(public), Some(private)) = (&options.public_key, &options.private_key)
            && let Some(signature) = jwt.signature(b"a pair")
            && !jwt.verify_signature(b"a pair", &signature)
        {
            return Err(JwtError::Mismatch { public: public.clone(), private: private.clone() });
        }
        Ok(jwt)
    }

    /// Issues a token for `user`, or returns `None` without a signing key. `now_ms` is Unix time.
    pub fn sign(&self, user: &str, auth_revision: u64, now_ms: u64) -> Option<String> {
        self.sign_login(user, auth_revision, false, now_ms)
    }

    /// As [`Jwt::sign`]. `is_old` says whether the login has used the user's old password.
    pub(super) fn sign_login(
        &self,
        user: &str,
        auth_revision: u64,
        is_old: bool,
        now_ms: u64,
    ) -> Option<String> {
        let exp = (now_ms / 1_000).saturating_add(self.options.ttl.as_secs());
        let claims = IssuedClaims {
            username: user,
            revision: auth_revision,
            exp,
            holdfast_old_password: is_old,
        };
        let claims = serde_json::to_vec(&claims).expect("strings and numbers are serializable");
        let header = format!(r#"{{"alg":"{}","typ":"JWT"}}"#, self.options.method.0);
        let signed =
            format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(claims));
        let signature = self.signature(signed.as_bytes())?;
        Some(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Verifies `token` and returns its user. `None` if the signature or algorithm is wrong, or the token is
    /// expired or not yet valid.
    pub fn bearer(&self, token: &str, now_ms: u64) -> Option<Bearer> {
        let claims = self.valid_claims(token, now_ms)?;
        // A negative revision saturates to 0, which is never valid.
        Some(Bearer { user: claims.username, auth_revision: claims.revision as u64 })
    }

    /// The auth revision at which a valid token was issued for its user's present password.
    pub(super) fn password_revision(&self, token: &str, now_ms: u64) -> Option<u64> {
        let claims = self.valid_claims(token, now_ms)?;
        (!claims.holdfast_old_password).then_some(claims.revision as u64)
    }

    fn valid_claims(&self, token: &str, now_ms: u64) -> Option<Claims> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part.trim_end_matches('=')).ok();
        let header: Header = serde_json::from_slice(&decode(header)?).ok()?;
        // The header must not choose the algorithm.
        if header.alg != self.options.method.0 || header.crit.is_some() {
            return None;
        }
        let hash = super::hash_token(token);
        if !locked(&self.verified).contains(&hash) {
            self.verify_signature(signed.as_bytes(), &decode(signature)?).then_some(())?;
            let mut verified = locked(&self.verified);
            if verified.len() >= super::MAX_TOKENS {
                verified.clear();
            }
            verified.insert(hash);
        }
        let claims: Claims = serde_json::from_slice(&decode(claims)?).ok()?;
        let now_s = now_ms as f64 / 1_000.0;
        let is_valid = claims.exp.is_none_or(|end| now_s < end)
            && claims.nbf.is_none_or(|begin| now_s >= begin);
        is_valid.then_some(claims)
    }

    fn signature(&self, message: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        Some(match &self.key {
            Key::Shared(key) => hmac::sign(key, message).as_ref().to_vec(),
            Key::Pair { signing, .. } => match signing.as_ref()? {
                SigningKey::Rsa(pair, encoding) => {
                    let mut signature = vec![0; pair.public_modulus_len()];
                    pair.sign(*encoding, &random, message, &mut signature).ok()?;
                    signature
                }
                SigningKey::Ecdsa(pair) => pair.sign(&random, message).ok()?.as_ref().to_vec(),
                SigningKey::Ed25519(pair) => pair.sign(message).as_ref().to_vec(),
            },
        })
    }

    fn verify_signature(&self, message: &[u8], signature: &[u8]) -> bool {
        match &self.key {
            Key::Shared(key) => hmac::verify(key, message, signature).is_ok(),
            Key::Pair { public, .. } => public.verify(message, signature).is_ok(),
        }
    }
}

/// Compares the options only, not the keys.
impl PartialEq for Jwt {
    fn eq(&self, other: &Jwt) -> bool {
        self.options == other.options
    }
}

impl Eq for Jwt {}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.options.fmt(f)
    }
}

fn read(path: &Path) -> Result<Vec<u8>, JwtError> {
    read_key_file(path).map_err(|source| JwtError::File { path: path.to_owned(), source })
}

/// Loads the keys of an asymmetric method.
fn load_key_pair(options: &JwtOptions) -> Result<Key, JwtError> {
    let (method, algorithm) = (options.method, options.method.algorithm());
    let failed = |path: &Path, hint: &str| JwtError::Key {
        path: path.to_owned(),
        method,
        hint: hint.to_owned(),
    };
    let (verification, how): (&'static dyn VerificationAlgorithm, String) = match algorithm {
        Rsa(_, parameters) => {
            (parameters, "of 2048 bits or more with `openssl genrsa 2048`".into())
        }
        Ecdsa(signing, curve) => {
            (&**signing, format!("with `openssl ecparam -name {curve} -genkey -noout`"))
        }
        Ed25519 => (&signature::ED25519, "with `openssl genpkey -algorithm ed25519`".into()),
        Hmac(_) => unreachable!("a shared key verifies by itself"),
    };
    let unfit = |path: &Path| failed(path, &format!("make one {how}"));
    let signing = match &options.private_key {
        None => None,
        Some(path) => {
            let key = sections(&read(path)?).into_iter().find_map(|(kind, der)| match algorithm {
                Rsa(encoding, _) => rsa(kind, &der, encoding),
                Ecdsa(signing, _) => {
                    EcdsaKeyPair::from_private_key_der(signing, &der).ok().map(SigningKey::Ecdsa)
                }
                Ed25519 => {
                    Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der).ok().map(SigningKey::Ed25519)
                }
                Hmac(_) => None,
            });
            Some(key.ok_or_else(|| unfit(path))?)
        }
    };
    let public = match (&options.public_key, &signing) {
        (Some(path), _) => {
            let hint =
                "it must have a PUBLIC KEY or a CERTIFICATE, as `openssl pkey -pubout` prints";
            let found = sections(&read(path)?).into_iter().find_map(|(kind, der)| match kind {
                SectionKind::PublicKey => Some(der),
                SectionKind::Certificate => {
                    let certificate = Certificate::from_der(&der).ok()?;
                    certificate.tbs_certificate().subject_public_key_info().to_der().ok()
                }
                _ => None,
            });
            let found = found.ok_or_else(|| failed(path, hint))?;
            // A key of another type or size would refuse every token.
            let fits = match algorithm {
                // Unlike a key for verification, this type checks the size when it is parsed.
                Rsa(..) => PublicEncryptingKey::from_der(&found).is_ok(),
                _ => UnparsedPublicKey::new(verification, &found).parse().is_ok(),
            };
            fits.then_some(found).ok_or_else(|| unfit(path))?
        }
        (None, Some(SigningKey::Rsa(pair, _))) => pair.public_key().as_ref().to_vec(),
        (None, Some(SigningKey::Ecdsa(pair))) => pair.public_key().as_ref().to_vec(),
        (None, Some(SigningKey::Ed25519(pair))) => pair.public_key().as_ref().to_vec(),
        (None, None) => unreachable!("the flag names at least one key"),
    };
    Ok(Key::Pair { signing, public: UnparsedPublicKey::new(verification, public) })
}

/// The sections of a PEM file, in order; empty if the file is not PEM.
fn sections(mut text: &[u8]) -> Vec<(SectionKind, Vec<u8>)> {
    std::iter::from_fn(|| pem::from_buf(&mut text).ok().flatten()).collect()
}

fn rsa(kind: SectionKind, der: &[u8], encoding: &'static dyn RsaEncoding) -> Option<SigningKey> {
    let pair = match kind {
        SectionKind::RsaPrivateKey => RsaKeyPair::from_der(der),
        SectionKind::PrivateKey => RsaKeyPair::from_pkcs8(der),
        _ => return None,
    };
    Some(SigningKey::Rsa(Box::new(pair.ok()?), encoding))
}

#[cfg(test)]
mod fuzz_tests;

#[cfg(test)]
mod tests {
    use rcgen::{
        KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ECDSA_P521_SHA512,
        PKCS_ED25519, PKCS_RSA_SHA256, RsaKeySize,
    };

    use super::*;

    const NOW_MS: u64 = 1_700_000_000_000;

    fn options(method: &str, private: Option<&Path>, public: Option<&Path>) -> JwtOptions {
        JwtOptions {
            method: Method::named(method).unwrap(),
            private_key: private.map(Path::to_owned),
            public_key: public.map(Path::to_owned),
            ttl: Duration::from_secs(300),
        }
    }

    #[test]
    fn a_token_identifies_its_user_until_it_expires() {
        let folder = tempfile::tempdir().unwrap();
        let (private, public) = (folder.path().join("key"), folder.path().join("pub"));
        let rsa = KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048).unwrap();
        let ed25519 = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let [p256, p384, p521] =
            [&PKCS_ECDSA_P256_SHA256, &PKCS_ECDSA_P384_SHA384, &PKCS_ECDSA_P521_SHA512]
                .map(|algorithm| KeyPair::generate_for(algorithm).unwrap());
        for (method, pair, other) in [
            ("RS256", &rsa, &p256),
            ("RS384", &rsa, &p256),
            ("RS512", &rsa, &p256),
            ("PS256", &rsa, &p256),
            ("PS384", &rsa, &p256),
            ("PS512", &rsa, &p256),
            ("ES256", &p256, &p384),
            ("ES384", &p384, &p256),
            ("ES512", &p521, &p256),
            ("EdDSA", &ed25519, &p256),
        ] {
            std::fs::write(&private, pair.serialize_pem()).unwrap();
            std::fs::write(&public, pair.public_key_pem()).unwrap();
            let signer = Jwt::load(&options(method, Some(&private), None)).unwrap();
            let verifier = Jwt::load(&options(method, None, Some(&public))).unwrap();
            Jwt::load(&options(method, Some(&private), Some(&public))).unwrap();
            let token = signer.sign("alice", 7, NOW_MS).unwrap();
            let alice = Some(Bearer { user: "alice".to_owned(), auth_revision: 7 });
            for jwt in [&signer, &verifier] {
                assert_eq!(jwt.bearer(&token, NOW_MS + 299_000), alice, "{method}");
                assert_eq!(jwt.bearer(&token, NOW_MS + 300_000), None, "{method}");
                assert_eq!(jwt.bearer(&token.replacen("ey", "eY", 1), NOW_MS), None);
            }
            assert_eq!(verifier.sign("alice", 7, NOW_MS), None, "it has no key that signs");
            std::fs::write(&public, other.public_key_pem()).unwrap();
            let unfit = Jwt::load(&options(method, None, Some(&public))).unwrap_err();
            assert!(matches!(unfit, JwtError::Key { .. }), "{unfit}");
        }
        let another = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        std::fs::write(&private, another.serialize_pem()).unwrap();
        let mixed = Jwt::load(&options("ES256", Some(&private), Some(&public))).unwrap_err();
        assert!(matches!(mixed, JwtError::Mismatch { .. }), "{mixed}");
    }

    /// It was signed by `printf HEADER.CLAIMS | openssl dgst -sha256 -hmac secret -binary`.
    #[test]
    fn an_externally_signed_token_is_accepted_and_an_unsigned_one_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let key = folder.path().join("key");
        std::fs::write(&key, "secret").unwrap();
        let jwt = Jwt::load(&options("HS256", Some(&key), None)).unwrap();
        let token = "eyJ0eXAiOiJKV1QiLCJhbGciOiJIUzI1NiJ9.eyJ1c2VybmFtZSI6InJvb3QiLCJyZXZpc2lvbiI6OS4wfQ.DpUyVzyEKYrnWaIda_nYzGtpKDIz0m9DFNglaMMHkNU";
        let root = Some(Bearer { user: "root".to_owned(), auth_revision: 9 });
        assert_eq!(jwt.bearer(token, NOW_MS), root);
        let (signed, _) = token.rsplit_once('.').unwrap();
        assert_eq!(jwt.bearer(&format!("{signed}."), NOW_MS), None);
        let claims = signed.split_once('.').unwrap().1;
        let none = URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#);
        assert_eq!(jwt.bearer(&format!("{none}.{claims}."), NOW_MS), None);
        for broken in ["", ".", "..", "a.b.c"] {
            assert_eq!(jwt.bearer(broken, NOW_MS), None, "{broken}");
        }
    }

    #[test]
    fn an_unsuitable_key_file_is_reported_with_a_remedy() {
        let folder = tempfile::tempdir().unwrap();
        let key = folder.path().join("key");
        std::fs::write(&key, KeyPair::generate().unwrap().serialize_pem()).unwrap();
        let refused = Jwt::load(&options("RS256", Some(&key), None)).unwrap_err().to_string();
        assert!(refused.contains("key has no key for RS256: make one of 2048 bits"), "{refused}");
        let missing = folder.path().join("missing");
        let refused = Jwt::load(&options("ES256", Some(&missing), None)).unwrap_err().to_string();
        assert!(refused.contains("missing: No such file"), "{refused}");
        std::fs::File::create(&key).unwrap().set_len((16 << 20) + 1).unwrap();
        let refused = Jwt::load(&options("HS256", Some(&key), None)).unwrap_err().to_string();
        assert!(refused.contains("key: it is larger than 16 MiB"), "{refused}");
    }
}
