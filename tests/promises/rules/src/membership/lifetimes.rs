//! Derives from the calls when each member was added, was assigned URLs, and was removed.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::sequence::{Findings, NOT_FOUND, micros};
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
    /// Clients add learners; only the nemesis adds voters.
    pub is_learner: bool,
    /// In chronological order, never empty.
    pub assigned: Vec<Assignment<'a>>,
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
    pub fn of(calls: &'a [Call], found: &mut Findings) -> Lifetimes<'a> {
        let mut lifetimes = Lifetimes::default();
        lifetimes.acknowledged(calls, found);
        let seen = lifetimes.listed(calls, found);
        lifetimes.updated(calls, &seen, found);
        lifetimes.removed(calls, found);
        lifetimes
    }

    /// The index of a member's URLs in [`Lifetime::assigned`].
    pub fn position(&self, id: u64, urls: &[String]) -> Option<usize> {
        self.positions.get(&(id, urls)).copied()
    }

    fn begin(&mut self, id: u64, is_learner: bool, assigned: Assignment<'a>, removed: (u64, u64)) {
        self.positions.insert((id, assigned.urls), 0);
        self.by_id.insert(id, Lifetime { is_learner, assigned: vec![assigned], removed });
    }

    /// Learners whose adds were acknowledged.
    fn acknowledged(&mut self, calls: &'a [Call], found: &mut Findings) {
        for call in calls {
            let (Request::AddLearner { urls, .. }, Response::Added { id, .. }) =
                (&call.request, &call.response)
            else {
                continue;
            };
            if self.by_id.contains_key(id) {
                found.add(format!("{id:x} was added before"), call);
                continue;
            }
            let (earliest, latest) = (micros(call.began), micros(call.ended));
            self.begin(*id, true, Assignment { urls, earliest, latest }, (NEVER, NEVER));
        }
    }

    /// Adds the members that appear only in lists. Returns all listed pairs of id and URLs.
    fn listed(&mut self, calls: &'a [Call], found: &mut Findings) -> HashSet<(u64, &'a [String])> {
        let mut requested: HashMap<&[String], (&Call, Option<u64>)> = HashMap::new();
        for call in calls {
            if let Request::AddLearner { urls, .. } | Request::UpdateMember { urls, .. } =
                &call.request
            {
                let id =
                    if let Response::Added { id, .. } = call.response { Some(id) } else { None };
                requested.insert(urls, (call, id));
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
                        .unwrap_or_else(|problem| found.add(format!("{id:x}: {problem}"), call));
                }
            }
        }
        seen
    }

    /// Checks that a listed member is a voter, or that a call requested its URLs for this id.
    fn explain(
        &mut self,
        member: &'a Member,
        requested: Option<&mut (&'a Call, Option<u64>)>,
        voters: &HashSet<&'a [String]>,
    ) -> Result<(), String> {
        let (id, urls) = (member.id, member.urls.as_slice());
        let Some((call, got)) = requested else {
            if !voters.contains(urls) {
                return Err(format!("no client requested {urls:?}"));
            }
            if self.by_id.contains_key(&id) {
                return Err(format!("it has the URLs of another one: {urls:?}"));
            }
            self.begin(id, false, Assignment { urls, earliest: 0, latest: NEVER }, (0, NEVER));
            return Ok(());
        };
        if call.outcome() == Outcome::Refused {
            return Err(format!("refused yet done: {call}"));
        }
        match call.request {
            Request::UpdateMember { id: other, .. } if other != id => {
                Err(format!("it has the URLs of {other:x}: {urls:?}"))
            }
            Request::UpdateMember { .. } => Ok(()),
            _ => match got.replace(id) {
                Some(other) if other != id => {
                    Err(format!("added twice, also as {other:x}: {call}"))
                }
                Some(_) => Ok(()),
                None if self.by_id.contains_key(&id) => Err("it was added before".to_owned()),
                None => {
                    let assigned = Assignment { urls, earliest: micros(call.began), latest: NEVER };
                    self.begin(id, true, assigned, (NEVER, NEVER));
                    Ok(())
                }
            },
        }
    }

    /// Adds the updates that were acknowledged or appear in a list.
    fn updated(
        &mut self,
        calls: &'a [Call],
        seen: &HashSet<(u64, &'a [String])>,
        found: &mut Findings,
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
                found.add(format!("{id:x} was updated but never listed"), call);
                continue;
            };
            let done = call.outcome() == Outcome::Done;
            let latest = if done { micros(call.ended) } else { NEVER };
            self.positions.insert((id, urls), lifetime.assigned.len());
            lifetime.assigned.push(Assignment { urls, earliest: micros(call.began), latest });
        }
    }

    /// Bounds each removal by the calls that requested or observed it.
    fn removed(&mut self, calls: &'a [Call], found: &mut Findings) {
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
                    found.add(format!("{id:x} was reupdated but never listed"), call);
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
                        found.add(format!("{id:x} was removed twice"), call);
                    }
                }
            }
        }
    }
}
