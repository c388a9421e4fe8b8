//! Counts the requests of `/v1/locks` by their result.

use std::collections::BTreeMap;

use super::Verb;
use holdfast_base::metrics::{Counter, Kind, Page};

/// `ok`, each `error` of an answer, and `cancelled` for a caller that has hung up. All series exist from the start, so
/// that Prometheus sees the first failure as an increase.
const RESULTS: [&str; 15] = [
    "ok",
    "busy",
    "done",
    "exhausted",
    "unreadable",
    "bad_request",
    "unauthenticated",
    "denied",
    "lost",
    "overloaded",
    "unavailable",
    "no_space",
    "corrupt",
    "cluster_version",
    "cancelled",
];
const VERBS: [(Verb, &str); 4] = [
    (Verb::Acquire, "acquire"),
    (Verb::Renew, "renew"),
    (Verb::Release, "release"),
    (Verb::Cancel, "cancel"),
];

pub struct Meters {
    by_result: BTreeMap<&'static str, [Counter; VERBS.len()]>,
}

/// A request, which is counted when this is dropped.
pub struct Counted<'a> {
    meters: &'a Meters,
    verb: Verb,
    result: &'static str,
}

impl Meters {
    pub(super) fn new() -> Meters {
        Meters { by_result: RESULTS.map(|result| (result, Default::default())).into() }
    }

    pub(super) fn begin(&self, verb: Verb) -> Counted<'_> {
        Counted { meters: self, verb, result: "cancelled" }
    }

    pub(super) fn write(&self, page: &mut Page) {
        let help = "Requests to /v1/locks that have ended on this member.";
        let mut family = page.family("holdfast_http_lock_requests_total", Kind::COUNTER, help);
        for (verb, name) in VERBS {
            for (result, counters) in &self.by_result {
                family.sample(&[("result", result), ("verb", name)], counters[verb as usize].get());
            }
        }
    }
}

impl Counted<'_> {
    /// `result` must be one of [`RESULTS`].
    pub(super) fn end(mut self, result: &'static str) {
        self.result = result;
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.meters.by_result[self.result][self.verb as usize].increment();
    }
}
