//! The search for the session's next stream. Its attempts overlap, and the first that is ready wins.

use std::sync::Arc;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep_until};

use super::line::Line;
use super::{Core, Session};
use crate::error::Error;
use crate::machine::{Event, Need, Routing};
use crate::route::silent;

/// A further attempt waits while so many run. A holder behind a proxy has time for fewer.
const MAX_ATTEMPTS: usize = 16;

#[derive(Default)]
pub(super) struct Search {
    pub need: Option<Need>,
    /// Whether the running search, if any, serves an earlier need.
    pub is_outdated: bool,
    /// The index of the endpoint that has the next turn.
    pub turn: usize,
    /// The line that is being offered to the machine.
    pub found: Option<Box<Line>>,
}

impl Search {
    pub fn steer(&mut self, need: Option<Need>) {
        let mends = |need| matches!(need, Some(Need::Attach | Need::Replace));
        self.is_outdated |= need != self.need && !(mends(need) && mends(self.need));
        self.need = need;
    }

    /// The next in turn among the endpoints that are least often in `busy`.
    fn next_endpoint(&mut self, count: usize, busy: &[usize]) -> usize {
        let turns = (0..count).map(|step| (self.turn + step) % count);
        let chosen = turns.min_by_key(|turn| busy.iter().filter(|it| *it == turn).count());
        let chosen = chosen.expect("a session has an endpoint");
        self.turn = chosen + 1;
        chosen
    }
}

impl Session {
    /// Runs until a line is ready, or until it is dropped.
    pub(super) async fn search(self: &Arc<Self>) {
        self.pass_present_member();
        let mut attempts = FuturesUnordered::new();
        // The endpoints of the running attempts.
        let mut busy = Vec::new();
        let mut misses = 0;
        let mut next_at = Some(Instant::now());
        // The endpoint of the attempt whose head start ends then.
        let mut latest = None;
        loop {
            if next_at.take_if(|at| *at <= Instant::now()).is_some() {
                let mut core = self.core();
                self.note_late(&mut core, latest.take());
                let Some(need) = core.search.need else { return };
                let addresses = self.count_addresses();
                let has_tried_all = need == Need::Move && misses + busy.len() + 1 >= addresses;
                if !has_tried_all && busy.len() < MAX_ATTEMPTS {
                    let endpoint = match need {
                        Need::Login => core.machine.endpoint(),
                        _ => core.search.next_endpoint(self.urls().len(), &busy),
                    };
                    busy.push(endpoint);
                    attempts.push(self.prepare(endpoint, need).map(move |it| (endpoint, it)));
                    latest = Some(endpoint);
                    let head_start = core.machine.head_start(busy.len(), addresses);
                    next_at = (need != Need::Login).then(|| Instant::now() + head_start);
                }
            }
            let (endpoint, prepared) = tokio::select! {
                biased;
                Some(ended) = attempts.next() => ended,
                () = sleep_until(next_at.unwrap_or_else(Instant::now)), if next_at.is_some() => continue,
                else => return,
            };
            let mut core = self.core();
            match prepared {
                _ if core.search.is_outdated => return,
                Ok(line) => return self.offer(&mut core, line),
                Err(error) => self.step_routing(&mut core, Routing::Missed { endpoint, error }),
            }
            if core.search.is_outdated {
                return;
            }
            busy.remove(busy.iter().position(|it| *it == endpoint).expect("it was running"));
            misses += 1;
            latest = None;
            next_at = Some(Instant::now() + core.machine.pause_after(misses + 1));
        }
    }

    /// An earlier search that found nothing may have left the turn with the member that the session wants to leave.
    fn pass_present_member(&self) {
        let mut core = self.core();
        if matches!(core.search.need, Some(Need::Move | Need::Replace)) {
            core.search.turn = core.machine.endpoint() + 1;
        }
    }

    /// Also gives the machine the time, on which the next head start depends.
    fn note_late(&self, core: &mut Core, endpoint: Option<usize>) {
        let Some(endpoint) = endpoint else { return self.step(core, Event::Tick) };
        let error = Error::from_status(&silent());
        self.step_routing(core, Routing::Missed { endpoint, error });
    }

    fn offer(&self, core: &mut Core, line: Line) {
        let found = Routing::Found { endpoint: line.endpoint, only_keeps: line.only_keeps };
        core.search.turn = line.endpoint + 1;
        core.search.found = Some(Box::new(line));
        core.search.is_outdated = true;
        core.machine.set_cluster(self.route.home());
        self.step_routing(core, found);
        core.search.found = None;
    }
}
