//! A lease ends neither early nor late, and its keys end with it.
//!
//! A member counts the TTL from the arrival of a renewal, which lies between the start and the end of the call.
//!
//! 1. Unless it is revoked, a lease lasts for its TTL from the *start* of every acknowledged grant or renewal.
//!    Time without a quorum does not count.
//! 2. Its keys are deleted soon after its TTL from the *end* of the last call that may have renewed it.
//! 3. Its keys are deleted at one revision, and none exists after an acknowledged revoke.
//! 4. It also lasts for the TTL in the answer to a keep-alive from the *end* of that call, less a second.
//! 5. A keep-alive is answered if its member reaches the leader, however far that member lags. With the first rule,
//!    a lease that is renewed on time never ends.
//!
//! Queue keys may also be released earlier; [`crate::locks`] checks that they do not end too soon.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use crate::{Call, Environment, Generation, History, Request, Response, Rule, Violation};

/// How much of the TTL in the answer to a keep-alive may have passed when the answer leaves the member.
const MAX_ANSWER_AGE: Duration = Duration::from_secs(1);

#[derive(Debug, Default, Clone, Copy)]
pub struct Summary {
    pub granted: usize,
    pub renewals: usize,
    /// Like `revoked`, this counts only leases with keys outside queues.
    pub expired: usize,
    pub revoked: usize,
    /// The longest time by which a lease outlived its TTL without a fault.
    pub longest_delay: Duration,
}

/// The calls that used each lease.
pub(crate) struct Leases<'a> {
    calls: BTreeMap<i64, Vec<&'a Call>>,
    environment: &'a dyn Environment,
}

pub(crate) fn check(
    history: &History,
    environment: &dyn Environment,
    violations: &mut Vec<Violation>,
) -> Summary {
    let leases = Leases::new(history, environment);
    let mut keys: HashMap<i64, Vec<&Generation>> = HashMap::new();
    for generation in &history.generations {
        keys.entry(generation.lease).or_default().push(generation);
    }
    let mut summary = Summary::default();
    for &id in leases.calls.keys() {
        let is_renewal = |call: &&Call| matches!(call.request, Request::KeepAlive { .. });
        summary.granted += usize::from(leases.grant(id).is_some());
        summary.renewals += leases.calls(id).filter(is_renewal).count();
        let mut keys = keys.remove(&id).unwrap_or_default();
        leases.check_responses(id, violations);
        leases.check_not_late(id, &keys, violations);
        keys.retain(|generation| !history.is_queue_key(generation.key));
        violations.extend(leases.check_not_early(id, &keys, &mut summary).err());
    }
    summary
}

impl<'a> Leases<'a> {
    pub(crate) fn new(history: &History<'a>, environment: &'a dyn Environment) -> Leases<'a> {
        let mut calls: BTreeMap<i64, Vec<&Call>> = BTreeMap::new();
        for call in history.calls {
            let lease = match (&call.request, &call.response) {
                (Request::Grant { .. }, Response::Lease { id, .. }) => *id,
                (
                    Request::KeepAlive { lease }
                    | Request::TimeToLive { lease }
                    | Request::Revoke { lease }
                    | Request::Put { lease, .. },
                    _,
                ) => *lease,
                (Request::Acquire { key: Some(key), .. }, _) => {
                    history.generations_of(key).next().map_or(0, |generation| generation.lease)
                }
                _ => 0,
            };
            if lease != 0 {
                calls.entry(lease).or_default().push(call);
            }
        }
        Leases { calls, environment }
    }

    fn calls(&self, id: i64) -> impl Iterator<Item = &'a Call> {
        self.calls.get(&id).into_iter().flatten().copied()
    }

    fn grant(&self, id: i64) -> Option<&'a Call> {
        self.calls(id).find(|call| matches!(call.request, Request::Grant { .. }))
    }

    pub(crate) fn revokes(&self, id: i64) -> impl Iterator<Item = &'a Call> {
        self.calls(id).filter(|call| matches!(call.request, Request::Revoke { .. }))
    }

    /// The revision of the first acknowledged revoke.
    pub(crate) fn revoked_at(&self, id: i64) -> Option<i64> {
        self.revokes(id).filter_map(|call| call.response.revision()).min()
    }

    fn may_be_revoked_by(&self, id: i64, time: Duration) -> bool {
        self.revokes(id).any(|call| call.began <= time)
    }

    /// The earliest time at which the lease may expire; `None` if its grant was not recorded.
    pub(crate) fn promised_until(&self, id: i64) -> Option<Duration> {
        let until = self.calls(id).filter_map(|call| self.promised_by(call)).max()?;
        Some(until.saturating_sub(self.environment.tolerances().drift))
    }

    /// The time until which the answer to `call` promises that the lease lasts.
    fn promised_by(&self, call: &Call) -> Option<Duration> {
        let ttl = promised_ttl(call)?;
        let counts_from = match (&call.request, self.environment.tolerances().delivery) {
            (Request::KeepAlive { .. }, Some(delivery)) => {
                call.began.max(call.ended.saturating_sub(MAX_ANSWER_AGE + delivery))
            }
            _ => call.began,
        };
        Some(self.environment.outages().iter().fold(counts_from + ttl, |until, (from, to)| {
            if *from < until { until + to.saturating_sub(counts_from.max(*from)) } else { until }
        }))
    }

    fn expiry_deadline(&self, id: i64) -> Option<Duration> {
        let ttl = promised_ttl(self.grant(id)?)?;
        let calls = self.calls(id).filter(|call| call.response != Response::LeaseNotFound);
        let renewed = calls.filter_map(|call| self.environment.may_renew_until(call)).max()?;
        Some(self.environment.expiry_deadline(renewed, ttl))
    }

    fn check_responses(&self, id: i64, violations: &mut Vec<Violation>) {
        for call in self.calls(id).filter(|call| matches!(call.request, Request::KeepAlive { .. }))
        {
            if call.response == Response::Unknown && self.environment.reaches_leader(call) {
                let details = format!(
                    "lease {id:x} was not renewed although the leader was reachable: {call}"
                );
                violations.push(Rule::Lasting.violated(details));
            }
        }
        let Some(promised) = self.promised_until(id) else { return };
        for call in self.calls(id).filter(|call| call.response == Response::LeaseNotFound) {
            if call.ended < promised && !self.may_be_revoked_by(id, call.ended) {
                let details =
                    format!("lease {id:x} ended {:?} too early: {call}", promised - call.ended);
                violations.push(Rule::Lasting.violated(details));
            }
        }
    }

    fn check_not_late(&self, id: i64, keys: &[&Generation], violations: &mut Vec<Violation>) {
        let (revoked, deadline) = (self.revoked_at(id), self.expiry_deadline(id));
        for key in keys {
            if let Some(revoked) = revoked
                && key.deleted.is_none_or(|deleted| deleted > revoked)
            {
                let details = format!("lease {id:x} was revoked at {revoked}, but {key}");
                violations.push(Rule::LeaseEnds.violated(details));
            }
            let present_until = self.environment.pending_until(key.deleted);
            let was_revoked = key.deleted.is_some() && self.may_be_revoked_by(id, present_until);
            if let Some(deadline) = deadline
                && present_until > deadline
                && !was_revoked
            {
                let details = format!(
                    "lease {id:x} is {:?} too late at {present_until:?}: {key}",
                    present_until - deadline
                );
                violations.push(Rule::Expires.violated(details));
            }
        }
    }

    /// Checks the `keys` that only the end of the lease can delete.
    fn check_not_early(
        &self,
        id: i64,
        keys: &[&Generation],
        summary: &mut Summary,
    ) -> Result<(), Violation> {
        let Some(first) = keys.first() else { return Ok(()) };
        if let Some(other) = keys.iter().find(|key| key.deleted != first.deleted) {
            let details = format!("the keys of lease {id:x} ended separately: {first}, {other}");
            return Err(Rule::LeaseEnds.violated(details));
        }
        let (Some(deleted), Some(grant), Some(promised)) =
            (first.deleted, self.grant(id), self.promised_until(id))
        else {
            return Ok(());
        };
        let ended = self.environment.committed_by(deleted);
        if self.may_be_revoked_by(id, ended) {
            summary.revoked += 1;
            return Ok(());
        }
        summary.expired += 1;
        if ended < promised {
            let details = format!("lease {id:x} ended {:?} too early: {first}", promised - ended);
            return Err(Rule::Lasting.violated(details));
        }
        if !self.environment.is_disturbed(grant.began, ended) {
            summary.longest_delay = summary.longest_delay.max(ended - promised);
        }
        Ok(())
    }
}

/// The TTL of an acknowledged grant or renewal.
fn promised_ttl(call: &Call) -> Option<Duration> {
    let Response::Lease { ttl_seconds, .. } = call.response else { return None };
    let renews = matches!(call.request, Request::Grant { .. } | Request::KeepAlive { .. });
    renews.then(|| Duration::from_secs(ttl_seconds.unsigned_abs()))
}
