//! Member lists match the membership changes: one sequence of changes explains all responses.
//!
//! 1. An added member is listed until it is removed, and never afterwards.
//! 2. It is a learner until it is promoted, and has the URLs of its latest update.
//! 3. A refused change has a reason and no effect. A change with an unknown outcome is applied at most once.
//! 4. All members end with the same list.
//!
//! Membership changes have no revision, so their order must be inferred. `lifetimes` bounds the time of each change,
//! `timeline` derives ordering constraints from the lists, and [`order`] solves them. The updates of one member must
//! be sequential and have unique URLs.

mod lifetimes;
pub mod order;
mod timeline;

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use self::lifetimes::Lifetimes;
use self::timeline::Timeline;
use crate::{Call, Member, Outcome, Request};

/// The `--max-learners` that the cluster must run with.
pub const MAX_LEARNERS: usize = 2;

/// A gRPC code and its message.
pub type Refusal = (i32, &'static str);

pub const NOT_FOUND: Refusal = (5, "etcdserver: member not found");
pub const TAKEN: Refusal = (9, "etcdserver: Peer URLs already exists");
pub const TOO_MANY: Refusal = (9, "etcdserver: too many learner members in cluster");
pub const NOT_IN_SYNC: Refusal =
    (9, "etcdserver: can only promote a learner member which is in sync with leader");

/// What the check may assume about a run.
#[derive(Debug, Clone, Copy)]
pub struct Assumptions<'a> {
    /// The peer URLs of the initial voters that are never replaced.
    pub permanent_voters: &'a [String],
    /// Whether the processes of learners are started. Otherwise no promotion may succeed.
    pub learners_start: bool,
    /// How many members must have answered [`Request::FinalMembers`].
    pub final_lists: usize,
}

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
struct Findings {
    known: HashSet<String>,
    messages: Vec<String>,
}

impl Findings {
    fn add(&mut self, problem: String, call: &Call) {
        if !self.known.contains(&problem) {
            self.messages.push(format!("{problem}: {call}"));
            self.known.insert(problem);
        }
    }
}

/// Checks all membership calls of a run.
///
/// # Errors
///
/// All violations.
pub fn check(calls: &[Call], assumptions: Assumptions) -> Result<Summary, Vec<String>> {
    let mut findings = Findings::default();
    for call in calls {
        if let Some(problem) = call.list().and_then(|list| check_list(list, assumptions)) {
            findings.add(problem, call);
        }
    }
    let mut lifetimes = Lifetimes::new(calls, &mut findings);
    if assumptions.learners_start {
        lifetimes.add_promotions(calls);
    }
    let mut summary = count(calls);
    summary.members += lifetimes.by_id.len();
    // Unexplained members cannot be ordered.
    if findings.messages.is_empty() {
        let mut timeline = Timeline::new(calls, &lifetimes, &mut findings);
        match timeline.solve() {
            Ok(()) => timeline.check_refusals(&mut findings),
            Err(conflict) => findings.messages.push(conflict),
        }
        summary.undecided += timeline.linearizable_undecided();
    }
    check_final_lists(calls, assumptions.final_lists, &mut findings);
    if findings.messages.is_empty() { Ok(summary) } else { Err(findings.messages) }
}

/// Checks one list by itself.
fn check_list(list: &[Member], assumptions: Assumptions) -> Option<String> {
    let (mut ids, mut urls) = (HashSet::new(), HashSet::new());
    for member in list {
        if !ids.insert(member.id) {
            return Some(format!("{:x} is listed twice", member.id));
        }
        if let Some(url) = member.urls.iter().find(|url| !urls.insert(*url)) {
            return Some(format!("two members have {url}"));
        }
        if member.learner && member.started && !assumptions.learners_start {
            return Some(format!("learner {:x} has started", member.id));
        }
    }
    let is_voter = |url: &str| list.iter().any(|member| !member.learner && member.urls == [url]);
    if let Some(url) = assumptions.permanent_voters.iter().find(|url| !is_voter(url)) {
        return Some(format!("no voter has {url}"));
    }
    let learners = list.iter().filter(|member| member.learner).count();
    (learners > MAX_LEARNERS).then(|| format!("{learners} learners, {MAX_LEARNERS} are allowed"))
}

/// Checks that all members return the same final list.
fn check_final_lists(calls: &[Call], members: usize, findings: &mut Findings) {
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
                findings.add(format!("the final list of member 0 is {first:?}"), call);
            }
            (Some(_), _) => {}
            (None, _) => findings.messages.push(format!("member {member} returned no final list")),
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

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
