//! Only the key makes a valid token, and a valid token means what its claims say.

use serde_json::Value;

use super::*;
use holdfast_base::fuzz::mutations;

const NOW_MS: u64 = 1_700_000_000_000;
const HEADER: &[u8] = br#"{"alg":"HS256","typ":"JWT"}"#;
const CLAIMS: &[u8] = br#"{"username":"alice","revision":7,"exp":1700000300,"nbf":1.6e9}"#;

fn jwt() -> Jwt {
    let (method, ttl) = (Method("HS256"), Duration::from_secs(300));
    let options = JwtOptions { method, public_key: None, private_key: None, ttl };
    Jwt {
        verified: Default::default(),
        options,
        key: Key::Shared(hmac::Key::new(hmac::HMAC_SHA256, b"secret")),
    }
}

fn signed(header: &[u8], claims: &[u8]) -> String {
    let signed = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
    let signature = jwt().signature(signed.as_bytes()).unwrap();
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
}

/// Checks the properties on any bytes: as a token, as its header, as its claims, and as the name of a user.
pub(crate) fn check_jwt(bytes: &[u8]) {
    let (jwt, text) = (jwt(), String::from_utf8_lossy(bytes));
    if jwt.bearer(&text, NOW_MS).is_some() {
        assert_eq!(text.trim_end_matches('='), signed(HEADER, CLAIMS), "a forged token");
    }
    let object = serde_json::from_slice::<Value>(bytes).ok().filter(Value::is_object);
    let as_header = jwt.bearer(&signed(bytes, CLAIMS), NOW_MS);
    if let (Some(_), Some(header)) = (as_header, &object) {
        assert!(header["alg"] == "HS256" && header["crit"].is_null());
    }
    let as_claims = jwt.bearer(&signed(HEADER, bytes), NOW_MS);
    if let (Some(bearer), Some(claims)) = (as_claims, &object) {
        let now_s = NOW_MS as f64 / 1_000.0;
        assert_eq!(claims["username"], bearer.user);
        assert!(claims["exp"].is_null() || claims["exp"].as_f64().unwrap() > now_s);
        assert!(claims["nbf"].is_null() || claims["nbf"].as_f64().unwrap() <= now_s);
    }
    let issued = jwt.sign(&text, 7, NOW_MS).unwrap();
    assert_eq!(jwt.bearer(&issued, NOW_MS), Some(Bearer { user: text.into(), auth_revision: 7 }));
}

#[test]
fn a_damaged_token_is_refused_or_means_what_it_says() {
    let valid = [signed(HEADER, CLAIMS).into_bytes(), HEADER.to_vec(), CLAIMS.to_vec()];
    mutations(&valid, |bytes, _| check_jwt(bytes));
}

#[test]
fn a_token_may_have_many_claims() {
    let claims = format!(r#"{{"username":"a","revision":1,"groups":"{}"}}"#, "g".repeat(100_000));
    assert!(jwt().bearer(&signed(HEADER, claims.as_bytes()), NOW_MS).is_some());
}

#[test]
fn a_token_with_a_critical_extension_is_refused() {
    assert!(jwt().bearer(&signed(HEADER, CLAIMS), NOW_MS).is_some());
    let header = br#"{"alg":"HS256","crit":["once"],"once":true}"#;
    assert_eq!(jwt().bearer(&signed(header, CLAIMS), NOW_MS), None);
}
