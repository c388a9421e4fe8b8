//! `--auth-token`: the type of login tokens.

use std::path::PathBuf;
use std::time::Duration;

use super::flags;
use super::{ConfigError, duration};
use holdfast_node::{JwtMethod, JwtOptions, jwt_methods};

/// As in etcd.
const DEFAULT_TTL: Duration = Duration::from_secs(300);

/// Parses `jwt,pub-key=PATH,priv-key=PATH,sign-method=METHOD,ttl=10m`. Returns `None` for simple tokens, and
/// the unknown options for a warning.
///
/// # Errors
///
/// If the method or a required key is missing.
pub(super) fn parse(text: &str) -> Result<(Option<JwtOptions>, Vec<String>), ConfigError> {
    let invalid = |problem: String| ConfigError::AuthToken { problem, methods: jwt_methods() };
    let mut parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    match parts.next() {
        None => return Ok((None, Vec::new())),
        Some("simple") => return Ok((None, parts.map(str::to_owned).collect())),
        Some("jwt") => {}
        // The name of the flag invites a secret, so no message repeats an unknown part.
        Some(_) => return Err(invalid("it does not begin with a token type".to_owned())),
    }
    let (mut public_key, mut private_key, mut method) = (None, None, None);
    let (mut ttl, mut unknown) = (DEFAULT_TTL, Vec::new());
    for part in parts {
        let (name, value) = part
            .split_once('=')
            .ok_or_else(|| invalid("an option is not NAME=VALUE".to_owned()))?;
        match name {
            // As in etcd, an empty value counts as not given.
            "pub-key" | "priv-key" | "sign-method" | "ttl" if value.is_empty() => {}
            "pub-key" => public_key = Some(PathBuf::from(value)),
            "priv-key" => private_key = Some(PathBuf::from(value)),
            "sign-method" => {
                let unknown = || invalid(format!("{value:?} is not a sign-method"));
                method = Some(JwtMethod::named(value).ok_or_else(unknown)?);
            }
            "ttl" => {
                let parsed = duration::parse(value).filter(|ttl| !ttl.is_zero());
                ttl = parsed.ok_or_else(|| invalid(format!("ttl={value} is not a duration")))?;
            }
            _ => unknown.push(part.to_owned()),
        }
    }
    let method = method.ok_or_else(|| invalid("sign-method is missing".to_owned()))?;
    let options = JwtOptions { method, public_key, private_key, ttl };
    if let Some(missing) = options.missing_key() {
        return Err(invalid(format!("{missing} is missing")));
    }
    Ok((Some(options), unknown))
}

/// A warning about an unknown option, without its value.
pub(super) fn warning(unknown: &str) -> String {
    // A secret in base64 ends with that sign.
    let name = unknown.split_once('=').filter(|(_, value)| !value.trim_matches('=').is_empty());
    let name = name.map_or("without a value", |(name, _)| name);
    format!("--{}: unknown option {name}", flags::AUTH_TOKEN.name())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signed_tokens_need_a_method_and_a_matching_key() {
        for simple in ["", "simple"] {
            assert_eq!(parse(simple), Ok((None, Vec::new())));
        }
        let (jwt, unknown) =
            parse("jwt,pub-key=/p,priv-key=/k,sign-method=RS256,ttl=10m,a=b").unwrap();
        let jwt = jwt.unwrap();
        assert_eq!((jwt.public_key, jwt.private_key), (Some("/p".into()), Some("/k".into())));
        assert_eq!((Some(jwt.method), jwt.ttl.as_secs()), (JwtMethod::named("RS256"), 600));
        assert_eq!(unknown, ["a=b"]);
        for (text, problem) in [
            ("jwt", "sign-method is missing"),
            ("jwt,sign-method=ES256", "pub-key or priv-key is missing"),
            ("jwt,sign-method=HS256,pub-key=/p", "priv-key is missing"),
            ("jwt,sign-method=RS1,priv-key=/k", "\"RS1\" is not a sign-method"),
            ("jwt,priv-key", "an option is not NAME=VALUE"),
            ("jwt,ttl=5,sign-method=ES256,priv-key=/k", "ttl=5 is not a duration"),
            ("paseto", "it does not begin with a token type"),
        ] {
            let refused = parse(text).unwrap_err().to_string();
            assert!(refused.contains(problem) && refused.contains("PS512"), "{refused}");
        }
    }

    #[test]
    fn an_empty_option_counts_as_not_given() {
        let plain = "jwt,sign-method=RS256,priv-key=/k";
        assert_eq!(parse(&format!("{plain},pub-key=,ttl=")), Ok(parse(plain).unwrap()));
        let refused = parse("jwt,sign-method=HS256,priv-key=").unwrap_err().to_string();
        assert!(refused.contains("priv-key is missing"), "{refused}");
    }
}
