//! Linearizable lists show each member in the role that the acknowledged changes gave it.
//!
//! 1. The founders are always listed as voters.
//! 2. An added member is listed until its removal is requested, and never after the removal is acknowledged.
//! 3. It is a learner until its promotion is requested, and a voter after the promotion is acknowledged.
//! 4. A member that has disappeared from the list never returns, even if its removal was not acknowledged.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{Call, Member, Outcome, Request, Response};

/// When each change of an added member was first requested and acknowledged.
#[derive(Debug, Default)]
struct Milestones {
    added: Option<Duration>,
    promotion: Change,
    removal: Change,
    /// When a list first showed the member, and when a later list first omitted it.
    shown: Option<Duration>,
    disappeared: Option<Duration>,
}

#[derive(Debug, Default)]
struct Change {
    requested: Option<Duration>,
    done: Option<Duration>,
}

impl Milestones {
    /// Checks the member's role in one list; `None` means that it is not listed.
    fn check_listing(&mut self, list: &Call, is_learner: Option<bool>) -> Result<(), &'static str> {
        let (began, ended) = (list.began, list.ended);
        let is_over = |moment: Option<Duration>| moment.is_some_and(|moment| moment < began);
        match is_learner {
            None if is_over(self.added) && !self.removal.may_be_done_by(ended) => {
                return Err("is missing");
            }
            None if is_over(self.shown) => earliest(&mut self.disappeared, ended),
            None => {}
            Some(_) if is_over(self.removal.done) => return Err("was removed"),
            Some(_) if is_over(self.disappeared) => return Err("is back"),
            Some(true) if is_over(self.promotion.done) => {
                return Err("is a learner after its promotion");
            }
            Some(false) if !self.promotion.may_be_done_by(ended) => {
                return Err("votes without a promotion");
            }
            Some(_) => earliest(&mut self.shown, ended),
        }
        Ok(())
    }
}

fn earliest(moment: &mut Option<Duration>, at: Duration) {
    *moment = Some(moment.map_or(at, |before| before.min(at)));
}

impl Change {
    fn record(&mut self, call: &Call) {
        earliest(&mut self.requested, call.began);
        if call.outcome() == Outcome::Done {
            earliest(&mut self.done, call.ended);
        }
    }

    fn may_be_done_by(&self, moment: Duration) -> bool {
        self.requested.is_some_and(|requested| requested <= moment)
    }
}

/// `founders` are the peer URLs of the initial members.
pub fn check(calls: &[Call], founders: &[String]) -> Result<(), String> {
    let mut lists: Vec<(&Call, &[Member])> = Vec::new();
    let mut known: BTreeMap<u64, Milestones> = BTreeMap::new();
    for call in calls {
        match (&call.request, &call.response) {
            (Request::AddLearner { .. }, Response::Added { id, .. }) => {
                known.entry(*id).or_default().added = Some(call.ended);
            }
            (Request::PromoteMember { id }, _) => {
                known.entry(*id).or_default().promotion.record(call)
            }
            (Request::RemoveMember { id }, _) => known.entry(*id).or_default().removal.record(call),
            (Request::ListMembers { linearizable: true }, Response::Members { list }) => {
                lists.push((call, list))
            }
            _ => {}
        }
    }
    lists.sort_by_key(|(call, _)| call.began);
    for (call, members) in lists {
        super::check_unique(members).map_err(|problem| format!("{problem}: {call:?}"))?;
        let (founding, others): (Vec<&Member>, Vec<&Member>) =
            members.iter().partition(|member| founders.contains(&member.urls.join(",")));
        if founding.len() != founders.len() || founding.iter().any(|member| member.learner) {
            return Err(format!("not all founders vote: {call:?}"));
        }
        // Include members whose addition was never acknowledged.
        for member in &others {
            known.entry(member.id).or_default();
        }
        for (id, milestones) in &mut known {
            let listed = others.iter().find(|member| member.id == *id);
            milestones
                .check_listing(call, listed.map(|member| member.learner))
                .map_err(|problem| format!("{id:x} {problem}: {call:?}, {milestones:?}"))?;
        }
    }
    Ok(())
}
