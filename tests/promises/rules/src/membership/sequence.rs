//! One sequence of membership changes explains all responses.
//!
//! Every change and every list takes effect at one moment: during its call, or for a serializable list at any time
//! before the response. A list that shows a member with some URLs lies between their assignment and the member's
//! next change. A list without the member lies before its addition or after its removal. The other constraints
//! usually decide which; the few undecided cases are not checked.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use super::lifetimes::Lifetimes;
use super::order::{Conflict, Order};
use crate::{Call, Member, Outcome, Request, Response};

/// The `--max-learners` that the cluster must run with.
pub const MAX_LEARNERS: usize = 2;

/// A gRPC code and its message.
pub type Refusal = (i32, &'static str);

pub const NOT_FOUND: Refusal = (5, "etcdserver: member not found");
pub const TAKEN: Refusal = (9, "etcdserver: Peer URLs already exists");
pub const TOO_MANY: Refusal = (9, "etcdserver: too many learner members in cluster");
pub const NOT_IN_SYNC: Refusal =
    (9, "etcdserver: can only promote a learner member which is in sync with leader");

#[derive(Debug, Default, Clone, Copy)]
pub struct Summary {
    pub adds: usize,
    pub updates: usize,
    pub removals: usize,
    pub refused: usize,
    pub unknown: usize,
    pub linearizable: usize,
    pub serializable: usize,
    pub puts: usize,
    /// All learners and voters that ever existed.
    pub members: usize,
    /// Pairs of a member and a linearizable list that may lie either before or after its lifetime.
    pub undecided: usize,
}

/// Distinct violations, each with the first call that shows it.
#[derive(Debug, Default)]
pub(super) struct Findings {
    known: HashSet<String>,
    messages: Vec<String>,
}

impl Findings {
    pub fn add(&mut self, problem: String, call: &Call) {
        if !self.known.contains(&problem) {
            self.messages.push(format!("{problem}: {call}"));
            self.known.insert(problem);
        }
    }
}

/// Checks the calls to a cluster with `members` voters.
///
/// # Errors
///
/// All violations.
pub fn check(calls: &[Call], members: usize) -> Result<Summary, Vec<String>> {
    let mut found = Findings::default();
    for call in calls {
        if let Some(problem) = call.list().and_then(check_list) {
            found.add(problem, call);
        }
    }
    let lifetimes = Lifetimes::of(calls, &mut found);
    let mut summary = count(calls);
    summary.members += lifetimes.by_id.len();
    // Unexplained members cannot be ordered.
    if found.messages.is_empty() {
        let mut timeline = Timeline::of(calls, &lifetimes, &mut found);
        match timeline.settle() {
            Ok(()) => timeline.refusals(&mut found),
            Err(conflict) => found.messages.push(conflict),
        }
        summary.undecided += timeline.linearizable_undecided();
    }
    check_final_lists(calls, members, &mut found);
    if found.messages.is_empty() { Ok(summary) } else { Err(found.messages) }
}

/// Checks one list by itself.
fn check_list(list: &[Member]) -> Option<String> {
    if let Err(problem) = super::check_unique(list) {
        return Some(problem);
    }
    if let Some(member) = list.iter().find(|member| member.learner && member.started) {
        return Some(format!("learner {:x} has started", member.id));
    }
    let learners = list.iter().filter(|member| member.learner).count();
    (learners > MAX_LEARNERS).then(|| format!("{learners} learners, {MAX_LEARNERS} are allowed"))
}

/// The event that a moment represents.
enum Subject<'a> {
    Assignment(u64, &'a [String]),
    Removal(u64),
    Call(&'a Call),
}

/// The moments of a member's URL assignments and of its removal.
struct Moments {
    assigned: Vec<usize>,
    removed: usize,
}

struct Timeline<'a> {
    calls: &'a [Call],
    lifetimes: &'a Lifetimes<'a>,
    order: Order,
    of: Vec<Subject<'a>>,
    moments: HashMap<u64, Moments>,
    /// Lists, and members that they do not show.
    undecided: Vec<(usize, u64)>,
}

impl<'a> Timeline<'a> {
    fn of(calls: &'a [Call], lifetimes: &'a Lifetimes<'a>, found: &mut Findings) -> Timeline<'a> {
        let mut timeline = Timeline {
            calls,
            lifetimes,
            order: Order::default(),
            of: Vec::new(),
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
            timeline.moments.insert(*id, Moments { assigned, removed });
        }
        for call in calls {
            match (call.list(), &call.response) {
                (Some(list), _) => timeline.list(call, list, found),
                (None, Response::Rejected { text, .. }) if text == NOT_IN_SYNC.1 => {
                    timeline.refused_promotion(call);
                }
                _ => {}
            }
        }
        timeline
    }

    fn moment(&mut self, of: Subject<'a>, earliest: u64, latest: u64) -> usize {
        self.of.push(of);
        self.order.moment(earliest, latest)
    }

    fn list(&mut self, call: &'a Call, list: &[Member], found: &mut Findings) {
        let began = if call.is_serializable() { 0 } else { micros(call.began) };
        let moment = self.moment(Subject::Call(call), began, micros(call.ended));
        let lifetimes = self.lifetimes;
        for member in list {
            let Member { id, urls, learner, .. } = member;
            let (Some(lifetime), Some(position)) =
                (lifetimes.by_id.get(id), lifetimes.position(*id, urls))
            else {
                found.add(format!("{id:x} was not given {urls:?}"), call);
                continue;
            };
            if lifetime.is_learner != *learner {
                let problem = if lifetime.is_learner { "promoted" } else { "no voter any more" };
                found.add(format!("{id:x} is {problem}"), call);
            }
            let Moments { assigned, removed } = &self.moments[id];
            self.order.before(assigned[position], moment);
            self.order.before(moment, *assigned.get(position + 1).unwrap_or(removed));
        }
        // The list in the response to a change includes that change.
        let changed = match (&call.request, &call.response) {
            (_, Response::Added { id, .. }) => Some(self.moments[id].assigned[0]),
            (Request::UpdateMember { id, urls }, _) => {
                lifetimes.position(*id, urls).map(|position| self.moments[id].assigned[position])
            }
            (Request::RemoveMember { id }, _) => Some(self.moments[id].removed),
            _ => None,
        };
        if let Some(changed) = changed {
            self.order.before(changed, moment);
        }
        let shown: HashSet<u64> = list.iter().map(|member| member.id).collect();
        let (from, to) = (self.order.earliest(moment), self.order.latest(moment));
        let missing = lifetimes.by_id.iter().filter(|(id, lifetime)| {
            let apart = to < lifetime.assigned[0].earliest || from > lifetime.removed.1;
            !apart && !shown.contains(id)
        });
        self.undecided.extend(missing.map(|(id, _)| (moment, *id)));
    }

    /// A promotion that is refused as not in sync proves that the learner existed.
    fn refused_promotion(&mut self, call: &'a Call) {
        let Request::PromoteMember { id } = call.request else { return };
        if let Some(Moments { assigned, removed }) = self.moments.get(&id) {
            let (assigned, removed) = (assigned[0], *removed);
            let moment = self.moment(Subject::Call(call), micros(call.began), micros(call.ended));
            self.order.before(assigned, moment);
            self.order.before(moment, removed);
        }
    }

    /// Narrows all moments, and places each list before or after the lifetimes of the members that it omits.
    fn settle(&mut self) -> Result<(), String> {
        loop {
            self.order.narrow().map_err(|conflict| self.explain(&conflict))?;
            let mut left = Vec::new();
            let mut decided = false;
            for (list, id) in std::mem::take(&mut self.undecided) {
                let Moments { assigned, removed } = &self.moments[&id];
                let (added, removed) = (assigned[0], *removed);
                let (from, to) = (self.order.earliest(list), self.order.latest(list));
                if to < self.order.earliest(added) || from > self.order.latest(removed) {
                    continue;
                }
                let may_be_before = from <= self.order.latest(added);
                let may_be_after = to >= self.order.earliest(removed);
                match (may_be_before, may_be_after) {
                    (true, true) => left.push((list, id)),
                    (true, false) => self.order.before(list, added),
                    (false, true) => self.order.before(removed, list),
                    (false, false) => {
                        let Subject::Call(call) = self.of[list] else {
                            unreachable!("it is a list")
                        };
                        return Err(format!("{id:x} exists but is not listed: {call}"));
                    }
                }
                decided |= may_be_before != may_be_after;
            }
            self.undecided = left;
            if !decided {
                return Ok(());
            }
        }
    }

    fn linearizable_undecided(&self) -> usize {
        let linearizable = |(list, _): &&(usize, u64)| match self.of[*list] {
            Subject::Call(call) => !call.is_serializable(),
            _ => false,
        };
        self.undecided.iter().filter(linearizable).count()
    }

    fn explain(&self, conflict: &Conflict) -> String {
        let describe = |moment: &usize| match &self.of[*moment] {
            Subject::Assignment(id, urls) => format!("{id:x} gets {urls:?}"),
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
    fn refusals(&self, found: &mut Findings) {
        for call in self.calls {
            let refused = match &call.response {
                Response::Rejected { code, text } => Some((*code, text.as_str())),
                _ => None,
            };
            if call.outcome() != Outcome::Unknown
                && let Err(problem) = self.check_refusal(call, refused)
            {
                found.add(problem.to_owned(), call);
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
            (Request::PromoteMember { .. }, None) => {
                Err("a learner that never started is promoted")
            }
            (
                Request::UpdateMember { id, .. }
                | Request::PromoteMember { id }
                | Request::RemoveMember { id },
                Some(NOT_FOUND),
            ) => match self.moments.get(id) {
                Some(Moments { assigned, removed })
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

/// Checks that all members return the same final list.
fn check_final_lists(calls: &[Call], members: usize, found: &mut Findings) {
    let mut lists: HashMap<usize, (&Call, Vec<&Member>)> = HashMap::new();
    for call in calls.iter().filter(|call| call.request == Request::FinalMembers) {
        if let (Some(member), Some(list)) = (call.member, call.list()) {
            let mut list: Vec<&Member> = list.iter().collect();
            list.sort_unstable_by_key(|member| member.id);
            lists.insert(member, (call, list));
        }
    }
    for member in 0..members {
        match (lists.get(&member), lists.get(&0)) {
            (Some((call, list)), Some((_, first))) if list != first => {
                found.add(format!("the final list of member 0 is {first:?}"), call);
            }
            (Some(_), _) => {}
            (None, _) => found.messages.push(format!("member {member} returned no final list")),
        }
    }
}

fn count(calls: &[Call]) -> Summary {
    let mut summary = Summary::default();
    for call in calls {
        let count = match (&call.request, call.outcome()) {
            (_, Outcome::Refused) => &mut summary.refused,
            (_, Outcome::Unknown) => &mut summary.unknown,
            (Request::AddLearner { .. }, _) => &mut summary.adds,
            (Request::UpdateMember { .. } | Request::PromoteMember { .. }, _) => {
                &mut summary.updates
            }
            (Request::RemoveMember { .. }, _) => &mut summary.removals,
            (Request::ListMembers { linearizable: true }, _) => &mut summary.linearizable,
            (Request::ListMembers { .. } | Request::FinalMembers, _) => &mut summary.serializable,
            _ => &mut summary.puts,
        };
        *count += 1;
    }
    summary
}

pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
