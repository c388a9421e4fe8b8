//! Notices that clients have to wait, and finds the one that costs most.

use std::sync::Arc;

use super::Scheduler;
use super::units::{Moment, Nanos};
use holdfast_base::sync::locked;
use holdfast_base::types::text::printable;

/// A member is overloaded if work waits this long for a permit, again and again during [`PERIOD`]. It is several times as
/// long as a full turn or a full log takes.
const LONG_WAIT: Nanos = Nanos::from_millis(50);
/// A single burst is over sooner, and the report still shows what is happening now.
const PERIOD: Nanos = Nanos::from_secs(2);
/// A lasting overload must not flood the log.
const LOG_INTERVAL: Nanos = Nanos::from_secs(60);

/// The payer that has cost most during the last period, and its connection that has.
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
    ends_at: Moment,
    counted_at: Moment,
    silent_until: Moment,
    largest: Option<Consumer>,
}

impl Scheduler {
    /// `None` unless this member is overloaded.
    pub fn largest_consumer(&self) -> Option<Consumer> {
        let detector = locked(&self.overload);
        detector.largest.clone().filter(|_| self.now() < detector.ends_at)
    }

    /// A permit was granted that has waited `since` then.
    pub(super) fn note_wait(&self, since: Moment) {
        let now = self.now();
        if now < since + LONG_WAIT {
            return;
        }
        let mut detector = locked(&self.overload);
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

    /// Finds the largest consumer, and resets the usage of all classes.
    fn take_counts(&self) -> Option<Consumer> {
        let payers = locked(&self.payers).all();
        let payers = Vec::from_iter(payers.into_iter().map(|it| (it.usage.take(), it)));
        let total = payers.iter().fold(Nanos::ZERO, |sum, (usage, _)| sum + *usage);
        let (payer_usage, largest) = payers.into_iter().max_by_key(|(usage, _)| *usage)?;
        let flows = locked(&self.flows).all();
        let own = flows.iter().filter_map(|flow| {
            let billing = locked(&flow.billing).clone();
            let usage = billing.path.flow.usage.take();
            Arc::ptr_eq(&billing.path.payer, &largest).then_some((usage, flow, billing.payer))
        });
        let (flow_usage, flow, payer) = own.max_by_key(|(usage, ..)| *usage)?;
        let percent = |usage: Nanos| (usage.0 / (total.0 / 100).max(1)).min(100) as u32;
        Some(Consumer {
            user: payer.to_string(),
            client: flow.address.to_string(),
            user_percent: percent(payer_usage),
            client_percent: percent(flow_usage),
        })
    }
}
