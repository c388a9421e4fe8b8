//! A write is applied at most once, atomically, and only if its compares hold.
//!
//! 1. An acknowledged write is in the history at exactly its revision. A refused write is absent, and a write
//!    without a response is applied completely or not at all.
//! 2. The compares of an applied write held just before its revision. Those of a refused write did not hold at
//!    the revision of the refusal.
//! 3. Every put in the history belongs to a call, and only keys with a lease are deleted.
//!
//! [`check_counter`] and [`check_balances`] check the same promise end to end, as an application relies on it.

use std::collections::HashSet;

use crate::{Call, Change, History, Outcome, Request, Response, Rule, Violation};

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    pub writes_done: usize,
    pub writes_refused: usize,
    pub writes_unknown: usize,
    pub unknown_but_applied: usize,
    pub reads: usize,
}

pub(crate) fn check(history: &History, violations: &mut Vec<Violation>) -> Summary {
    let mut summary = Summary::default();
    for call in history.calls {
        if call.request.puts().is_empty() {
            summary.reads += usize::from(matches!(call.response, Response::Found { .. }));
            continue;
        }
        let applied = history.applied(call);
        if let Err(problem) = check_write(history, call, &applied) {
            let rule = match call.request {
                Request::FencedPut { .. } => Rule::Fencing,
                Request::Proclaim { .. } => Rule::Leader,
                _ => Rule::Write,
            };
            let applied =
                applied.iter().map(|put| format!("; applied at revision {}", put.revision));
            violations
                .push(rule.violated(format!("{problem}: {call}{}", String::from_iter(applied))));
        }
        match call.outcome() {
            Outcome::Done => summary.writes_done += 1,
            Outcome::Refused => summary.writes_refused += 1,
            Outcome::Unknown => {
                summary.writes_unknown += 1;
                summary.unknown_but_applied += usize::from(!applied.is_empty());
            }
        }
    }
    check_causes(history, violations);
    summary
}

fn check_write(history: &History, call: &Call, applied: &[&Change]) -> Result<(), &'static str> {
    let request = &call.request;
    if let Some(first) = applied.first() {
        let puts = request.puts().len();
        if applied.len() > puts {
            return Err("applied twice");
        }
        if applied.len() < puts || applied.iter().any(|put| put.revision != first.revision) {
            return Err("not atomic");
        }
        if !compares_hold(history, request, first.revision - 1) {
            return Err("the compare did not hold");
        }
        if matches!(request, Request::Put { lease, .. } if *lease != first.lease) {
            return Err("attached to the wrong lease");
        }
    }
    match (&call.response, applied.first()) {
        // The response to a campaign describes the grant, not the write.
        _ if matches!(request, Request::Acquire { .. }) => Ok(()),
        (Response::Unknown | Response::Cancelled, _) => Ok(()),
        (Response::Done { revision }, Some(put)) if put.revision == *revision => Ok(()),
        (Response::Done { .. }, _) => Err("acknowledged write lost"),
        _ if call.outcome() == Outcome::Done => Err("not the response of a write"),
        (_, Some(_)) => Err("refused yet applied"),
        (refusal, None) => match refusal.revision() {
            Some(revision) if compares_hold(history, request, revision) => {
                Err("refused although the compare held")
            }
            _ => Ok(()),
        },
    }
}

fn compares_hold(history: &History, request: &Request, revision: i64) -> bool {
    match request {
        Request::Txn { compares, .. } => compares.iter().all(|(key, expected)| {
            history.get(key, revision).map_or(0, |put| put.revision) == *expected
        }),
        Request::FencedPut { holder: key, token, .. } | Request::Proclaim { key, token, .. } => {
            history.get(key, revision).map_or(0, |put| put.create_revision) == *token
        }
        _ => true,
    }
}

fn check_causes(history: &History, violations: &mut Vec<Violation>) {
    let requested: HashSet<_> = history.calls.iter().flat_map(|call| call.request.puts()).collect();
    for change in history.changes.iter().filter(|change| !(history.is_untracked)(change)) {
        let has_cause = match change.deleted {
            // The rules about locks and leases check the time of the delete.
            true => history.get(&change.key, change.revision - 1).is_some_and(|put| put.lease != 0),
            false => {
                requested.contains(&(change.key.as_str(), change.value.as_str()))
                    || is_of_a_session(history, change)
            }
        };
        if !has_cause {
            violations.push(Rule::Write.violated(format!("no client requested {change:?}")));
        }
    }
}

/// Whether `put` creates or relaxes a place of a recorded [`Request::Enter`].
fn is_of_a_session(history: &History, put: &Change) -> bool {
    history.generation_at(&put.key, put.revision).is_some_and(|place| {
        let relaxed = place.relaxed.map(|(at, _)| at);
        place.entered_by.is_some() && [Some(place.created), relaxed].contains(&Some(put.revision))
    })
}

/// The number at the start of a counter's or an account's value; 0 if it has none.
pub fn amount(value: &str) -> i64 {
    value.split(' ').next().and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// Checks a key that clients increment by compare-and-swap: each increment counts exactly once.
pub fn check_counter(history: &History, key: &str) -> Result<(), Violation> {
    let mut count = 0;
    for put in history.generations_of(key).flat_map(|generation| &generation.puts) {
        count = amount(&put.value);
        if count != put.version {
            return Err(Rule::Write.violated(format!("not an increment: {put:?}")));
        }
    }
    let (mut done, mut unknown) = (0, 0);
    for call in history.calls {
        if call.request.puts().iter().any(|(written, _)| *written == key) {
            done += i64::from(call.outcome() == Outcome::Done);
            unknown += i64::from(call.outcome() == Outcome::Unknown);
        }
    }
    if !(done..=done + unknown).contains(&count) {
        let details =
            format!("{key} is {count} after {done} increments and {unknown} unknown ones");
        return Err(Rule::Write.violated(details));
    }
    Ok(())
}

/// Checks transfers between accounts: each prefix read returns all `accounts`, and their sum is `total`.
pub fn check_balances(calls: &[Call], accounts: usize, total: i64) -> Result<(), Violation> {
    for call in calls.iter().filter(|call| matches!(call.request, Request::GetPrefix { .. })) {
        let Response::Found { revision, pairs } = &call.response else { continue };
        let sum: i64 = pairs.iter().map(|pair| amount(&pair.value)).sum();
        // A serializable read may reach a member that has not applied the first write yet.
        let is_early = call.is_serializable() && *revision == 1 && pairs.is_empty();
        if !is_early && (pairs.len(), sum) != (accounts, total) {
            return Err(Rule::Read.violated(format!("{sum} in {} accounts: {call}", pairs.len())));
        }
    }
    Ok(())
}
