//! Derives from the calls when each member was added, assigned URLs, promoted and removed.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::{Findings, NOT_FOUND, micros};
use crate::{Call, Member, Outcome, Request, Response};

/// The bound of a change that did not happen, or whose time is unknown.
pub const NEVER: u64 = u64::MAX;

/// A member's URLs, and the interval in microseconds in which it received them.
#[derive(Debug)]
pub struct Assignment<'a> {
    pub urls: &'a [String],
    pub earliest: u64,
    pub latest: u64,
}

/// One member from its addition to its removal.
#[derive(Debug)]
pub struct Lifetime<'a> {
    /// Its role when it was added. Clients add learners; only the nemesis adds voters.
    pub is_learner: bool,
    /// In chronological order, never empty.
    pub assigned: Vec<Assignment<'a>>,
    /// The interval in which the learner was promoted; `None` if it cannot have been.
    pub promoted: Option<(u64, u64)>,
    /// The interval in which the member was removed.
    pub removed: (u64, u64),
}

#[derive(Debug, Default)]
pub struct Lifetimes<'a> {
    pub by_id: BTreeMap<u64, Lifetime<'a>>,
    /// The index of a member's URLs in [`Lifetime::assigned`].
    positions: HashMap<(u64, &'a [String]), usize>,
}

impl<'a> Lifetimes<'a> {
    pub fn new(calls: &'a [Call], findings: &mut Findings) -> Lifetimes<'a> {
        let mut lifetimes = Lifetimes::default();
        lifetimes.add_acknowledged(calls, findings);
        let seen = lifetimes.add_listed(calls, findings);
        lifetimes.add_updates(calls, &seen, findings);
        lifetimes.add_removals(calls, findings);
        lifetimes
    }

    /// The index of a member's URLs in [`Lifetime::assigned`].
    pub fn position(&self, id: u64, urls: &[String]) -> Option<usize> {
        self.positions.get(&(id, urls)).copied()
    }

    fn begin(&mut self, id: u64, is_learner: bool, assigned: Assignment<'a>, removed: (u64, u64)) {
        self.positions.insert((id, assigned.urls), 0);
        self.by_id
            .insert(id, Lifetime { is_learner, assigned: vec![assigned], promoted: None, removed });
    }

    /// Adds the learners whose additions were acknowledged.
    fn add_acknowledged(&mut self, calls: &'a [Call], findings: &mut Findings) {
        for call in calls {
            let (Request::AddLearner { urls, .. }, Response::Added { id, .. }) =
                (&call.request, &call.response)
            else {
                continue;
            };
            if self.by_id.contains_key(id) {
                findings.add(format!("{id:x} was added before"), call);
                continue;
            }
            let (earliest, latest) = (micros(call.began), micros(call.ended));
            self.begin(*id, true, Assignment { urls, earliest, latest }, (NEVER, NEVER));
        }
    }

    /// Adds the members that appear only in lists. Returns all listed pairs of id and URLs.
    fn add_listed(
        &mut self,
        calls: &'a [Call],
        findings: &mut Findings,
    ) -> HashSet<(u64, &'a [String])> {
        let mut requested: HashMap<&[String], Vec<&Call>> = HashMap::new();
        for call in calls {
            if let Request::AddLearner { urls, .. } | Request::UpdateMember { urls, .. } =
                &call.request
            {
                requested.entry(urls).or_default().push(call);
            }
        }
        // Voters may be replaced, but their URLs never change.
        let first = calls.iter().filter(|c| c.list().is_some()).min_by_key(|c| c.ended);
        let first = first.and_then(Call::list).unwrap_or_default();
        let voters: HashSet<&[String]> =
            first.iter().filter(|m| !m.learner).map(|m| m.urls.as_slice()).collect();
        let mut seen = HashSet::new();
        for call in calls {
            for member in call.list().unwrap_or_default() {
                let (id, urls) = (member.id, member.urls.as_slice());
                if seen.insert((id, urls)) {
                    let explained = self.explain(member, requested.get_mut(urls), &voters);
                    explained
                        .unwrap_or_else(|problem| findings.add(format!("{id:x}: {problem}"), call));
                }
            }
        }
        seen
    }

    /// Checks that a listed member is a voter, or that a call requested its URLs for this id. An add with an
    /// unknown outcome explains only one member, and is then taken out of `requested`.
    fn explain(
        &mut self,
        member: &'a Member,
        requested: Option<&mut Vec<&'a Call>>,
        voters: &HashSet<&'a [String]>,
    ) -> Result<(), String> {
        let (id, urls) = (member.id, member.urls.as_slice());
        let Some(calls) = requested else {
            if !voters.contains(urls) {
                return Err(format!("no client requested {urls:?}"));
            }
            if self.by_id.contains_key(&id) {
                return Err(format!("it has the URLs of another one: {urls:?}"));
            }
            self.begin(id, false, Assignment { urls, earliest: 0, latest: NEVER }, (0, NEVER));
            return Ok(());
        };
        let names_member = |call: &&Call| match (&call.request, &call.response) {
            (Request::UpdateMember { id: named, .. }, _)
            | (_, Response::Added { id: named, .. }) => {
                *named == id && call.outcome() != Outcome::Refused
            }
            _ => false,
        };
        if calls.iter().any(names_member) {
            return Ok(());
        }
        let is_unknown_add = |call: &Call| {
            matches!(call.request, Request::AddLearner { .. }) && call.outcome() == Outcome::Unknown
        };
        let mut adds: Vec<usize> =
            (0..calls.len()).filter(|at| is_unknown_add(calls[*at])).collect();
        adds.sort_by_key(|at| calls[*at].began);
        let (Some(&first), Some(&last)) = (adds.first(), adds.last()) else {
            return Err(match calls.last() {
                Some(call) if call.outcome() == Outcome::Refused => {
                    format!("refused yet applied: {call}")
                }
                Some(Call { request: Request::UpdateMember { id: other, .. }, .. }) => {
                    format!("it has the URLs of {other:x}: {urls:?}")
                }
                _ => format!("{urls:?} was added twice by one call"),
            });
        };
        if self.by_id.contains_key(&id) {
            return Err("it was added before".to_owned());
        }
        // It is unknown which add created which member. Consume the last add, so that the first remains the lower
        // bound for all of them.
        let earliest = micros(calls[first].began);
        calls.remove(last);
        self.begin(id, true, Assignment { urls, earliest, latest: NEVER }, (NEVER, NEVER));
        Ok(())
    }

    /// Bounds each promotion by its first request and its first acknowledgement.
    pub fn add_promotions(&mut self, calls: &[Call]) {
        for call in calls.iter().filter(|call| call.outcome() != Outcome::Refused) {
            let Request::PromoteMember { id } = call.request else { continue };
            let Some(learner) = self.by_id.get_mut(&id).filter(|it| it.is_learner) else {
                continue;
            };
            let (earliest, latest) = learner.promoted.get_or_insert((NEVER, NEVER));
            *earliest = micros(call.began).min(*earliest);
            if call.outcome() == Outcome::Done {
                *latest = micros(call.ended).min(*latest);
            }
        }
    }

    /// Adds the updates that were acknowledged or appear in a list.
    fn add_updates(
        &mut self,
        calls: &'a [Call],
        seen: &HashSet<(u64, &'a [String])>,
        findings: &mut Findings,
    ) {
        let mut updates: Vec<(&Call, u64, &[String])> = Vec::new();
        for call in calls {
            let Request::UpdateMember { id, urls } = &call.request else { continue };
            let done = call.outcome() == Outcome::Done;
            if done || (call.outcome() == Outcome::Unknown && seen.contains(&(*id, urls))) {
                updates.push((call, *id, urls));
            }
        }
        updates.sort_by_key(|(call, ..)| call.began);
        for (call, id, urls) in updates {
            let Some(lifetime) = self.by_id.get_mut(&id) else {
                findings.add(format!("{id:x} was updated but never listed"), call);
                continue;
            };
            let done = call.outcome() == Outcome::Done;
            let latest = if done { micros(call.ended) } else { NEVER };
            self.positions.insert((id, urls), lifetime.assigned.len());
            lifetime.assigned.push(Assignment { urls, earliest: micros(call.began), latest });
        }
    }

    /// Bounds each removal by the calls that requested or observed it.
    fn add_removals(&mut self, calls: &'a [Call], findings: &mut Findings) {
        let mut done = HashSet::new();
        for call in calls {
            let (Request::RemoveMember { id }
            | Request::UpdateMember { id, .. }
            | Request::PromoteMember { id }) = call.request
            else {
                continue;
            };
            let removes = matches!(call.request, Request::RemoveMember { .. });
            let Some(lifetime) = self.by_id.get_mut(&id) else {
                if removes && call.outcome() == Outcome::Done {
                    findings.add(format!("{id:x} was removed but never listed"), call);
                }
                continue;
            };
            let (requested, removed) = &mut lifetime.removed;
            match (&call.response, removes) {
                (Response::Rejected { text, .. }, _) => {
                    // The member existed before the call, so it was removed before the response.
                    if text == NOT_FOUND.1 && lifetime.assigned[0].latest <= micros(call.began) {
                        *removed = micros(call.ended).min(*removed);
                    }
                }
                (_, false) => {}
                (Response::Unknown, true) => *requested = micros(call.began).min(*requested),
                (_, true) => {
                    *requested = micros(call.began).min(*requested);
                    *removed = micros(call.ended).min(*removed);
                    if !done.insert(id) {
                        findings.add(format!("{id:x} was removed twice"), call);
                    }
                }
            }
        }
    }
}
