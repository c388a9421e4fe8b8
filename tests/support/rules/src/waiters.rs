//! No client waits in vain for a lock or a leadership.
//!
//! 1. A waiter receives its grant soon after its turn has come.
//! 2. A call that waits on the server fails soon after its key is deleted.
//! 3. The key of an abandoned call is deleted soon. Only the called member can do that, so after a fault the key
//!    may stay until its lease ends.
//! 4. A key that belongs to no client does not block its queue, and no key is left after all clients have stopped.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::time::Duration;

use crate::{Call, Environment, Generation, History, Request, Response, Rule, Violation, Wait};

#[derive(Debug, Default, Clone)]
pub struct Summary {
    /// Grants that waited for an earlier holder.
    pub waited: usize,
    pub cancelled: usize,
    /// Abandoned calls that were repeated with the same lease.
    pub retried: usize,
    pub failed: usize,
    pub queue_keys: usize,
    /// Queue keys that no client named or received.
    pub orphans: usize,
    /// From the previous holder's end to the grant, outside faults.
    pub wake_ups: Latencies,
}

/// Samples that print only their count.
#[derive(Default, Clone)]
pub struct Latencies(pub Vec<Duration>);

impl fmt::Debug for Latencies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.len())
    }
}

struct Checker<'a> {
    history: &'a History<'a>,
    environment: &'a dyn Environment,
    /// The calls that tried to acquire each key.
    attempts: HashMap<&'a str, Vec<&'a Call>>,
    summary: Summary,
    violations: &'a mut Vec<Violation>,
}

pub(crate) fn check(
    history: &History,
    environment: &dyn Environment,
    violations: &mut Vec<Violation>,
) -> Summary {
    let mut attempts: HashMap<&str, Vec<&Call>> = HashMap::new();
    for call in history.calls {
        if let Request::Acquire { key: Some(key), .. } = &call.request {
            attempts.entry(key).or_default().push(call);
        }
    }
    let mut checker =
        Checker { history, environment, attempts, summary: Summary::default(), violations };
    for call in history.calls {
        let Request::Acquire { key, wait, .. } = &call.request else { continue };
        if *wait == Wait::Never {
            continue;
        }
        checker.summary.cancelled += usize::from(call.response == Response::Cancelled);
        checker.summary.failed += usize::from(call.response == Response::Unknown);
        if let Some(entry) = history.granted(call).or_else(|| checker.awaited(call, key.as_ref()?))
        {
            checker.check_wake_up(call, entry, *wait);
        }
        if let (Some(key), Wait::OnServer) = (key, wait) {
            checker.check_clean_up(call, key);
        }
    }
    checker.check_leftovers();
    checker.summary
}

impl<'a> Checker<'a> {
    /// The newest generation of `key` that was created before `call` ended.
    fn awaited(&self, call: &Call, key: &'a str) -> Option<&'a Generation<'a>> {
        let mut entries = self.history.generations_of(key);
        entries.rfind(|entry| self.environment.committed_by(entry.created) <= call.ended)
    }

    fn check_wake_up(&mut self, call: &Call, entry: &Generation, wait: Wait) {
        let environment = self.environment;
        let is_late = |since: Duration, until: Duration| {
            let deadline = environment.wake_up_deadline(since.max(call.began));
            until.min(environment.end()) > deadline && !environment.excuses_silence(call, deadline)
        };
        let deleted = entry.deleted.map(|revision| environment.committed_by(revision));
        if let Some(turn) = entry.turn {
            let since = environment.committed_by(turn).max(call.began);
            // A key can expire while its grant is retransmitted; the limit for a deleted key then applies.
            let superseded = deleted.filter(|_| environment.tolerances().retransmits);
            if is_late(since, superseded.map_or(call.ended, |at| at.min(call.ended))) {
                let details = format!("{entry} had its turn by {since:?}: {call}");
                self.violations.push(Rule::NoLostWakeUp.violated(details));
            }
            if matches!(call.response, Response::Granted { .. }) && turn > entry.created {
                self.summary.waited += 1;
                if !environment.is_disturbed(since, call.ended) {
                    self.summary.wake_ups.0.push(call.ended.saturating_sub(since));
                }
            }
        }
        if let Some(deleted) = deleted
            && wait == Wait::OnServer
            && is_late(deleted, call.ended)
        {
            let details = format!("{entry} was deleted by {deleted:?}: {call}");
            self.violations.push(Rule::WaitEnds.violated(details));
        }
    }

    fn check_clean_up(&mut self, call: &Call, key: &'a str) {
        let (environment, tolerances) = (self.environment, self.environment.tolerances());
        // With retransmissions, a member may notice a failed call, or receive a cancelled one, much later.
        let abandoned: Vec<&Generation> = match (&call.response, tolerances.retransmits) {
            (Response::Cancelled, true) => self.awaited(call, key).into_iter().collect(),
            (Response::Cancelled | Response::Unknown, false) => {
                self.history.generations_of(key).collect()
            }
            _ => return,
        };
        let attempts = &self.attempts[key];
        let retry_window = call.ended..call.ended.saturating_add(tolerances.retry);
        if attempts
            .iter()
            .any(|other| !std::ptr::eq(*other, call) && retry_window.contains(&other.began))
        {
            self.summary.retried += usize::from(!abandoned.is_empty());
            return;
        }
        if environment.excuses_ghost(call, attempts) {
            return;
        }
        let deadline = environment.clean_up_deadline(call.ended);
        for entry in abandoned {
            let present_until = environment.pending_until(entry.deleted);
            if present_until > deadline && !self.grant_crossed(call, entry) {
                let details = format!("{entry} still existed at {present_until:?}: {call}");
                self.violations.push(Rule::NoGhost.violated(details));
            }
        }
    }

    /// Whether the server may have granted `entry` before it noticed that `call` was abandoned.
    fn grant_crossed(&self, call: &Call, entry: &Generation) -> bool {
        let noticed = call.ended.saturating_add(self.environment.tolerances().crossing);
        entry.turn.is_some() && self.environment.pending_until(entry.turn) <= noticed
    }

    fn check_leftovers(&mut self) {
        let (history, environment) = (self.history, self.environment);
        let mut owned: HashSet<&str> = self.attempts.keys().copied().collect();
        // Cancelled calls whose key the server chose, by queue.
        let mut anonymous: HashMap<&str, Vec<&Call>> = HashMap::new();
        for call in history.calls {
            match (&call.request, &call.response) {
                (_, Response::Granted { key, .. }) | (Request::Put { key, .. }, _) => {
                    owned.insert(key);
                }
                (Request::Acquire { name, key: None, .. }, Response::Cancelled) => {
                    anonymous.entry(name).or_default().push(call)
                }
                _ => {}
            }
        }
        for (name, entry) in history.queued() {
            let is_orphan = !owned.contains(entry.key) && entry.entered_by.is_none();
            self.summary.queue_keys += 1;
            self.summary.orphans += usize::from(is_orphan);
            let created = environment.committed_by(entry.created);
            let present_until = environment.pending_until(entry.deleted);
            // A killed member cannot clean up after its callers.
            if is_orphan && environment.is_disturbed(created, present_until) {
                continue;
            }
            let crossed = |call: &&Call| call.began <= created && self.grant_crossed(call, entry);
            if entry.deleted.is_none() && !environment.tolerances().ends_with_holders {
                self.violations.push(Rule::NoGhost.violated(format!("{entry} is left at the end")));
            } else if is_orphan
                && let Some(turn) = entry.turn
                && !anonymous.get(name).is_some_and(|calls| calls.iter().any(crossed))
                && present_until > environment.clean_up_deadline(environment.committed_by(turn))
            {
                let details =
                    format!("{entry} has no client and blocked its queue until {present_until:?}");
                self.violations.push(Rule::NoGhost.violated(details));
            }
        }
    }
}
