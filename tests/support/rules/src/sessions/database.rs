//! A database that is fenced as `docs/guide/fencing.md` describes, and the check of its answers.
//!
//! 1. A write is refused only after that of a client which was granted when the writer's place had ended.
//! 2. A write is refused after that of a conflicting successor. In the row of a lock, two places conflict if one is
//!    exclusive; in the row of a slot, all do.

use std::collections::HashMap;

use super::Checker;
use crate::{Held, Request, Response, Rule, Share, queue_of};

/// The fence of each lock, and of each of its slots.
#[derive(Debug, Default)]
pub struct Database {
    fences: HashMap<(String, Option<u32>), i64>,
}

impl Database {
    /// Writes as the holder of `held`, to the row of its slot or of its lock. Returns what is to be recorded.
    pub fn store(&mut self, held: &Held, token: i64, by_slot: bool) -> (Request, Response) {
        let name = queue_of(&held.key).expect("a queue key").to_owned();
        let slot = by_slot.then_some(held.slot);
        let fence = self.fences.entry((name, slot)).or_default();
        let accepted = *fence <= token;
        if accepted {
            *fence = (*fence).max(if by_slot { token } else { held.floor });
        }
        (Request::Store { key: held.key.clone(), slot }, Response::Stored { accepted })
    }
}

/// The greatest values among the accepted writes to a row.
#[derive(Default)]
struct Row {
    token: i64,
    exclusive_token: i64,
    granted_at: i64,
}

impl Checker<'_> {
    pub(super) fn check_database(&mut self) {
        let mut rows: HashMap<(Option<&str>, Option<u32>), Row> = HashMap::new();
        for call in self.history.calls {
            let (Request::Store { key, slot }, Response::Stored { accepted }) =
                (&call.request, &call.response)
            else {
                continue;
            };
            // A grant that is ahead of the witness may have raised any fence from here on.
            let Some(grant) = self.grants.get(key.as_str()) else { return };
            let (place, row) = (grant.place, rows.entry((queue_of(key), *slot)).or_default());
            if !accepted {
                self.summary.stores_refused += 1;
                if place.deleted.is_none_or(|deleted| row.granted_at < deleted) {
                    let details = format!("{place} was refused without a successor: {call}");
                    self.violations.push(Rule::Database.violated(details));
                }
                continue;
            }
            self.summary.stores_accepted += 1;
            let excludes_all = slot.is_some() || place.share_at(i64::MAX) == Share::EXCLUSIVE;
            let successor = if excludes_all { row.token } else { row.exclusive_token };
            if successor > place.created {
                let details = format!("{place} was accepted after token {successor}: {call}");
                self.violations.push(Rule::Database.violated(details));
            }
            row.token = row.token.max(place.created);
            row.granted_at = row.granted_at.max(grant.revision);
            if place.share_at(grant.revision) == Share::EXCLUSIVE {
                row.exclusive_token = row.exclusive_token.max(place.created);
            }
        }
    }
}
