//! What a record allows the holder of its job's lock to do. This rule is pure.

use super::Start;
use holdfast_common::once::{Plan, Record, State};

/// Why a caller must not work. Each text names the command that clears the record.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Done(Record),
    /// All attempts have failed or crashed.
    Exhausted(String),
    Unreadable(String),
    /// The caller's own place has recorded a result, and still holds the lock.
    Finished,
    /// The caller has declared its place unused.
    Withdrawn,
}

/// `value` is that of the record, if it exists. The caller has lost the holds with the `unused` tokens before any work.
pub(super) fn decide(plan: &Plan, value: Option<&[u8]>, unused: &[i64]) -> Result<Start, Verdict> {
    let Some(value) = value else { return Ok(Start { attempt: 1, crashed: None }) };
    let cure = format!("to run it again, use `{}`", plan.clear_command());
    let record = Record::parse(value).map_err(|cause| {
        Verdict::Unreadable(format!("the record {:?} cannot be read: {cause}; {cure}", plan.key()))
    })?;
    let Record { state, attempt, owner, token, detail, .. } = record.clone();
    let end = match state {
        State::Succeeded => return Err(Verdict::Done(record)),
        State::Started if unused.contains(&token) => return Ok(Start { attempt, crashed: None }),
        _ if plan.has_attempt_after(attempt) => {
            let crashed = (state == State::Started).then_some(record);
            return Ok(Start { attempt: attempt + 1, crashed });
        }
        State::Started => "has recorded no result".to_owned(),
        State::Failed => format!("has failed with {:?}", detail.unwrap_or_default()),
    };
    Err(Verdict::Exhausted(format!(
        "{plan} has no attempt left: attempt {attempt} by {owner:?} {end}; {cure}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The next of three attempts, and whether the one before has crashed.
    fn next(value: &str, unused: &[i64]) -> Result<(u32, bool), Verdict> {
        let (name, id) = ("a".to_owned(), "1".to_owned());
        let plan = Plan { name, id, attempts: Some(3), retention: None, retry_pause: None };
        decide(&plan, Some(value.as_bytes()), unused).map(|it| (it.attempt, it.crashed.is_some()))
    }

    #[test]
    fn only_an_id_without_a_success_and_with_an_attempt_left_starts() {
        let after = |state: &str, attempt: u32| {
            next(&format!(r#"{{"state":"{state}","attempt":{attempt},"later":[]}}"#), &[])
        };
        for attempt in [1, 3, u32::MAX] {
            let verdict = after("succeeded", attempt);
            assert!(matches!(verdict, Err(Verdict::Done(it)) if it.attempt == attempt));
        }
        for state in ["started", "failed"] {
            assert_eq!(after(state, 2), Ok((3, state == "started")));
            assert!(matches!(after(state, 3), Err(Verdict::Exhausted(_))));
        }
    }

    #[test]
    fn a_start_without_work_costs_its_caller_no_attempt() {
        let value = r#"{"state":"started","attempt":3,"token":7}"#;
        assert_eq!(next(value, &[7, 9]), Ok((3, false)));
        assert!(matches!(next(value, &[9]), Err(Verdict::Exhausted(_))));
    }

    #[test]
    fn an_unreadable_record_is_named() {
        for value in [
            "",
            "{}",
            r#"["succeeded",1,"",1,1,1,""]"#,
            r#"{"state":"paused","attempt":1}"#,
            r#"{"state":"failed","attempt":0}"#,
        ] {
            let verdict = next(value, &[]);
            assert!(
                matches!(verdict, Err(Verdict::Unreadable(text)) if text.contains("a.once/1")),
                "{value}"
            );
        }
    }
}
