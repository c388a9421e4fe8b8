//! Reads the body of a call of `/v1/locks`. Each unknown, repeated or malformed field is refused by its name.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use serde::Deserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde_json::{Map, Value};

use super::problem::Problem;
use crate::api::holdfast::locks::MAX_TEXT_BYTES;
use holdfast_member::concurrency::polled::Wish;
use holdfast_state::machine::Want;
use holdfast_state::types::text::shortened;

const MAX_NAME_BYTES: usize = 2048;
/// Callers with the same id share one hold, so it must be too long for a name such as "deploy" or a counter.
const MIN_REQUEST_ID_BYTES: usize = 16;
const DEFAULT_TTL_SECONDS: u32 = 60;
const MAX_WAIT_SECONDS: u32 = 3600;
const MAX_KEEP_SECONDS: u32 = 300;
const MAX_SHOWN_CHARS: usize = 80;

/// What a holder presents to renew and release.
pub struct Handle {
    pub secret: u128,
    pub token: i64,
}

impl fmt::Display for Handle {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:032x}-{}", self.secret, self.token)
    }
}

#[derive(Default)]
pub struct Fields(Map<String, Value>);

impl<'de> Visitor<'de> for Fields {
    type Value = Fields;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Fields, A::Error> {
        while let Some((name, value)) = map.next_entry::<String, Value>()? {
            if self.0.insert(name.clone(), value).is_some() {
                return Err(A::Error::custom(format!("the field {name:?} is given twice")));
            }
        }
        Ok(self)
    }
}

impl Fields {
    pub fn parse(body: &[u8]) -> Result<Fields, Problem> {
        // PowerShell begins files with this mark.
        let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
        let mut reader = serde_json::Deserializer::from_slice(body);
        let fields =
            reader.deserialize_map(Fields::default()).and_then(|it| reader.end().map(|()| it));
        fields.map_err(|error| {
            let cause = shortened(&error.to_string(), MAX_SHOWN_CHARS);
            Problem::bad_request(format!("the body is not one JSON object in UTF-8: {cause}"))
        })
    }

    pub fn into_handle(self) -> Result<Handle, Problem> {
        self.allow(&["handle"])?;
        let read = |value: &Value| {
            let (secret, token) = value.as_str()?.split_once('-').filter(|it| it.0.len() == 32)?;
            Some(Handle {
                secret: u128::from_str_radix(secret, 16).ok()?,
                token: token.parse().ok()?,
            })
        };
        let handle = self.get("handle", "the text that acquire has returned", read)?;
        handle.ok_or_else(|| Problem::bad_request("handle is missing"))
    }

    /// The terms of an acquisition, and its `request_id`.
    pub fn into_wish(self, client: String) -> Result<(Wish, Option<String>), Problem> {
        self.allow(&[
            "name",
            "ttl_seconds",
            "wait_seconds",
            "owner",
            "shared",
            "limit",
            "weight",
            "request_id",
            "keep_place_seconds",
        ])?;
        let name = self.text("name", 1..=MAX_NAME_BYTES)?;
        let name = name.ok_or_else(|| Problem::bad_request("name is missing"))?;
        let owner = self.text("owner", 0..=MAX_TEXT_BYTES)?.unwrap_or_default();
        let request_id = self.text("request_id", MIN_REQUEST_ID_BYTES..=MAX_TEXT_BYTES)?;
        let ttl_seconds = self.count("ttl_seconds", u32::MAX)?.unwrap_or(DEFAULT_TTL_SECONDS);
        let wait = self.seconds("wait_seconds", MAX_WAIT_SECONDS)?;
        let keep = self.seconds("keep_place_seconds", MAX_KEEP_SECONDS.min(ttl_seconds))?;
        if !keep.is_zero() && request_id.is_none() {
            return Err(Problem::bad_request("keep_place_seconds needs a request_id"));
        }
        let (weight, limit) = self.share()?;
        let want = Want { name: name.into(), weight, limit, value: Bytes::new() };
        Ok((Wish { want, owner, client, ttl_seconds: ttl_seconds.into(), wait, keep }, request_id))
    }

    /// The weight and the limit.
    fn share(&self) -> Result<(u32, u32), Problem> {
        let is_shared = self.get("shared", "true or false", Value::as_bool)?.unwrap_or_default();
        let limit = self.count("limit", u32::MAX)?;
        match (is_shared, limit, self.count("weight", limit.unwrap_or(u32::MAX))?) {
            (true, None, None) => Ok((1, u32::MAX)),
            (true, ..) => {
                Err(Problem::bad_request("shared cannot be combined with limit or weight"))
            }
            (false, None, Some(_)) => Err(Problem::bad_request("weight needs a limit")),
            (false, limit, weight) => Ok((weight.unwrap_or(1), limit.unwrap_or(1))),
        }
    }

    fn allow(&self, known: &[&str]) -> Result<(), Problem> {
        self.0.keys().find(|name| !known.contains(&name.as_str())).map_or(Ok(()), |name| {
            let (name, known) = (shortened(name, MAX_SHOWN_CHARS), known.join(", "));
            Err(Problem::bad_request(format!("unknown field {name:?}: this call takes {known}")))
        })
    }

    fn get<T>(
        &self,
        name: &str,
        expected: impl fmt::Display,
        read: impl Fn(&Value) -> Option<T>,
    ) -> Result<Option<T>, Problem> {
        let malformed = || Problem::bad_request(format!("{name} must be {expected}"));
        // Many serializers write null for a field that is not set.
        let given = self.0.get(name).filter(|value| !value.is_null());
        given.map(|value| read(value).ok_or_else(malformed)).transpose()
    }

    fn text(&self, name: &str, bytes: RangeInclusive<usize>) -> Result<Option<String>, Problem> {
        self.get(
            name,
            format_args!("text of {} to {} bytes", bytes.start(), bytes.end()),
            |value| value.as_str().filter(|text| bytes.contains(&text.len())).map(str::to_owned),
        )
    }

    fn count(&self, name: &str, max: u32) -> Result<Option<u32>, Problem> {
        self.get(name, format_args!("a whole number from 1 to {max}"), |value| {
            let number = value.as_f64().filter(|it| (1.0..=max.into()).contains(it))?;
            (number.fract() == 0.0).then_some(number as u32)
        })
    }

    fn seconds(&self, name: &str, max: u32) -> Result<Duration, Problem> {
        let read = |value: &Value| value.as_f64().filter(|it| (0.0..=max.into()).contains(it));
        let seconds = self.get(name, format_args!("a number from 0 to {max}"), read)?;
        Ok(Duration::from_secs_f64(seconds.unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wish(body: &str) -> Option<(Wish, Option<String>)> {
        Fields::parse(body.as_bytes()).ok()?.into_wish(String::new()).ok()
    }

    #[test]
    fn null_counts_as_absent() {
        let body = r#"{"name": "a", "ttl_seconds": null, "wait_seconds": null, "owner": null, "shared": null,
            "limit": null, "weight": null, "request_id": null, "keep_place_seconds": null}"#;
        let (terms, request_id) = wish(body).expect("only the name is required");
        assert_eq!((terms.ttl_seconds, terms.want.limit, request_id), (60, 1, None));
        assert!(wish(r#"{"name": null}"#).is_none());
        assert!(wish(r#"{"name": "a", "ttl": null}"#).is_none());
    }
}
