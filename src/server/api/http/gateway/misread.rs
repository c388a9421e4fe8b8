//! Refuses JSON for Acquire and Campaign that etcd's lenient rules would turn into another lock than its writer meant.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use serde::Deserialize;
use serde::de::IgnoredAny;

use holdfast_messages::pb::schema::Method;

const CURE: &str =
    "POST /v1/locks/acquire takes the name as text, with ttl_seconds, shared, limit and weight";

#[derive(Deserialize)]
struct Suspects {
    name: Option<String>,
    #[serde(alias = "TTL")]
    ttl: Option<IgnoredAny>,
    shared: Option<IgnoredAny>,
    limit: Option<IgnoredAny>,
    weight: Option<IgnoredAny>,
}

/// # Errors
///
/// What would be misread in `json`, and what to do instead.
pub fn check(method: &Method, json: &[u8]) -> Result<(), String> {
    if !method.is_own() || !matches!(method.name, "Acquire" | "Campaign") {
        return Ok(());
    }
    let Suspects { name, ttl, shared, limit, weight } = match serde_json::from_slice(json) {
        Ok(suspects) => suspects,
        Err(error) if error.to_string().starts_with("duplicate") => {
            return Err(format!("{error}: {CURE}"));
        }
        // The conversion reports this in etcd's words.
        Err(_) => return Ok(()),
    };
    let fields = [("ttl or TTL", ttl), ("shared", shared), ("limit", limit), ("weight", weight)];
    if let Some((field, _)) = fields.iter().find(|(_, value)| value.is_some()) {
        return Err(format!("{} has no field {field}: {CURE}", method.name));
    }
    let name = name.unwrap_or_default().replace(['\r', '\n'], "");
    // These decoders refuse unused bits at the end, which no encoder sets.
    let encodings = [STANDARD_NO_PAD, URL_SAFE_NO_PAD];
    match encodings.iter().any(|it| it.decode(name.trim_end_matches('=')).is_ok()) {
        true => Ok(()),
        false => Err(format!("the name in {} must be base64: {CURE}", method.name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_would_be_misread_is_refused() {
        let passes =
            |method, json: &str| check(Method::find(method).unwrap(), json.as_bytes()).is_ok();
        for method in ["holdfast.v1.Locks/Acquire", "holdfast.v1.Elections/Campaign"] {
            for name in ["ZGVwbG95", "YQ==", "YQ", "-_8", "+/8=", r"ZGVw\r\nbG95\n"] {
                assert!(passes(method, &format!(r#"{{"name": "{name}", "later": 1}}"#)), "{name}");
            }
            for name in ["deploy", "invoice/42", "my lock", "a-b/cdef", "YR=="] {
                assert!(!passes(method, &format!(r#"{{"name": "{name}"}}"#)), "{name}");
            }
            for field in ["ttl", "TTL", "shared", "limit", "weight", r#"ttl": 1, "TTL"#] {
                assert!(!passes(method, &format!(r#"{{"name": "YQ", "{field}": 3}}"#)), "{field}");
            }
        }
        assert!(passes("v3electionpb.Election/Campaign", r#"{"name": "deploy", "ttl": 3}"#));
    }
}
