//! A lock or leadership has one holder at a time, in queue order.
//!
//! 1. At the revision of a grant, the granted key exists and it is that key's turn. The token is its create
//!    revision. Holds therefore never overlap, and tokens only increase.
//! 2. A key is not granted to a call that began after its delete.
//! 3. A hold ends only by a release, or when its lease is revoked or expires.
//! 4. An acknowledged release has deleted the key.

use std::collections::HashMap;
use std::time::Duration;

use crate::leases::Leases;
use crate::{Call, Environment, History, Request, Response, Rule, Violation, queue_of};

#[derive(Debug, Default, Clone, Copy)]
pub struct Summary {
    pub grants: usize,
    /// Holds that ended because their lease expired.
    pub expired: usize,
    /// The longest time in which two clients assumed that they held the same lock.
    pub overlap: Duration,
}

pub(crate) fn check(
    history: &History,
    environment: &dyn Environment,
    violations: &mut Vec<Violation>,
) -> Summary {
    let mut summary = Summary { overlap: longest_overlap(history.calls), ..Summary::default() };
    let leases = Leases::new(history, environment);
    for call in history.calls {
        summary.grants += usize::from(matches!(call.response, Response::Granted { .. }));
        if let Err((rule, problem)) = check_grant(history, &leases, call) {
            violations.push(rule.violated(format!("{problem}: {call}")));
        }
        if let (Request::Release { key }, Response::Done { revision }) =
            (&call.request, &call.response)
            && let Some(remaining) = history.generation_at(key, *revision)
        {
            violations.push(Rule::Released.violated(format!("{remaining} survived {call}")));
        }
    }
    summary.expired = check_hold_ends(history, environment, &leases, violations);
    summary
}

fn check_grant(history: &History, leases: &Leases, call: &Call) -> Result<(), (Rule, String)> {
    let Request::Acquire { name, key: requested, .. } = &call.request else { return Ok(()) };
    let Response::Granted { key, revision, .. } = &call.response else { return Ok(()) };
    if queue_of(key) != Some(name) || requested.as_ref().is_some_and(|requested| requested != key) {
        return Err((Rule::NoPhantom, "another key than requested".to_owned()));
    }
    let granted = history.granted(call);
    let Some(revision) = *revision else {
        // Without a revision, any turn of the key justifies the grant.
        let granted = granted.ok_or((Rule::NoPhantom, "the key never existed".to_owned()))?;
        return match (granted.turn, granted.deleted) {
            (Some(_), _) => Ok(()),
            (None, Some(_)) => Err((Rule::NoPhantom, format!("{granted} ended before its turn"))),
            (None, None) => Err((Rule::InOrder, format!("{granted} never had its turn"))),
        };
    };
    let Some(current) = history.generation_at(key, revision) else {
        let lease = history.generations_of(key).next().map(|generation| generation.lease);
        let revoked =
            lease.and_then(|lease| leases.revoked_at(lease)).is_some_and(|at| at <= revision);
        let rule = if revoked { Rule::LeaseEnds } else { Rule::NoPhantom };
        return Err((rule, "the key does not exist at that revision".to_owned()));
    };
    if granted.is_none_or(|granted| granted.created != current.created) {
        return Err((Rule::Token, format!("not the token of {current}")));
    }
    if current.holds_at(revision) {
        return Ok(());
    }
    let holder = history.queue(name).find(|other| other.holds_at(revision));
    let mut grants = history.calls.iter().filter_map(|call| history.granted(call));
    match holder {
        Some(holder) if grants.any(|other| std::ptr::eq(other, holder)) => {
            Err((Rule::OneHolder, format!("held by {holder}")))
        }
        _ => Err((
            Rule::InOrder,
            format!("it is the turn of {}", holder.map_or("no key", |it| it.key)),
        )),
    }
}

/// Checks the delete of each granted key, and returns how many of them expired.
fn check_hold_ends(
    history: &History,
    environment: &dyn Environment,
    leases: &Leases,
    violations: &mut Vec<Violation>,
) -> usize {
    let mut releases: HashMap<&str, Vec<&Call>> = HashMap::new();
    for call in history.calls {
        if let Request::Release { key } = &call.request {
            releases.entry(key).or_default().push(call);
        }
    }
    let mut expired = 0;
    for call in history.calls {
        let Some(hold) = history.granted(call) else { continue };
        let Some(deleted) = hold.deleted else { continue };
        let ended = environment.committed_by(deleted);
        if ended < call.began {
            violations.push(Rule::RealTime.violated(format!("{hold} ended before {call}")));
        }
        // A lease that the server chose may end without any call from the client.
        let Request::Acquire { key: Some(_), .. } = call.request else { continue };
        let may_have_deleted = |cause: &Call| {
            cause.began <= ended && cause.response.revision().is_none_or(|at| at >= deleted)
        };
        let releases = releases.get(hold.key).into_iter().flatten().copied();
        if releases.chain(leases.revokes(hold.lease)).any(may_have_deleted) {
            continue;
        }
        match leases.promised_until(hold.lease) {
            Some(promised) if promised <= ended => expired += 1,
            promised => violations.push(Rule::Lasting.violated(format!(
                "{hold} ended by {ended:?} without a release, and its lease lasted until {}: {call}",
                crate::moment(promised.unwrap_or(Duration::MAX))
            ))),
        }
    }
    expired
}

fn longest_overlap(calls: &[Call]) -> Duration {
    let work = calls.iter().filter_map(|call| match &call.request {
        Request::Work { key } => Some((call.began, call.ended, queue_of(key)?)),
        _ => None,
    });
    let mut work: Vec<_> = work.collect();
    work.sort_unstable();
    let mut busy_until: HashMap<&str, Duration> = HashMap::new();
    let mut longest = Duration::ZERO;
    for (began, ended, name) in work {
        let until = busy_until.entry(name).or_default();
        longest = longest.max(ended.min(*until).saturating_sub(began));
        *until = ended.max(*until);
    }
    longest
}
