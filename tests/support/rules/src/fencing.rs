//! A fencing token protects a resource from former holders.
//!
//! 1. A fenced write is applied only while the key of its token holds the lock.
//! 2. The tokens of the writes to one key never decrease.
//!
//! [`crate::transactions`] checks that a fenced write is neither lost nor wrongly refused.

use std::collections::HashMap;

use crate::{History, Outcome, Request, Rule, Violation};

#[derive(Debug, Default, Clone, Copy)]
pub struct Summary {
    pub accepted: usize,
    pub refused: usize,
}

pub(crate) fn check(history: &History, violations: &mut Vec<Violation>) -> Summary {
    let mut summary = Summary::default();
    let mut writes = Vec::new();
    for call in history.calls {
        let Request::FencedPut { key, holder, token, .. } = &call.request else { continue };
        summary.accepted += usize::from(call.outcome() == Outcome::Done);
        summary.refused += usize::from(call.outcome() == Outcome::Refused);
        for revision in history.applied(call).iter().map(|put| put.revision) {
            writes.push((revision, key, *token));
            if !history.with_token(holder, *token).is_some_and(|hold| hold.holds_at(revision)) {
                let details = format!("applied at revision {revision}, outside its hold: {call}");
                violations.push(Rule::Fencing.violated(details));
            }
        }
    }
    writes.sort_unstable();
    let mut highest: HashMap<&str, i64> = HashMap::new();
    for (revision, key, token) in writes {
        let highest = highest.entry(key).or_default();
        if token < *highest {
            let details = format!(
                "{key} was written at revision {revision} with token {token}, after token {highest}"
            );
            violations.push(Rule::Fencing.violated(details));
        }
        *highest = token.max(*highest);
    }
    summary
}
