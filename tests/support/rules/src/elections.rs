//! The reported leader is the first key of its queue, if that is exclusive. [`crate::locks`] checks the campaigns.
//!
//! 1. Only the leader's proclamations are applied.
//! 2. Leader returns the leader and its value at the revision in the header.
//! 3. Observe reports only values that a key had while it led, no later than the revision in the header.
//! 4. An observer never moves backward, even across members, and an uninterrupted stream never repeats a value.

use std::collections::HashMap;
use std::ops::Range;

use crate::{Call, History, Request, Response, Rule, Share, Violation, queue_of};

#[derive(Debug, Default, Clone, Copy)]
pub struct Summary {
    pub proclaimed: usize,
    pub leader_reads: usize,
    pub observations: usize,
}

pub(crate) fn check(history: &History, violations: &mut Vec<Violation>) -> Summary {
    let mut summary = Summary::default();
    // For each election and observer: the revision at which its latest value began to lead.
    let mut positions: HashMap<(&str, u64), i64> = HashMap::new();
    for call in history.calls {
        let mut report =
            |problem: &str| violations.push(Rule::Leader.violated(format!("{problem}: {call}")));
        match (&call.request, &call.response) {
            (Request::Proclaim { key, token, .. }, _) => {
                for put in history.applied(call) {
                    summary.proclaimed += 1;
                    if !history.with_token(key, *token).is_some_and(|g| g.holds_at(put.revision)) {
                        report("proclaimed without leading");
                    }
                }
            }
            (Request::Leader { name }, Response::Leader { revision, .. }) => {
                summary.leader_reads += 1;
                let led = leading_revisions(history, name, call);
                if !led.as_ref().is_some_and(|led| led.contains(revision)) {
                    report(&format!("the value led at {led:?}"));
                }
            }
            (
                Request::Observe { name, observer, may_repeat },
                Response::Leader { revision, .. },
            ) => {
                summary.observations += 1;
                let led = leading_revisions(history, name, call);
                let Some(led) = led.filter(|led| led.start <= *revision) else {
                    report("the value had never led");
                    continue;
                };
                if let Some(previous) = positions.insert((name, *observer), led.start)
                    && (led.start < previous || (led.start == previous && !may_repeat))
                {
                    report(&format!("not newer than the leader at revision {previous}"));
                }
            }
            _ => {}
        }
    }
    summary
}

/// The revisions at which the key in the response of `call` led `name` with the reported value.
fn leading_revisions(history: &History, name: &str, call: &Call) -> Option<Range<i64>> {
    let Response::Leader { key, create_revision, mod_revision, value, .. } = &call.response else {
        return None;
    };
    let leader =
        history.with_token(key, *create_revision).filter(|_| queue_of(key) == Some(name))?;
    if leader.share_at(*mod_revision) != Share::EXCLUSIVE {
        return None;
    }
    let index =
        leader.puts.iter().position(|put| put.revision == *mod_revision && put.value == *value)?;
    let replaced = leader.puts.get(index + 1).map(|next| next.revision).or(leader.deleted);
    let revisions = leader.turn?.max(*mod_revision)..replaced.unwrap_or(i64::MAX);
    (!revisions.is_empty()).then_some(revisions)
}
