//! Notices that clients have to wait, and finds the one that costs most.

use std::sync::atomic::Ordering::Relaxed;

use super::{Scheduler, lock};
use crate::types::text::printable;

const SECOND: u64 = 1_000_000_000;
/// A member is overloaded if work waits this long for a permit, again and again during [`PERIOD`].
const LONG_WAIT: u64 = SECOND / 20;
const PERIOD: u64 = 2 * SECOND;
const LOG_INTERVAL: u64 = 60 * SECOND;

/// The user that has cost most during the last period, and its connection that has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Consumer {
    /// Empty for callers without a login.
    pub user: String,
    pub client: String,
    /// Their parts of all that clients have cost.
    pub user_percent: u32,
    pub client_percent: u32,
}

#[derive(Default)]
pub(super) struct Detector {
    /// The overload is over at this time, unless there is another long wait.
    ends_at: u64,
    counted_at: u64,
    silent_until: u64,
    largest: Option<Consumer>,
}

impl Scheduler {
    /// `None` unless this member is overloaded.
    pub fn largest_consumer(&self) -> Option<Consumer> {
        let detector = lock(&self.overload);
        detector.largest.clone().filter(|_| self.now() < detector.ends_at)
    }

    /// A permit was granted that has waited `since` then.
    pub(super) fn note_wait(&self, since: u64) {
        let now = self.now();
        if now < since + LONG_WAIT {
            return;
        }
        let mut detector = lock(&self.overload);
        let continues = now < std::mem::replace(&mut detector.ends_at, now + PERIOD);
        if continues && now < detector.counted_at + PERIOD {
            return;
        }
        detector.counted_at = now;
        detector.largest = self.take_counts().filter(|_| continues);
        if let Some(largest) = detector.largest.as_ref().filter(|_| now >= detector.silent_until) {
            tracing::warn!(
                user = printable(&largest.user),
                user_percent = largest.user_percent,
                client = largest.client,
                client_percent = largest.client_percent,
                "this member is overloaded, and its largest consumer waits first; slow that client down, or give the member more CPU"
            );
            detector.silent_until = now + LOG_INTERVAL;
        }
    }

    fn take_counts(&self) -> Option<Consumer> {
        let users = lock(&self.users).all();
        let users = Vec::from_iter(users.into_iter().map(|it| (it.used.swap(0, Relaxed), it)));
        let total: u64 = users.iter().map(|(used, _)| used).sum();
        let (by_user, user) = users.into_iter().max_by_key(|(used, _)| *used)?;
        let flows = lock(&self.flows).all();
        let flows = flows.iter().map(|it| it.payers()).map(|it| (it[1].used.swap(0, Relaxed), it));
        let own = flows.filter(|(_, [its_user, _])| its_user.name == user.name);
        let (by_client, [_, connection]) = own.max_by_key(|(used, _)| *used)?;
        let percent = |used: u64| (used / (total / 100).max(1)).min(100) as u32;
        Some(Consumer {
            user: user.name.to_string(),
            client: connection.name.to_string(),
            user_percent: percent(by_user),
            client_percent: percent(by_client),
        })
    }
}
