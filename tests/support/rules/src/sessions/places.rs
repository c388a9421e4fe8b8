//! The places of sessions are those that their programs want.
//!
//! 1. The keys that end in one `LEASE.ID` are created once, at one revision, for all names of one request.
//! 2. A place is deleted soon after its program has left, or soon after the TTL if the program has died.
//! 3. A waiting request has places, and is granted soon after all of them have their turn.
//! 4. It keeps these places, unless there is a fault or a forced removal.

use std::collections::{BTreeMap, HashMap};

use super::{Checker, ttl};
use crate::{Call, Generation, Request, Rule};

impl Checker<'_> {
    pub(super) fn check_places(&mut self) {
        let history = self.history;
        let mut by_id: BTreeMap<&str, Vec<&Generation>> = BTreeMap::new();
        for place in history.generations.iter().filter(|place| place.entered_by.is_some()) {
            by_id.entry(place.key.rsplit('/').next().unwrap_or_default()).or_default().push(place);
        }
        // For each request, the places of each of its ids.
        let mut entries: HashMap<&str, Vec<&[&Generation]>> = HashMap::new();
        for places in by_id.values() {
            self.check_id(places);
            entries.entry(&places[0].puts[0].value).or_default().push(places);
        }
        let ends = history.calls.iter().filter_map(|call| match &call.request {
            Request::Leave { value } | Request::Abandon { value } => Some((value.as_str(), call)),
            _ => None,
        });
        let ends: HashMap<&str, &Call> = ends.collect();
        for enter in history.calls {
            let Request::Enter { value, .. } = &enter.request else { continue };
            let mut entries = entries.remove(value.as_str()).unwrap_or_default();
            entries.sort_by_key(|places| places[0].created);
            self.check_wake_up(enter, entries.last().copied());
            entries.windows(2).for_each(|pair| self.check_replaced(enter, pair[0], pair[1]));
            if let Some(end) = ends.get(value.as_str()) {
                entries.concat().iter().for_each(|place| self.check_clean_up(enter, end, place));
            }
        }
    }

    fn check_id(&mut self, places: &[&Generation]) {
        let first = places[0];
        let Some(Call { request: Request::Enter { wants, .. }, .. }) = first.entered_by else {
            return;
        };
        if places.len() != wants.len() || places.iter().any(|it| it.created != first.created) {
            let places: Vec<String> = places.iter().map(ToString::to_string).collect();
            self.violations.push(Rule::OneToken.violated(format!("{places:?} for {wants:?}")));
        }
    }

    fn check_wake_up(&mut self, enter: &Call, latest: Option<&[&Generation]>) {
        // When the client had to be granted, or to enter again.
        let due = match latest {
            None => Some(enter.began),
            Some(places) => {
                let turns: Option<Vec<i64>> = places.iter().map(|place| place.turn).collect();
                let turn = turns.and_then(|turns| turns.into_iter().max());
                let first = places.iter().filter_map(|place| place.deleted).chain(turn).min();
                first.map(|revision| self.environment.committed_by(revision))
            }
        };
        if let Some(due) = due
            && enter.ended.min(self.environment.end()) > self.deadline(enter, due)
        {
            let places: Vec<_> = latest.into_iter().flatten().map(ToString::to_string).collect();
            let details = format!("{places:?} had nothing to wait for by {due:?}: {enter}");
            self.violations.push(Rule::NoLostWakeUp.violated(details));
        }
    }

    fn check_replaced(&mut self, enter: &Call, earlier: &[&Generation], later: &[&Generation]) {
        let replaced = self.environment.committed_by(later[0].created);
        if !earlier.iter().any(|place| self.may_be_forced(place, replaced))
            && !self.environment.is_disturbed(enter.began.saturating_sub(ttl(enter)), replaced)
        {
            let details = format!("{} was replaced by {}: {enter}", earlier[0], later[0]);
            self.violations.push(Rule::NeverNone.violated(details));
        }
    }

    fn check_clean_up(&mut self, enter: &Call, end: &Call, place: &Generation) {
        let mut deadline = self.deadline(enter, end.began);

        if matches!(end.request, Request::Abandon { .. }) {
            deadline = self.environment.expiry_deadline(deadline, ttl(enter));
        }
        let present_until = self.environment.pending_until(place.deleted);
        if present_until > deadline {
            let details = format!("{place} still existed at {present_until:?}: {end}");
            self.violations.push(Rule::NoGhost.violated(details));
        }
    }
}
