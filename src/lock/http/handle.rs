//! What a holder presents to renew and release: `SECRET-TOKEN`, and with `once` also `.ATTEMPT.RETENTION.KEY`.
//!
//! Only the secret proves anything. A holder that changes the rest can write only the records of its own lock, with its
//! own rights.

use std::fmt;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::http::polled::{self, Run, Wish};
use holdfast_base::types::LeaseId;
use holdfast_common::once::{Plan, SEPARATOR};

use super::fields::MAX_NAME_BYTES;

#[derive(Debug, PartialEq)]
pub struct Handle {
    pub secret: u128,
    pub token: i64,
    pub run: Option<Run>,
}

impl Handle {
    pub fn parse(text: &str) -> Option<Handle> {
        let (hold, run) = match text.split_once('.') {
            Some((hold, run)) => (hold, Some(parse_run(run)?)),
            None => (text, None),
        };
        let (secret, token) = hold.split_once('-').filter(|it| it.0.len() == 32)?;
        let secret = u128::from_str_radix(secret, 16).ok()?;
        Some(Handle { secret, token: token.parse().ok()?, run })
    }

    pub fn lease(&self) -> LeaseId {
        polled::ids(self.secret).0
    }
}

fn parse_run(text: &str) -> Option<Run> {
    let (attempt, rest) = text.split_once('.')?;
    let (retention_seconds, key) = rest.split_once('.')?;
    let attempt = attempt.parse().ok().filter(|attempt| *attempt > 0)?;
    let retention = Duration::from_secs(retention_seconds.parse().ok()?);
    let key = String::from_utf8(URL_SAFE_NO_PAD.decode(key).ok()?).ok()?;
    let (name, id) = key.split_once(SEPARATOR).filter(|(name, _)| name.len() <= MAX_NAME_BYTES)?;
    let plan = Plan {
        name: name.to_owned(),
        id: id.to_owned(),
        attempts: None,
        retention: Some(retention).filter(|it| !it.is_zero()),
        retry_pause: None,
    };
    plan.check().ok()?;
    Some(Run { plan, attempt })
}

impl fmt::Display for Handle {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:032x}-{}", self.secret, self.token)?;
        let Some(Run { plan, attempt }) = &self.run else { return Ok(()) };
        let retention_seconds = plan.retention.unwrap_or_default().as_secs();
        write!(formatter, ".{attempt}.{retention_seconds}.{}", URL_SAFE_NO_PAD.encode(plan.key()))
    }
}

/// The secret of the request with this id. With other terms, it is another request.
pub fn secret_of(user: Option<&str>, request_id: &str, wish: &Wish) -> u128 {
    let Wish { want, owner, ttl_seconds, .. } = wish;
    let terms = json!([user, request_id, owner, want.name, want.weight, want.limit, ttl_seconds]);
    let mut hash = Sha256::new_with_prefix(terms.to_string());
    // Without these fields, members of all releases must find the same secret.
    if let Some(plan) = &wish.once {
        let retention_seconds = plan.retention.map(|it| it.as_secs());
        hash.update(json!([plan.id, plan.attempts, retention_seconds]).to_string());
    } else if wish.is_candidate {
        hash.update(json!({"value": want.value}).to_string());
    }
    u128::from_be_bytes(hash.finalize()[..16].try_into().expect("16 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::body::{MAX_BYTES, MAX_RENEWAL_BYTES};
    use crate::http::fields::MAX_HANDLES;

    fn longest(run: Option<Run>) -> Handle {
        Handle { secret: u128::MAX, token: i64::MAX, run }
    }

    #[test]
    fn the_most_handles_fit_into_a_renewal_and_keep_their_parts() {
        let plan = Plan {
            name: "n.".repeat(MAX_NAME_BYTES / 2),
            id: ".once/é".repeat(32),
            attempts: None,
            retention: Some(Duration::from_secs(u32::MAX.into())),
            retry_pause: None,
        };
        let once = longest(Some(Run { plan, attempt: u32::MAX }));
        for (handle, max_bytes) in [(longest(None), MAX_BYTES), (once, MAX_RENEWAL_BYTES)] {
            let text = handle.to_string();
            assert!(json!({"handles": vec![&text; MAX_HANDLES]}).to_string().len() <= max_bytes);
            assert_eq!(Handle::parse(&text), Some(handle));
        }
    }

    #[test]
    fn a_handle_names_no_run_that_acquire_would_refuse() {
        let parses = |numbers: &str, key: &str| {
            let text = format!("{}.{numbers}.{}", longest(None), URL_SAFE_NO_PAD.encode(key));
            Handle::parse(&text).is_some()
        };
        assert!(parses("1.0", "a.once/1"));
        for numbers in ["0.0", "1", "1.-1", "1.4294967296"] {
            assert!(!parses(numbers, "a.once/1"), "{numbers}");
        }
        for key in ["a", "a.once/", ".once/1", "a/.once/1", "a.once/\n"] {
            assert!(!parses("1.0", key), "{key}");
        }
    }
}
