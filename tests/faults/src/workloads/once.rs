//! The rules of the workload `once`, which `tests/clients/reserves.py` runs.
//!
//! They compare what the callers did with the records that the witnesses saw:
//!
//! - `OneAttempt`: the processes of two attempts of a name never overlap.
//! - `Counted`: each attempt has a recorded start that was not deleted, and a number of its own within the limit.
//! - `NoRepeat`: neither an attempt nor a write follows a recorded success.
//! - `Done`: a call ends with an error unless a success is recorded, and that is of work which has finished well.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_rules::Change;
use serde::{Deserialize, Serialize};

/// The callers' default.
const MOST_ATTEMPTS: u32 = 3;
const LEAST_IDS: usize = 300;
/// These take part in every run. The thin clients join them unless a member is too old.
const KINDS: [&str; 5] = ["rust", "threads", "asyncio", "go", "command"];

/// One call of `once`, which has ended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Caller {
    kind: String,
    name: String,
    id: String,
    pub attempt: Option<Attempt>,
    error: Option<String>,
}

/// The work of a caller.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Attempt {
    number: u32,
    token: i64,
    fate: Fate,
    pub began: Duration,
    pub ended: Duration,
}

/// How the work has really ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Fate {
    Succeeds,
    Fails,
    Killed,
    /// It has given up half way, after a signal, a cancellation or a loss.
    Stopped,
}

#[derive(Debug, Deserialize)]
struct Record {
    state: String,
    attempt: u32,
    token: i64,
}

#[derive(Debug, Default)]
pub struct Summary {
    ids: usize,
    done: usize,
    /// For each kind of caller, how often it has had each experience.
    calls: BTreeMap<String, BTreeMap<&'static str, usize>>,
}

impl Summary {
    /// The reasons why the run has tested too little.
    pub fn shortcomings(&self) -> Vec<String> {
        let mut found = Vec::new();
        if self.ids < LEAST_IDS || self.done < self.ids / 2 {
            found.push(format!("only {} of {} ids are done", self.done, self.ids));
        }
        let present = self.calls.keys().map(String::as_str);
        for kind in BTreeSet::from_iter(present.chain(KINDS)) {
            for what in ["worked", "skipped", "failed", "was killed", "was stopped"] {
                if !self.calls.get(kind).is_some_and(|counts| counts.contains_key(what)) {
                    found.push(format!("no caller of {kind} {what}"));
                }
            }
        }
        found
    }

    fn count(&mut self, caller: &Caller) {
        let what = match (caller.attempt.as_ref().map(|it| it.fate), &caller.error) {
            (Some(Fate::Killed), _) => "was killed",
            (Some(Fate::Stopped), _) => "was stopped",
            (Some(Fate::Fails), _) => "failed",
            (Some(Fate::Succeeds), None) => "worked",
            (Some(Fate::Succeeds), Some(_)) => "finished too late",
            (None, None) => "skipped",
            (None, Some(_)) => "gave up",
        };
        let counts = self.calls.entry(caller.kind.clone()).or_default();
        *counts.entry(what).or_default() += 1;
    }
}

/// Returns the violations. `changes` are in the order of their revisions.
pub fn check(callers: &[&Caller], changes: &[Change]) -> (Summary, Vec<String>) {
    let mut summary = Summary::default();
    let mut violations = overlaps(callers);
    let mut by_key: BTreeMap<String, (Vec<&Caller>, Vec<Record>)> = BTreeMap::new();
    for caller in callers {
        summary.count(caller);
        by_key.entry(format!("{}.once/{}", caller.name, caller.id)).or_default().0.push(caller);
    }
    for change in changes {
        let Some((_, records)) = by_key.get_mut(&change.key) else { continue };
        // A stopped caller takes an unused first start back. If work has run under it, `Counted` misses that start.
        if change.deleted && records.iter().all(|it| it.state == "started" && it.attempt == 1) {
            records.clear();
            continue;
        }
        match serde_json::from_str(&change.value) {
            Ok(record) => records.push(record),
            Err(error) => violations.push(format!("Counted: {change:?} is no record: {error}")),
        }
    }
    for (key, (callers, records)) in &by_key {
        summary.ids += 1;
        summary.done += usize::from(records.iter().any(|it| it.state == "succeeded"));
        let broken = broken_rules(callers, records);
        violations
            .extend(broken.map(|rule| format!("{rule}: {key} had {records:?} and {callers:?}")));
    }
    (summary, violations)
}

fn overlaps(callers: &[&Caller]) -> Vec<String> {
    let attempts = callers.iter().filter_map(|it| Some((&it.name, it.attempt.as_ref()?)));
    let mut attempts = Vec::from_iter(attempts);
    attempts.sort_by_key(|(name, attempt)| (*name, attempt.token));
    let mut violations = Vec::new();
    for ((name, earlier), (next_name, later)) in attempts.iter().zip(attempts.iter().skip(1)) {
        if name == next_name && later.began <= earlier.ended {
            violations.push(format!(
                "OneAttempt: {later:?} of {name} began before the end of {earlier:?}"
            ));
        }
    }
    violations
}

/// For one id. By `OneAttempt`, tokens are in the order of time.
fn broken_rules(callers: &[&Caller], records: &[Record]) -> impl Iterator<Item = &'static str> {
    let attempts = Vec::from_iter(callers.iter().filter_map(|it| it.attempt.as_ref()));
    let mut numbers = BTreeSet::new();
    let is_counted = attempts.iter().all(|attempt| {
        let mut starts = records.iter().filter(|it| it.state == "started");
        let has_start = starts.any(|it| (it.token, it.attempt) == (attempt.token, attempt.number));
        has_start && attempt.number <= MOST_ATTEMPTS && numbers.insert(attempt.number)
    });
    let mut rest = records.iter();
    let success = rest.find(|it| it.state == "succeeded");
    let is_repeated = success.is_some_and(|it| attempts.iter().any(|later| later.token > it.token));
    let is_overwritten = rest.next().is_some();
    let is_true = match success {
        Some(success) => {
            attempts.iter().any(|it| (it.token, it.fate) == (success.token, Fate::Succeeds))
        }
        None => callers.iter().all(|it| it.error.is_some()),
    };
    let rules =
        [("Counted", !is_counted), ("NoRepeat", is_repeated || is_overwritten), ("Done", !is_true)];
    rules.into_iter().filter_map(|(rule, is_broken)| is_broken.then_some(rule))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Attempt N has the token N, and works from second 2N to the next.
    fn caller(number: u32, fate: Fate) -> Caller {
        let [began, ended] = [0, 1].map(|it| Duration::from_secs(u64::from(2 * number + it)));
        let attempt = Some(Attempt { number, token: number.into(), fate, began, ended });
        let error = (fate != Fate::Succeeds).then(|| "other".to_owned());
        Caller { kind: "go".into(), name: "a".into(), id: "1".into(), attempt, error }
    }

    const DELETION: (&str, u32) = ("deleted", 0);

    fn change(record @ (state, number): &(&str, u32)) -> Change {
        let deleted = *record == DELETION;
        let value = format!(r#"{{"state":"{state}","attempt":{number},"token":{number}}}"#);
        let value = if deleted { String::new() } else { value };
        let key = "a.once/1".to_owned();
        Change { revision: 1, key, value, deleted, create_revision: 1, version: 1, lease: 0 }
    }

    /// The rules that a correct history breaks once it has this defect.
    fn broken(defect: impl FnOnce(&mut Vec<Caller>, &mut Vec<(&str, u32)>)) -> Vec<String> {
        let mut callers = vec![caller(1, Fate::Killed), caller(2, Fate::Succeeds)];
        let mut records = vec![("started", 1), ("started", 2), ("succeeded", 2)];
        defect(&mut callers, &mut records);
        let changes = Vec::from_iter(records.iter().map(change));
        let (summary, violations) = check(&Vec::from_iter(&callers), &changes);
        assert!(summary.shortcomings().contains(&"no caller of go skipped".to_owned()));
        violations.iter().map(|it| it.split(':').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn each_defect_of_a_history_is_found() {
        assert_eq!(broken(|_, _| {}), [""; 0]);
        assert_eq!(
            broken(|callers, _| callers[0].attempt.as_mut().unwrap().ended *= 2),
            ["OneAttempt"]
        );
        assert_eq!(broken(|_, records| _ = records.remove(0)), ["Counted"]);
        assert_eq!(
            broken(|callers, _| callers.push(caller(3, Fate::Fails))),
            ["Counted", "NoRepeat"]
        );
        assert_eq!(broken(|_, records| records.push(("started", 2))), ["NoRepeat"]);
        assert_eq!(broken(|_, records| records.truncate(2)), ["Done"]);
        for fate in [Fate::Fails, Fate::Stopped] {
            assert_eq!(broken(|callers, _| callers[1] = caller(2, fate)), ["Done"]);
        }
    }

    #[test]
    fn only_an_unused_first_start_may_be_deleted() {
        assert_eq!(
            broken(|_, records| _ = records.splice(..0, [("started", 1), DELETION])),
            [""; 0]
        );
        for position in 1..=3 {
            assert_eq!(broken(|_, records| records.insert(position, DELETION)), ["Counted"]);
        }
    }
}
