//! A guard is valid exactly while its program may rely on it.
//!
//! 1. The guards that are valid at one time fit together, unless one of their places was removed by force.
//! 2. A place outlasts the validity of its guard. After a forced removal, the guard becomes invalid soon.
//! 3. A guard is lost only by force or by a fault.

use std::collections::BTreeMap;

use super::{Checker, Grant, ttl};
use crate::{Call, Request, Response, Rule, Share, queue_of};

impl Checker<'_> {
    pub(super) fn check_guards(&mut self) {
        let mut by_name: BTreeMap<Option<&str>, Vec<(&Call, Share)>> = BTreeMap::new();
        let mut guards = Vec::new();
        for call in self.history.calls {
            let Request::Valid { key, share } = &call.request else { continue };
            let Some(&grant) = self.grants.get(key.as_str()) else { continue };
            guards.push((call, grant));
            if call.began < call.ended && !self.may_be_forced(grant.place, call.ended) {
                by_name.entry(queue_of(key)).or_default().push((call, *share));
            }
        }
        by_name.into_values().for_each(|guards| self.check_together(guards));
        guards.into_iter().for_each(|(valid, grant)| self.check_end(valid, grant));
    }

    fn check_together(&mut self, mut guards: Vec<(&Call, Share)>) {
        guards.sort_by_key(|(call, _)| call.began);
        let mut valid: Vec<(&Call, Share)> = Vec::new();
        for (call, share) in guards {
            valid.retain(|(other, _)| other.ended > call.began);
            valid.push((call, share));
            if !Share::fit(valid.iter().map(|(_, share)| *share)) {
                let valid: Vec<String> = valid.iter().map(|(call, _)| call.to_string()).collect();
                self.violations.push(Rule::ValidTogether.violated(valid.join(" beside ")));
            }
        }
    }

    fn check_end(&mut self, valid: &Call, Grant { call: enter, place, .. }: Grant) {
        let environment = self.environment;
        if let Some(deleted) = place.deleted.map(|revision| environment.committed_by(revision)) {
            let forced = self.may_be_forced(place, deleted);
            if valid.ended > if forced { self.deadline(enter, deleted) } else { deleted } {
                let details = format!("{place} had ended by {deleted:?}: {valid}");
                let rule = if forced { Rule::WaitEnds } else { Rule::Lasting };
                self.violations.push(rule.violated(details));
            }
        }
        let Response::Entered { places, .. } = &enter.response else { return };
        let mut places = places.iter().filter_map(|held| self.grants.get(held.key.as_str()));
        // The loss is noticed after the last moment of validity.
        let noticed = environment.wake_up_deadline(valid.ended);
        if valid.response == Response::Lost
            && !places.any(|grant| self.may_be_forced(grant.place, noticed))
            && !environment.is_disturbed(valid.ended.saturating_sub(ttl(enter)), noticed)
        {
            self.violations
                .push(Rule::NeverNone.violated(format!("lost without a cause: {valid}")));
        }
    }
}
