//! Names the obstacle of a wait: in the [`Busy`] at its end, and in one warning if it lasts long.
//!
//! The client sends Explain shortly before it needs the holder, and a short wait asks in its Enter. The caller never waits
//! for the answer, and without one the holder is unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use log::Level;

use super::{Core, Session};
use crate::error::{Busy, holder_text};
use crate::events::{shown_label, shown_names};
use crate::machine::{Event, Ticket, Wish};
use crate::work::{Origin, Role};

const WARN_AFTER: Duration = Duration::from_secs(30);
/// Explain is sent this long before its answer is needed.
const EXPLAIN_TIME: Duration = Duration::from_millis(500);
/// A shorter wait asks for its obstacle in its Enter.
const MIN_EXPLAINED_WAIT: Duration = Duration::from_secs(1);

/// The requests that wait, with the times of their next steps.
#[derive(Default)]
pub(super) struct Waits {
    entries: BTreeMap<Ticket, Wait>,
    due: BTreeSet<(Duration, Ticket, Step)>,
}

struct Wait {
    origin: Origin,
    /// The step for its end, and the one for its warning.
    times: [Option<(Duration, Step)>; 2],
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    ExplainEnd,
    ExplainWarning,
    Warn,
}

impl Waits {
    /// Follows a request that waits from `now` on. Sets `wish.explain` if its wait is too short for an Explain.
    pub fn add(&mut self, ticket: Ticket, origin: Origin, now: Duration, wish: &mut Wish) {
        // The answer to a try names the holder.
        if wish.wait == Some(Duration::ZERO) {
            return;
        }
        let is_short = wish.wait.is_some_and(|limit| limit < MIN_EXPLAINED_WAIT);
        wish.explain |= is_short;
        let end = wish.wait.filter(|_| !is_short).and_then(|it| now.checked_add(it - EXPLAIN_TIME));
        let warning = (origin.role == Role::Job).then(|| now + WARN_AFTER - EXPLAIN_TIME);
        let times = [end.zip(Some(Step::ExplainEnd)), warning.zip(Some(Step::ExplainWarning))];
        self.due.extend(times.into_iter().flatten().map(|(at, step)| (at, ticket, step)));
        self.entries.insert(ticket, Wait { origin, times });
    }

    pub fn remove(&mut self, ticket: Ticket) {
        let Some(wait) = self.entries.remove(&ticket) else { return };
        for (at, step) in wait.times.into_iter().flatten() {
            self.due.remove(&(at, ticket, step));
        }
    }

    pub fn deadline(&self) -> Option<Duration> {
        self.due.first().map(|(at, ..)| *at)
    }

    fn pop_due(&mut self, now: Duration) -> Option<(Ticket, Step)> {
        self.deadline().filter(|at| *at <= now)?;
        self.due.pop_first().map(|(_, ticket, step)| (ticket, step))
    }

    fn warn_at(&mut self, ticket: Ticket, at: Duration) {
        let wait = self.entries.get_mut(&ticket).expect("only a wait has steps");
        wait.times[1] = Some((at, Step::Warn));
        self.due.insert((at, ticket, Step::Warn));
    }
}

impl Session {
    /// Takes the steps that are due at `now`.
    pub(super) fn advance_waits(&self, core: &mut Core, now: Duration) {
        while let Some((ticket, step)) = core.waits.pop_due(now) {
            match step {
                Step::ExplainEnd => self.step(core, Event::Explain(ticket)),
                Step::ExplainWarning if Level::Warn > log::max_level() => {}
                Step::ExplainWarning => {
                    core.waits.warn_at(ticket, now + EXPLAIN_TIME);
                    self.step(core, Event::Explain(ticket));
                }
                Step::Warn => {
                    let Some(names) = core.machine.waiting_names(ticket) else { continue };
                    let (origin, state) =
                        (&core.waits.entries[&ticket].origin, core.requests[&ticket].borrow());
                    let text = warning(&names, &state.label, state.obstacle.as_deref(), origin);
                    self.events.emit(Level::Warn, "waiting", format_args!("{text}"));
                }
            }
        }
    }
}

fn warning(names: &[Bytes], label: &str, obstacle: Option<&Busy>, origin: &Origin) -> String {
    let wanted = shown_names(obstacle.map_or(names, |it| std::slice::from_ref(&it.name)));
    let holder = holder_text(obstacle.and_then(|it| it.holder.as_ref()));
    let own = match &origin.enclosing.names[..] {
        [] => String::new(),
        names => format!("; this caller holds {}", shown_names(names)),
    };
    let (label, seconds, site) = (shown_label(label), WARN_AFTER.as_secs(), origin.site);
    format!(
        "still waiting for lock {wanted}{label} after {seconds} s; {holder}{own}; it asked at {site}"
    )
}
