//! Orders the membership changes and the lists.
//!
//! Every change and every list takes effect at one moment: during its call, or for a serializable list at any time
//! before the response. A list that shows a member with some URLs lies between their assignment and the member's
//! next change. A list without the member lies before its addition or after its removal. The other constraints
//! usually decide which; the few undecided cases are not checked.

use std::collections::{HashMap, HashSet};

use super::lifetimes::Lifetimes;
use super::order::{Conflict, Order};
use super::{Findings, MAX_LEARNERS, NOT_FOUND, NOT_IN_SYNC, TAKEN, TOO_MANY, micros};
use crate::{Call, Member, Outcome, Request, Response};

/// The event that a moment represents.
enum Subject<'a> {
    Assignment(u64, &'a [String]),
    Promotion(u64),
    Removal(u64),
    Call(&'a Call),
}

/// The moments of a member's URL assignments, promotion and removal.
struct Moments {
    assigned: Vec<usize>,
    promoted: Option<usize>,
    removed: usize,
}

pub(super) struct Timeline<'a> {
    calls: &'a [Call],
    lifetimes: &'a Lifetimes<'a>,
    order: Order,
    subjects: Vec<Subject<'a>>,
    moments: HashMap<u64, Moments>,
    /// Pairs of a list's moment and a member that it omits. The list may lie either before or after
    /// that member's lifetime.
    undecided: Vec<(usize, u64)>,
}

impl<'a> Timeline<'a> {
    pub(super) fn new(
        calls: &'a [Call],
        lifetimes: &'a Lifetimes<'a>,
        findings: &mut Findings,
    ) -> Timeline<'a> {
        let mut timeline = Timeline {
            calls,
            lifetimes,
            order: Order::default(),
            subjects: Vec::new(),
            moments: HashMap::new(),
            undecided: Vec::new(),
        };
        for (id, lifetime) in &lifetimes.by_id {
            let assigned = lifetime.assigned.iter().map(|assigned| {
                timeline.moment(
                    Subject::Assignment(*id, assigned.urls),
                    assigned.earliest,
                    assigned.latest,
                )
            });
            let assigned: Vec<usize> = assigned.collect();
            let removed =
                timeline.moment(Subject::Removal(*id), lifetime.removed.0, lifetime.removed.1);
            for pair in [&assigned[..], &[removed]].concat().windows(2) {
                timeline.order.before(pair[0], pair[1]);
            }
            let promoted = lifetime.promoted.map(|(earliest, latest)| {
                timeline.moment(Subject::Promotion(*id), earliest, latest)
            });
            timeline.moments.insert(*id, Moments { assigned, promoted, removed });
        }
        for call in calls {
            match (call.list(), &call.response) {
                (Some(list), _) => timeline.add_list(call, list, findings),
                (None, Response::Rejected { text, .. }) if text == NOT_IN_SYNC.1 => {
                    timeline.add_refused_promotion(call);
                }
                _ => {}
            }
        }
        timeline
    }

    fn moment(&mut self, subject: Subject<'a>, earliest: u64, latest: u64) -> usize {
        self.subjects.push(subject);
        self.order.moment(earliest, latest)
    }

    fn promotion(&self, id: u64) -> Option<usize> {
        self.moments.get(&id)?.promoted
    }

    fn add_list(&mut self, call: &'a Call, list: &[Member], findings: &mut Findings) {
        let began = if call.is_serializable() { 0 } else { micros(call.began) };
        let moment = self.moment(Subject::Call(call), began, micros(call.ended));
        let lifetimes = self.lifetimes;
        for member in list {
            let Member { id, urls, learner, .. } = member;
            let (Some(lifetime), Some(position)) =
                (lifetimes.by_id.get(id), lifetimes.position(*id, urls))
            else {
                findings.add(format!("{id:x} was not given {urls:?}"), call);
                continue;
            };
            let Moments { assigned, promoted, removed } = &self.moments[id];
            match (*promoted, *learner) {
                (Some(promoted), true) => self.order.before(moment, promoted),
                (Some(promoted), false) => self.order.before(promoted, moment),
                (None, _) if *learner == lifetime.is_learner => {}
                (None, true) => findings.add(format!("{id:x} is no longer a voter"), call),
                (None, false) => findings.add(format!("{id:x} votes but was not promoted"), call),
            }
            self.order.before(assigned[position], moment);
            self.order.before(moment, *assigned.get(position + 1).unwrap_or(removed));
        }
        // The list in the response to a change includes that change.
        let changed = match (&call.request, &call.response) {
            (_, Response::Added { id, .. }) => Some(self.moments[id].assigned[0]),
            (Request::UpdateMember { id, urls }, _) => {
                lifetimes.position(*id, urls).map(|position| self.moments[id].assigned[position])
            }
            (Request::PromoteMember { id }, _) => self.promotion(*id),
            (Request::RemoveMember { id }, _) => Some(self.moments[id].removed),
            _ => None,
        };
        if let Some(changed) = changed {
            self.order.before(changed, moment);
        }
        let shown: HashSet<u64> = list.iter().map(|member| member.id).collect();
        let (from, to) = (self.order.earliest(moment), self.order.latest(moment));
        let missing = lifetimes.by_id.iter().filter(|(id, lifetime)| {
            let disjoint = to < lifetime.assigned[0].earliest || from > lifetime.removed.1;
            !disjoint && !shown.contains(id)
        });
        self.undecided.extend(missing.map(|(id, _)| (moment, *id)));
    }

    /// A promotion that is refused as not in sync proves that the learner existed.
    fn add_refused_promotion(&mut self, call: &'a Call) {
        let Request::PromoteMember { id } = call.request else { return };
        if let Some(Moments { assigned, removed, .. }) = self.moments.get(&id) {
            let (assigned, removed) = (assigned[0], *removed);
            let moment = self.moment(Subject::Call(call), micros(call.began), micros(call.ended));
            self.order.before(assigned, moment);
            self.order.before(moment, removed);
        }
    }

    /// Narrows all moments, and places each list before or after the lifetimes of the members that it omits.
    pub(super) fn solve(&mut self) -> Result<(), String> {
        loop {
            self.order.narrow().map_err(|conflict| self.explain(&conflict))?;
            let mut still_undecided = Vec::new();
            let mut decided = false;
            for (list, id) in std::mem::take(&mut self.undecided) {
                let Moments { assigned, removed, .. } = &self.moments[&id];
                let (added, removed) = (assigned[0], *removed);
                let (from, to) = (self.order.earliest(list), self.order.latest(list));
                if to < self.order.earliest(added) || from > self.order.latest(removed) {
                    continue;
                }
                let may_be_before = from <= self.order.latest(added);
                let may_be_after = to >= self.order.earliest(removed);
                match (may_be_before, may_be_after) {
                    (true, true) => still_undecided.push((list, id)),
                    (true, false) => self.order.before(list, added),
                    (false, true) => self.order.before(removed, list),
                    (false, false) => {
                        let Subject::Call(call) = self.subjects[list] else {
                            unreachable!("it is a list")
                        };
                        return Err(format!("{id:x} exists but is not listed: {call}"));
                    }
                }
                decided |= may_be_before != may_be_after;
            }
            self.undecided = still_undecided;
            if !decided {
                return Ok(());
            }
        }
    }

    pub(super) fn linearizable_undecided(&self) -> usize {
        let linearizable = |(list, _): &&(usize, u64)| match self.subjects[*list] {
            Subject::Call(call) => !call.is_serializable(),
            _ => false,
        };
        self.undecided.iter().filter(linearizable).count()
    }

    fn explain(&self, conflict: &Conflict) -> String {
        let describe = |moment: &usize| match &self.subjects[*moment] {
            Subject::Assignment(id, urls) => format!("{id:x} gets {urls:?}"),
            Subject::Promotion(id) => format!("{id:x} is promoted"),
            Subject::Removal(id) => match self.lifetimes.by_id[id].removed {
                (requested, known) if requested > known => {
                    format!("{id:x} is removed before any request")
                }
                _ => format!("{id:x} is removed"),
            },
            Subject::Call(call) => format!("<{call}>"),
        };
        match conflict {
            Conflict::Cycle(cycle) => {
                let cycle: Vec<String> = cycle.iter().map(describe).collect();
                format!("each before the next, in a cycle: {}", cycle.join(", "))
            }
            Conflict::Bounds(_, first, then) if first == then => describe(first),
            Conflict::Bounds(moment, first, then) => {
                let mut path = vec![first, moment, then];
                path.dedup();
                let path: Vec<String> = path.into_iter().map(describe).collect();
                format!("{}, which is earlier", path.join(" comes before "))
            }
        }
    }

    /// Checks that each refusal has a reason, and that invalid changes were refused.
    pub(super) fn check_refusals(&self, findings: &mut Findings) {
        for call in self.calls {
            let refused = match &call.response {
                Response::Rejected { code, text } => Some((*code, text.as_str())),
                _ => None,
            };
            if call.outcome() != Outcome::Unknown
                && let Err(problem) = self.check_refusal(call, refused)
            {
                findings.add(problem.to_owned(), call);
            }
        }
    }

    fn check_refusal(&self, call: &Call, refused: Option<(i32, &str)>) -> Result<(), &'static str> {
        let (began, ended) = (micros(call.began), micros(call.ended));
        match (&call.request, refused) {
            (Request::AddLearner { taken: true, .. }, refused) => {
                if refused == Some(TAKEN) {
                    Ok(())
                } else {
                    Err("not refused as taken")
                }
            }
            (Request::AddLearner { .. }, Some(TOO_MANY)) => {
                let present = |(id, moments): &(&u64, &Moments)| {
                    self.lifetimes.by_id[id].is_learner
                        && self.order.earliest(moments.assigned[0]) <= ended
                        && self.order.latest(moments.removed) >= began
                };
                let present = self.moments.iter().filter(present).count();
                if present < MAX_LEARNERS {
                    Err("refused without that many learners")
                } else {
                    Ok(())
                }
            }
            (Request::PromoteMember { id }, Some(NOT_IN_SYNC)) if self.moments.contains_key(id) => {
                Ok(())
            }
            (Request::PromoteMember { id }, None) if self.promotion(*id).is_none() => {
                Err("a learner that never started is promoted")
            }
            (
                Request::UpdateMember { id, .. }
                | Request::PromoteMember { id }
                | Request::RemoveMember { id },
                Some(NOT_FOUND),
            ) => match self.moments.get(id) {
                Some(Moments { assigned, removed, .. })
                    if self.order.latest(assigned[0]) <= began
                        && self.order.earliest(*removed) >= ended =>
                {
                    Err("not found although it exists")
                }
                _ => Ok(()),
            },
            (_, None) => Ok(()),
            (_, Some(_)) => Err("refused for no reason"),
        }
    }
}
