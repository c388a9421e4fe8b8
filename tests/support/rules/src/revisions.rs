//! Revisions form one sequence that respects real time, and reads match it.
//!
//! 1. Each change follows from the previous state of its key.
//! 2. A read returns the state at the revision in its header.
//! 3. A call that begins after a response has arrived does not take effect at an earlier revision, and a write
//!    takes effect at a later one. A serializable read may be outdated, and constrains only later writes.

use std::collections::HashMap;

use crate::{Call, Change, History, Outcome, Request, Response, Rule, Violation};

pub(crate) fn check(history: &History, violations: &mut Vec<Violation>) {
    violations.extend(check_sequence(history.changes).err());
    violations.extend(history.calls.iter().filter_map(|call| check_read(history, call).err()));
    check_real_time(history, violations);
}

/// Checks that a witness of the whole key space has every revision, in order.
pub fn check_no_gaps(revisions: impl IntoIterator<Item = i64>) -> Result<(), Violation> {
    // An empty store is at revision 1.
    for (expected, actual) in (2..).zip(revisions) {
        if actual != expected {
            return Err(
                Rule::Sequence.violated(format!("expected revision {expected}, found {actual}"))
            );
        }
    }
    Ok(())
}

pub(crate) fn check_sequence(changes: &[Change]) -> Result<(), Violation> {
    let mut latest: HashMap<&str, &Change> = HashMap::new();
    for change in changes {
        let previous = latest.insert(&change.key, change);
        let numbers = (change.version, change.create_revision);
        let follows = match (previous.filter(|previous| !previous.deleted), change.deleted) {
            (None, false) => numbers == (1, change.revision),
            (Some(previous), false) => numbers == (previous.version + 1, previous.create_revision),
            (Some(_), true) => numbers == (0, 0) && change.lease == 0 && change.value.is_empty(),
            (None, true) => false,
        };
        if !follows || previous.is_some_and(|previous| previous.revision >= change.revision) {
            return Err(
                Rule::Sequence.violated(format!("{change:?} does not follow from {previous:?}"))
            );
        }
    }
    Ok(())
}

fn check_read(history: &History, call: &Call) -> Result<(), Violation> {
    let (Response::Found { revision, pairs } | Response::Conflict { revision, pairs }) =
        &call.response
    else {
        let is_read = matches!(call.request, Request::Get { .. } | Request::GetPrefix { .. });
        if is_read && call.response != Response::Unknown {
            return Err(Rule::Read.violated(format!("not the response of a read: {call}")));
        }
        return Ok(());
    };
    let state: Vec<&Change> = match &call.request {
        Request::Get { key, .. } => history.get(key, *revision).into_iter().collect(),
        Request::GetPrefix { prefix, .. } => history.get_prefix(prefix, *revision),
        _ => pairs.iter().filter_map(|pair| history.get(&pair.key, *revision)).collect(),
    };
    let returned = pairs.iter().map(|pair| (&pair.key, pair.mod_revision, &pair.value));
    if returned.ne(state.iter().map(|put| (&put.key, put.revision, &put.value))) {
        return Err(Rule::Read.violated(format!("{call}, but the state was {state:?}")));
    }
    Ok(())
}

/// The revision at which a call wrote or read. A campaign has one of each.
#[derive(Clone, Copy)]
struct Effect<'a> {
    call: &'a Call,
    revision: i64,
    writes: bool,
}

fn effects<'a>(history: &History<'a>) -> Vec<Effect<'a>> {
    let mut effects = Vec::new();
    for call in history.calls {
        // The headers of these responses are not linearizable reads.
        if matches!(call.request, Request::Compact { .. } | Request::MoveLeader { .. }) {
            continue;
        }
        let written = history.applied(call).first().map(|put| put.revision);
        let read = call.response.revision().filter(|revision| Some(*revision) != written);
        effects.extend(written.map(|revision| Effect { call, revision, writes: true }));
        effects.extend(read.map(|revision| Effect { call, revision, writes: false }));
    }
    effects
}

fn check_real_time(history: &History, violations: &mut Vec<Violation>) {
    let mut by_start = effects(history);
    let mut by_end = by_start.clone();
    // A write without a response may be applied after its call has ended.
    by_end
        .retain(|e| e.call.outcome() != Outcome::Unknown && e.call.response != Response::Cancelled);
    by_start.sort_by_key(|effect| effect.call.began);
    by_end.sort_by_key(|effect| effect.call.ended);
    let mut by_end = by_end.into_iter().peekable();
    // The completed calls with the highest revision.
    let (mut newest, mut newest_linearizable): (Option<Effect>, Option<Effect>) = (None, None);
    for Effect { call, revision, writes } in by_start {
        while let Some(completed) = by_end.next_if(|effect| effect.call.ended < call.began) {
            let is_older = |effect: Effect| effect.revision < completed.revision;
            if newest.is_none_or(is_older) {
                newest = Some(completed);
            }
            if !completed.call.is_serializable() && newest_linearizable.is_none_or(is_older) {
                newest_linearizable = Some(completed);
            }
        }
        let conflict = match writes {
            true => newest.filter(|earlier| revision <= earlier.revision),
            false if call.is_serializable() => None,
            false => newest_linearizable.filter(|earlier| revision < earlier.revision),
        };
        if let Some(Effect { call: earlier, .. }) = conflict {
            let is_read = matches!(call.response, Response::Found { .. });
            let rule = if is_read { Rule::Stale } else { Rule::RealTime };
            violations
                .push(rule.violated(format!("{call} took effect at {revision}, after {earlier}")));
        }
    }
}
