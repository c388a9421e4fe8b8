//! Reads the body of a call of `/v1/locks`. Each unknown, repeated or malformed field is refused by its name.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use serde::Deserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde_json::{Map, Value};

use super::handle::Handle;
use super::problem::Problem;
use crate::http::polled::{Run, Wish};
use crate::service::MAX_TEXT_BYTES;
use holdfast_base::types::text::shortened;
use holdfast_common::once::{DEFAULT_ATTEMPTS, LOCK_VALUE, Plan};
use holdfast_state_machine::{GiveUpCause, Want};

pub const MAX_NAME_BYTES: usize = 2048;
/// Listings of locks omit a longer value.
const MAX_VALUE_BYTES: usize = 1024;
/// So many of the longest handles fit into the body of a renewal, so a caller only has to count them.
pub const MAX_HANDLES: usize = 256;
/// Callers with the same id share one hold, so it must be too long for a name such as "deploy" or a counter.
const MIN_REQUEST_ID_BYTES: usize = 16;
const DEFAULT_TTL_SECONDS: u32 = 60;
const MAX_WAIT_SECONDS: u32 = 3600;
const MAX_KEEP_SECONDS: u32 = 300;
const MAX_SHOWN_CHARS: usize = 80;

/// What a call of renew names.
pub enum Renewing {
    One(Handle),
    Many(Vec<Handle>),
}

/// What a release says about the work.
pub enum Ending {
    Unspecified,
    /// The work of `run` has ended, with success if there is no `failure`.
    Result {
        run: Run,
        failure: Option<String>,
        keeps_lock: bool,
    },
    /// The work of this run will never begin.
    Unused(Run),
    /// The caller has stopped the work by its own clock.
    Lost(GiveUpCause),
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

    pub fn into_renewing(self) -> Result<Renewing, Problem> {
        self.allow(&["handle", "handles"])?;
        let read = |value: &Value| {
            let texts = value.as_array().filter(|texts| texts.len() <= MAX_HANDLES)?;
            texts.iter().map(|text| Handle::parse(text.as_str()?)).collect::<Option<Vec<_>>>()
        };
        let expected = format!("a list of at most {MAX_HANDLES} texts that acquire has returned");
        match self.get("handles", expected, read)? {
            None => Ok(Renewing::One(self.handle()?)),
            Some(_) if self.has("handle") => {
                Err(Problem::bad_request("handle cannot be combined with handles"))
            }
            Some(handles) => Ok(Renewing::Many(handles)),
        }
    }

    pub fn into_release(self) -> Result<(Handle, Ending), Problem> {
        self.allow(&["handle", "result", "detail", "keep_lock", "unused", "lost"])?;
        let handle = self.handle()?;
        let read = |value: &Value| match value.as_str()? {
            "succeeded" => Some(false),
            "failed" => Some(true),
            _ => None,
        };
        let has_failed = self.get("result", r#""succeeded" or "failed""#, read)?;
        let detail = self.get("detail", "text", |value| value.as_str().map(str::to_owned))?;
        let keeps_lock = self.flag("keep_lock")?;
        let read = |value: &Value| GiveUpCause::from_name(value.as_str()?);
        let lost = self.get("lost", r#""unconfirmed" or "watchdog""#, read)?;
        let is_unused = self.flag("unused")?;
        let run_for = |field: &str| {
            let text = format!("{field} needs a handle that was acquired with once");
            handle.run.clone().ok_or_else(|| Problem::bad_request(text))
        };
        let ending = match (has_failed, is_unused, lost) {
            (None, false, None) => Ending::Unspecified,
            (Some(has_failed), false, None) => {
                let failure = has_failed.then(|| detail.clone().unwrap_or_default());
                Ending::Result { run: run_for("result")?, failure, keeps_lock }
            }
            (None, true, None) => Ending::Unused(run_for("unused")?),
            (None, false, Some(cause)) => Ending::Lost(cause),
            _ => return Err(Problem::bad_request("pass only one of result, unused and lost")),
        };
        match has_failed {
            None | Some(false) if detail.is_some() => {
                Err(Problem::bad_request(r#"detail needs the result "failed""#))
            }
            None if keeps_lock => Err(Problem::bad_request("keep_lock needs a result")),
            _ => Ok((handle, ending)),
        }
    }

    /// Removes the field that a cancellation has beside those of its acquisition.
    pub fn take_unused(&mut self) -> Result<bool, Problem> {
        let is_unused = self.flag("unused")?;
        self.0.remove("unused");
        if is_unused && !self.has("once") {
            return Err(Problem::bad_request("unused needs once"));
        }
        Ok(is_unused)
    }

    fn handle(&self) -> Result<Handle, Problem> {
        let read = |value: &Value| Handle::parse(value.as_str()?);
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
            "label",
            "shared",
            "limit",
            "weight",
            "request_id",
            "keep_place_seconds",
            "value",
            "kind",
            "once",
            "attempts",
            "retention_seconds",
        ])?;
        let name = self.text("name", 1..=MAX_NAME_BYTES)?;
        let name = name.ok_or_else(|| Problem::bad_request("name is missing"))?;
        let owner = self.text("owner", 0..=MAX_TEXT_BYTES)?.unwrap_or_default();
        let label = self.text("label", 0..=MAX_TEXT_BYTES)?.unwrap_or_default();
        let request_id = self.text("request_id", MIN_REQUEST_ID_BYTES..=MAX_TEXT_BYTES)?;
        let ttl_seconds = self.count("ttl_seconds", u32::MAX)?.unwrap_or(DEFAULT_TTL_SECONDS);
        let wait = self.seconds("wait_seconds", MAX_WAIT_SECONDS)?;
        let keep = self.seconds("keep_place_seconds", MAX_KEEP_SECONDS.min(ttl_seconds))?;
        if !keep.is_zero() && request_id.is_none() {
            return Err(Problem::bad_request("keep_place_seconds needs a request_id"));
        }
        let (weight, limit) = self.share()?;
        let once = self.plan(&name)?;
        let value = self.text("value", 0..=MAX_VALUE_BYTES)?;
        let read = |value: &Value| match value.as_str()? {
            "lock" => Some(false),
            "election" => Some(true),
            _ => None,
        };
        let is_candidate =
            self.get("kind", r#""lock" or "election""#, read)?.unwrap_or(value.is_some());
        let value = match once {
            Some(_) => Bytes::from_static(LOCK_VALUE.as_bytes()),
            None => value.unwrap_or_default().into(),
        };
        let want = Want { name: name.into(), weight, limit, value };
        let ttl_seconds = ttl_seconds.into();
        Ok((
            Wish { want, owner, label, client, ttl_seconds, wait, keep, is_candidate, once },
            request_id,
        ))
    }

    fn plan(&self, name: &str) -> Result<Option<Plan>, Problem> {
        let given = |names: &[&'static str]| names.iter().copied().find(|name| self.has(name));
        let Some(id) = self.get("once", "text", |value| value.as_str().map(str::to_owned))? else {
            return given(&["attempts", "retention_seconds"]).map_or(Ok(None), |field| {
                Err(Problem::bad_request(format!("{field} needs once")))
            });
        };
        let shared = self.flag("shared")?.then_some("shared");
        if let Some(field) = shared.or(given(&["limit", "value", "kind"])) {
            return Err(Problem::bad_request(format!("once cannot be combined with {field}")));
        }
        let read = |value: &Value| match value.as_str() {
            Some("unlimited") => Some(None),
            _ => whole_number(value, u32::MAX).map(Some),
        };
        let attempts = self.get("attempts", r#"a whole number from 1, or "unlimited""#, read)?;
        let retention_seconds = self.count("retention_seconds", u32::MAX)?;
        let plan = Plan {
            name: name.to_owned(),
            id,
            attempts: attempts.unwrap_or(Some(DEFAULT_ATTEMPTS)),
            retention: retention_seconds.map(|seconds| Duration::from_secs(seconds.into())),
            retry_pause: None,
        };
        plan.check().map_err(|error| Problem::bad_request(format!("once: {error}")))?;
        Ok(Some(plan))
    }

    /// The weight and the limit.
    fn share(&self) -> Result<(u32, u32), Problem> {
        let is_shared = self.flag("shared")?;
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

    fn has(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|value| !value.is_null())
    }

    fn flag(&self, name: &str) -> Result<bool, Problem> {
        Ok(self.get(name, "true or false", Value::as_bool)?.unwrap_or_default())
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
            whole_number(value, max)
        })
    }

    fn seconds(&self, name: &str, max: u32) -> Result<Duration, Problem> {
        let read = |value: &Value| value.as_f64().filter(|it| (0.0..=max.into()).contains(it));
        let seconds = self.get(name, format_args!("a number from 0 to {max}"), read)?;
        Ok(Duration::from_secs_f64(seconds.unwrap_or_default()))
    }
}

fn whole_number(value: &Value, max: u32) -> Option<u32> {
    let number = value.as_f64().filter(|it| (1.0..=max.into()).contains(it))?;
    (number.fract() == 0.0).then_some(number as u32)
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
            "limit": null, "weight": null, "request_id": null, "keep_place_seconds": null,
            "value": null, "once": null, "attempts": null, "retention_seconds": null}"#;
        let (terms, request_id) = wish(body).expect("only the name is required");
        assert_eq!((terms.ttl_seconds, terms.want.limit, request_id), (60, 1, None));
        assert!(wish(r#"{"name": null}"#).is_none());
        assert!(wish(r#"{"name": "a", "ttl": null}"#).is_none());
    }
}
