//! What members, the Rust library and the CLI share about a job that runs once for each id: its options, and the format
//! of its record. Members write that record, in `lock/jobs/record/`.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::shell::quoted;

/// The value of each caller's place. The cluster counts a waiter with a value as a standby, which raises no alert.
pub const LOCK_VALUE: &str = "holdfast:once";
/// What lies between the name and the id in the key of a record.
pub const SEPARATOR: &str = ".once/";
/// Allows for a crash and a passing failure, but keeps a broken job from running on every machine.
pub const DEFAULT_ATTEMPTS: u32 = 3;

/// No library can lock a longer name. A write of the record repeats it up to five times, and must fit in an entry of the log.
const MAX_NAME_BYTES: usize = 1 << 20;
/// Records stay in the members' memory, so they are small.
const MAX_ID_BYTES: usize = 256;
const MAX_DETAIL_BYTES: usize = 256;
/// For a retention or a pause. It is over a hundred years, and well below the longest lease.
const MAX_DURATION: Duration = Duration::from_secs(u32::MAX as u64);
/// The default wait allows this for work without a time limit.
const ASSUMED_WORK: Duration = Duration::from_secs(3_600);
/// The default wait allows this for an outage at its start.
const ASSUMED_OUTAGE: Duration = Duration::from_secs(60);

/// What a caller asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub name: String,
    pub id: String,
    /// `None` is unlimited.
    pub attempts: Option<u32>,
    pub retention: Option<Duration>,
    pub retry_pause: Option<Duration>,
}

impl Plan {
    /// The error says which argument is wrong.
    pub fn check(&self) -> Result<(), String> {
        check_name(&self.name)?;
        check_id(&self.id)?;
        let problem = if self.attempts == Some(0) {
            "the number of attempts must be at least 1".to_owned()
        } else if self.retry_pause.is_some_and(|it| it.is_zero() || it > MAX_DURATION) {
            format!("a retry pause must be above 0 and at most {MAX_DURATION:?}")
        } else if self.retention.is_some_and(|it| it.is_zero() || it > MAX_DURATION) {
            format!(
                "a retention must be above 0 and at most {MAX_DURATION:?}; without one, the record stays"
            )
        } else {
            return Ok(());
        };
        Err(problem)
    }

    /// The key of the record.
    pub fn key(&self) -> String {
        format!("{}{SEPARATOR}{}", self.name, self.id)
    }

    /// The command line that lets this id run again.
    pub fn clear_command(&self) -> String {
        let words = format!("{} {}", shell_word(&self.name), shell_word(&self.id));
        match self.name.starts_with('-') || self.id.starts_with('-') {
            true => format!("holdfast runs --clear -- {words}"),
            false => format!("holdfast runs {words} --clear"),
        }
    }

    /// A wait in which each attempt can take `max_time`, pause, and then lose its machine.
    pub fn default_wait(&self, max_time: Option<Duration>, ttl: Duration) -> Duration {
        let each = max_time.unwrap_or(ASSUMED_WORK).saturating_add(ttl.saturating_mul(2));
        let each = each.saturating_add(self.retry_pause.unwrap_or_default());
        each.saturating_mul(self.attempts.unwrap_or(DEFAULT_ATTEMPTS))
            .saturating_add(ASSUMED_OUTAGE)
    }

    /// The pause after the failure of this attempt. `None` if the call does not try again.
    pub fn pause_after(&self, attempt: u32) -> Option<Duration> {
        self.retry_pause.filter(|_| self.has_attempt_after(attempt))
    }

    /// Whether the limit allows another attempt.
    pub fn has_attempt_after(&self, attempt: u32) -> bool {
        attempt < self.attempts.unwrap_or(u32::MAX)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "run {:?} of {:?}", self.id, self.name)
    }
}

/// Refuses a name that is too long, or whose records could lie in its queue or mix with the keys of another name.
pub fn check_name(name: &str) -> Result<(), String> {
    if name.len() > MAX_NAME_BYTES {
        return Err(format!("a name must have at most {MAX_NAME_BYTES} bytes, not {}", name.len()));
    }
    if name.is_empty() || name.ends_with('/') || format!("{name}/").contains(SEPARATOR) {
        return Err(format!(
            "the name {name:?} must not be empty, contain \".once/\", or end with \".once\" or \"/\""
        ));
    }
    Ok(())
}

/// Refuses an id that no run can have.
pub fn check_id(id: &str) -> Result<(), String> {
    if !(1..=MAX_ID_BYTES).contains(&id.len()) {
        Err(format!("an id must have 1 to {MAX_ID_BYTES} bytes, not {}", id.len()))
    } else if id.contains(char::is_control) {
        Err(format!("the id {id:?} must not have control characters"))
    } else {
        Ok(())
    }
}

/// The name of the job, if `key` is that of a record.
pub fn job_of(key: &[u8]) -> Option<&[u8]> {
    let end = key.windows(SEPARATOR.len()).position(|part| part == SEPARATOR.as_bytes())?;
    Some(&key[..end])
}

/// The latest attempt at an id. Times are in Unix milliseconds, by the clock of its writer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub state: State,
    pub attempt: u32,
    #[serde(default)]
    pub owner: String,
    #[serde(default)]
    pub token: i64,
    #[serde(default)]
    pub started_ms: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// How far an attempt has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Started,
    Succeeded,
    Failed,
}

impl Record {
    /// The error says why `value` is no record.
    pub fn parse(value: &[u8]) -> Result<Record, String> {
        // serde would also accept the fields as an array.
        if !value.trim_ascii_start().starts_with(b"{") {
            return Err("it is not a JSON object".to_owned());
        }
        match serde_json::from_slice(value) {
            Ok(Record { attempt: 0, .. }) => Err("its attempt is 0".to_owned()),
            parsed => parsed.map_err(|error| shortened(error.to_string())),
        }
    }

    /// The value of its key.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("it has only texts and numbers")
    }

    /// This attempt with its result.
    pub fn ended(self, failure: Option<String>, now_ms: i64) -> Record {
        let state = if failure.is_some() { State::Failed } else { State::Succeeded };
        let detail = shortened(failure.unwrap_or_default());
        Record { state, ended_ms: Some(now_ms), detail: Some(detail), ..self }
    }
}

/// How often a job must succeed. It has a key of its own, [`Expectation::key`], so it outlasts records that expire or are
/// cleared, and no writer of records needs to know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expectation {
    /// The age that the last success may reach.
    pub max_age_seconds: u64,
    /// When it was first stated, in Unix milliseconds. The age of a job without a success counts from then.
    #[serde(default)]
    pub since_ms: i64,
}

impl Expectation {
    /// The name becomes a label of metrics.
    pub const MAX_NAME_BYTES: usize = 256;

    /// Rounds up to whole seconds.
    pub fn new(max_age: Duration, since_ms: i64) -> Expectation {
        Expectation { max_age_seconds: max_age.as_secs_f64().ceil() as u64, since_ms }
    }

    /// The key of the job's record with an empty id, which no run can have.
    pub fn key(name: &str) -> String {
        format!("{name}{SEPARATOR}")
    }

    /// The name of the job, if `key` is that of an expectation.
    pub fn job_of(key: &[u8]) -> Option<&[u8]> {
        key.strip_suffix(SEPARATOR.as_bytes()).filter(|name| job_of(key) == Some(name))
    }

    /// The error says why the job `name` cannot have this `max_age`.
    pub fn check(name: &str, max_age: Duration) -> Result<(), String> {
        if name.len() > Expectation::MAX_NAME_BYTES {
            Err(format!("the job's name must have at most {} bytes", Expectation::MAX_NAME_BYTES))
        } else if max_age.is_zero() || max_age > MAX_DURATION {
            Err(format!("it must be above 0 and at most {MAX_DURATION:?}"))
        } else {
            Ok(())
        }
    }

    /// `None` if `value` is no expectation.
    pub fn parse(value: &[u8]) -> Option<Expectation> {
        const MAX_VALUE_BYTES: usize = 1 << 10;
        serde_json::from_slice(Some(value).filter(|it| it.len() <= MAX_VALUE_BYTES)?).ok()
    }

    /// The value that must replace the `stored` one, or `None` if that has the same age.
    pub fn replacing(self, stored: Option<&[u8]>) -> Option<Vec<u8>> {
        let stored = stored.and_then(Expectation::parse);
        let new = Expectation { since_ms: stored.unwrap_or(self).since_ms, ..self };
        (stored != Some(new)).then(|| serde_json::to_vec(&new).expect("it has only numbers"))
    }
}

/// `text` as one word of a shell, without a character that could move the cursor or break the line.
fn shell_word(text: &str) -> String {
    let escaped = text.escape_debug().to_string();
    match text.contains(char::is_control) || escaped.contains("\\u{") {
        true => format!("$'{}'", text.as_bytes().escape_ascii()),
        false => quoted(text),
    }
}

fn shortened(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(MAX_DETAIL_BYTES));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(name: &str, id: &str) -> Plan {
        Plan {
            name: name.into(),
            id: id.into(),
            attempts: Some(DEFAULT_ATTEMPTS),
            retention: None,
            retry_pause: None,
        }
    }

    #[test]
    fn the_advice_can_be_pasted_into_a_shell() {
        for (name, id, command) in [
            ("a/b", "2030-01-31", "holdfast runs a/b 2030-01-31 --clear"),
            ("a b", "it's $1", r"holdfast runs 'a b' 'it'\''s $1' --clear"),
            ("a", "-1", "holdfast runs --clear -- a -1"),
            ("鍵", "a\u{202E}", r"holdfast runs '鍵' $'a\xe2\x80\xae' --clear"),
            ("it's\n\x1b[2J", "1", r"holdfast runs $'it\'s\n\x1b[2J' 1 --clear"),
        ] {
            assert_eq!(plan(name, id).clear_command(), command);
        }
    }

    #[test]
    fn a_record_keeps_its_form_and_cuts_its_detail_between_characters() {
        let value = br#"{"state":"started","attempt":1,"owner":"a","token":7,"started_ms":5}"#;
        let started = Record::parse(value).unwrap();
        assert_eq!(started.to_bytes(), value);
        assert_eq!(started.ended(Some("鍵".repeat(100)), 6).detail, Some("鍵".repeat(85)));
    }

    #[test]
    fn a_new_age_keeps_the_time_of_the_first_and_the_same_age_needs_no_write() {
        let stated = |seconds, at_ms| Expectation::new(Duration::from_secs(seconds), at_ms);
        let first = stated(60, 1).replacing(Some(b"unreadable")).unwrap();
        assert_eq!(first, br#"{"max_age_seconds":60,"since_ms":1}"#);
        assert_eq!(stated(60, 2).replacing(Some(&first)), None);
        let changed = stated(90, 2).replacing(Some(&first)).unwrap();
        assert_eq!(Expectation::parse(&changed), Some(stated(90, 1)));
        assert_eq!(Expectation::job_of(b"a.once/"), Some(&b"a"[..]));
        assert_eq!(Expectation::job_of(b"a.once/b.once/"), None);
    }

    #[test]
    fn no_two_plans_share_a_key() {
        assert_eq!(plan("a.once-more/b", "c.once/d").check(), Ok(()));
        for name in ["", "a/", "a.once", "a.once/b"] {
            assert!(plan(name, "1").check().is_err(), "{name}");
        }
    }

    #[test]
    fn a_name_that_could_overfill_an_entry_of_the_log_is_refused() {
        assert_eq!(plan(&"a".repeat(1 << 20), "1").check(), Ok(()));
        assert!(plan(&"a".repeat((1 << 20) + 1), "1").check().is_err());
    }

    #[test]
    fn the_default_wait_covers_all_attempts() {
        let wait = |max_time| plan("a", "1").default_wait(max_time, Duration::from_secs(60));
        assert_eq!(wait(None).as_secs(), 3 * 3_600 + 7 * 60);
        assert_eq!(wait(Some(Duration::MAX)), Duration::MAX);
        let minute = Duration::from_secs(60);
        let unlimited = Plan { attempts: None, retry_pause: Some(minute), ..plan("a", "1") };
        assert_eq!(unlimited.default_wait(None, minute), wait(None) + 3 * minute);
    }
}
