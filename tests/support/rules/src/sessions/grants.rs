//! What a grant states is true at its revision: all its places hold, with slots of their own and the floor of their
//! queues.

use std::collections::HashMap;

use super::{Checker, Grant};
use crate::{Call, Generation, Request, Response, Rule, Share, queue_of};

type Problem = (Rule, String);

impl Checker<'_> {
    pub(super) fn check_grants(&mut self) {
        for call in self.history.calls {
            if let Err((rule, problem)) = self.check_request(call) {
                self.violations.push(rule.violated(format!("{problem}: {call}")));
            }
        }
        self.check_slots();
    }

    fn check_request(&mut self, call: &Call) -> Result<(), Problem> {
        let Request::Enter { wants, only_if_free, .. } = &call.request else { return Ok(()) };
        let Response::Entered { token, revision, places } = &call.response else { return Ok(()) };
        let mut grants = Vec::new();
        for (name, _) in wants {
            let held = places.iter().find(|held| queue_of(&held.key) == Some(name));
            let held = held.ok_or((Rule::AllHold, format!("granted without {name}")))?;
            let grant = self.grants.get(held.key.as_str()).filter(|grant| {
                grant.place.entered_by.is_some_and(|enter| std::ptr::eq(enter, call))
                    && grant.place.created == *token
            });
            let problem = || format!("the request did not create {} at its token", held.key);
            grants.push(*grant.ok_or_else(|| (Rule::Token, problem()))?);
        }
        let waited = grants.iter().any(|grant| grant.place.turn != Some(*token));
        self.summary.grants += 1;
        self.summary.waited += usize::from(waited);
        self.summary.several += usize::from(grants.len() > 1);
        let holds_in_part = grants.iter().any(|grant| grant.place.holds_at(*revision));
        for grant in grants {
            self.check_place(grant, holds_in_part)?;
        }
        match *only_if_free && waited {
            true => Err((Rule::InOrder, "it was to be refused instead of waiting".to_owned())),
            false => Ok(()),
        }
    }

    fn check_place(&mut self, grant: Grant, holds_in_part: bool) -> Result<(), Problem> {
        let Grant { place, revision, slot, floor, .. } = grant;
        let queue = self.history.queue(queue_of(place.key).expect("a queue key"));
        let older = queue.take_while(|other| other.created < place.created);
        let older: Vec<&Generation> = older.filter(|it| it.exists_at(revision)).collect();
        if !place.holds_at(revision) {
            let holders = older.iter().copied().filter(|older| older.holds_at(revision));
            let rule = if holds_in_part || !place.exists_at(revision) {
                Rule::AllHold
            } else if Share::fit(holders.chain([place]).map(|it| it.share_at(revision))) {
                Rule::InOrder
            } else {
                Rule::WithinLimit
            };
            let older: Vec<_> = older.iter().map(|it| (it.key, it.share_at(revision))).collect();
            return Err((rule, format!("{place} does not hold, behind {older:?}")));
        }
        self.summary.shared += usize::from(!older.is_empty());
        self.summary.relaxed += usize::from(place.relaxed.is_some());
        if slot >= place.share_at(revision).limit {
            return Err((Rule::Slot, format!("the slot of {place} is not below its limit")));
        }
        let first = older.first().unwrap_or(&place);
        if floor != first.created {
            return Err((Rule::Database, format!("the floor is not the token of {first}")));
        }
        Ok(())
    }

    /// In the order of tokens, each holder of a slot has ended before the turn of the next.
    fn check_slots(&mut self) {
        let mut latest: HashMap<(&str, u32), &Generation> = HashMap::new();
        for (name, place) in self.history.queued() {
            let (Some(grant), Some(turn)) = (self.grants.get(place.key), place.turn) else {
                continue;
            };
            if let Some(previous) = latest.insert((name, grant.slot), place)
                && previous.exists_at(turn)
            {
                let details = format!("{previous} and {place} have slot {}", grant.slot);
                self.violations.push(Rule::Slot.violated(details));
            }
        }
    }
}
