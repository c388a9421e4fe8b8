//! Names the obstacle of a wait: in the [`Busy`] at its end, and in one warning if it lasts long.
//!
//! The session's stream does not say who holds a lock, so a task reads the queue shortly before the wait ends. The
//! caller never waits for that task, and without its answer the holder is unknown.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use log::Level;
use tokio::time::timeout;

use super::{Core, Session};
use crate::error::{Busy, holder_text};
use crate::events::shown_name;
use crate::flight::locked;
use crate::machine::Ticket;
use crate::pb::holdfast::{Lock, Place};
use crate::state::SharedState;
use crate::work::{Origin, Role};

const WARN_AFTER: Duration = Duration::from_secs(30);
/// The limit of a read, which begins this long before the end of a wait. A short wait reads after half of its time.
const READ_TIME: Duration = Duration::from_secs(2);
/// For this long, a read serves all waits for its name that began before it.
const READ_LIFETIME: Duration = Duration::from_secs(1);
/// A client begins at most this many reads in that time, which is enough for all names of one request.
const MAX_READS: usize = 16;

/// The requests that wait, with the times at which to look for their obstacles.
#[derive(Default)]
pub(super) struct Waits {
    entries: BTreeMap<Ticket, Wait>,
    due: BTreeSet<(Duration, Ticket, Purpose)>,
}

struct Wait {
    origin: Arc<Origin>,
    began: Duration,
    times: [Option<(Duration, Purpose)>; 2],
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Busy,
    Warning,
}

impl Waits {
    /// Follows a request that waits from `now` on, at most for `limit`.
    pub fn add(&mut self, ticket: Ticket, origin: Origin, now: Duration, limit: Option<Duration>) {
        // The answer to a try names the holder.
        if limit == Some(Duration::ZERO) {
            return;
        }
        let read_at = limit.and_then(|it| now.checked_add(it - READ_TIME.min(it / 2)));
        let warn_at = (origin.role == Role::Job).then(|| now + WARN_AFTER);
        let times = [read_at.zip(Some(Purpose::Busy)), warn_at.zip(Some(Purpose::Warning))];
        self.due.extend(times.into_iter().flatten().map(|(at, purpose)| (at, ticket, purpose)));
        self.entries.insert(ticket, Wait { origin: Arc::new(origin), began: now, times });
    }

    pub fn remove(&mut self, ticket: Ticket) {
        let Some(wait) = self.entries.remove(&ticket) else { return };
        for (at, purpose) in wait.times.into_iter().flatten() {
            self.due.remove(&(at, ticket, purpose));
        }
    }

    pub fn deadline(&self) -> Option<Duration> {
        self.due.first().map(|(at, ..)| *at)
    }

    fn pop_due(&mut self, now: Duration) -> Option<(Ticket, Purpose)> {
        self.deadline().filter(|at| *at <= now)?;
        self.due.pop_first().map(|(_, ticket, purpose)| (ticket, purpose))
    }
}

/// One search for the obstacle of a wait.
pub(super) struct Lookup {
    purpose: Purpose,
    origin: Arc<Origin>,
    began: Duration,
    names: Vec<Bytes>,
    /// That of the request's places, if the cluster has queued it.
    token: Option<i64>,
    state: SharedState,
}

impl Core {
    pub(super) fn due_lookups(&mut self, now: Duration) -> Vec<Lookup> {
        let mut lookups = Vec::new();
        while let Some((ticket, purpose)) = self.waits.pop_due(now) {
            if purpose == Purpose::Warning && Level::Warn > log::max_level() {
                continue;
            }
            let Some((names, token)) = self.machine.waiter(ticket) else { continue };
            let Wait { origin, began, .. } = &self.waits.entries[&ticket];
            let (origin, began, state) = (origin.clone(), *began, self.requests[&ticket].clone());
            lookups.push(Lookup { purpose, origin, began, names, token, state });
        }
        lookups
    }
}

impl Lookup {
    pub async fn run(self, session: Arc<Session>) {
        let obstacle = self.find_obstacle(&session).await;
        match self.purpose {
            Purpose::Busy => self.state.modify(|state| state.obstacle = obstacle.map(Box::new)),
            Purpose::Warning if self.is_over() => {}
            Purpose::Warning => {
                let text = self.warning(obstacle.as_ref());
                session.events.emit(Level::Warn, "waiting", format_args!("{text}"));
            }
        }
    }

    fn is_over(&self) -> bool {
        let state = self.state.borrow();
        state.outcome.is_some() || state.is_dropped
    }

    /// The first name that the request does not have. It is listed as a holder of its free names.
    async fn find_obstacle(&self, session: &Arc<Session>) -> Option<Busy> {
        let own = self.token?;
        for name in &self.names {
            let queue = session.shared_read(name, self.began)?.await?;
            let is_free = queue.holder_tokens.contains(&own);
            if let Some(holder) = queue.holder.clone().filter(|_| !is_free) {
                let position = queue.length - 1;
                return Some(Busy { name: name.clone(), holder: Some(holder), position });
            }
        }
        None
    }

    fn warning(&self, obstacle: Option<&Busy>) -> String {
        let wanted = list(obstacle.map_or(&self.names[..], |it| std::slice::from_ref(&it.name)));
        let holder = holder_text(obstacle.and_then(|it| it.holder.as_ref()));
        let Origin { site, enclosing, .. } = &*self.origin;
        let own = match &enclosing.names[..] {
            [] => String::new(),
            names => format!("; this caller holds {}", list(names)),
        };
        let seconds = WARN_AFTER.as_secs();
        format!(
            "still waiting for lock {wanted} after {seconds} s; {holder}{own}; it asked at {site}"
        )
    }
}

fn list(names: &[Bytes]) -> String {
    Vec::from_iter(names.iter().map(|name| shown_name(name))).join(" and ")
}

/// The reads of the last [`READ_LIFETIME`], oldest first.
#[derive(Default)]
pub(super) struct Reads(VecDeque<Read>);

struct Read {
    name: Bytes,
    began: Duration,
    answer: Answer,
}

type Answer = Shared<BoxFuture<'static, Option<Arc<Queue>>>>;

/// What a wait needs of a queue.
struct Queue {
    holder: Option<Place>,
    holder_tokens: BTreeSet<i64>,
    length: i64,
}

impl From<Lock> for Queue {
    fn from(lock: Lock) -> Queue {
        Queue {
            holder_tokens: lock.holders.iter().map(|place| place.token).collect(),
            length: lock.holding.max(1) + lock.waiting,
            holder: lock.holders.into_iter().next(),
        }
    }
}

impl Session {
    /// A read of the queue `name` that begins after `since`. `None` if the client has made too many.
    fn shared_read(self: &Arc<Self>, name: &Bytes, since: Duration) -> Option<Answer> {
        let now = (self.setup.clock)();
        let Reads(reads) = &mut *locked(&self.reads);
        reads.retain(|read| now < read.began + READ_LIFETIME);
        if let Some(read) = reads.iter().rfind(|it| it.name == *name && it.began > since) {
            return Some(read.answer.clone());
        }
        if reads.len() == MAX_READS {
            return None;
        }
        // The session keeps the answer, so that must not keep the session.
        let (session, own_name) = (self.clone(), name.clone());
        let read = tokio::spawn(async move {
            let lock = timeout(READ_TIME, session.queue(own_name)).await;
            Some(Arc::new(lock.ok()?.ok()?.into()))
        });
        let answer = read.map(|read| read.ok().flatten()).boxed().shared();
        reads.push_back(Read { name: name.clone(), began: now, answer: answer.clone() });
        Some(answer)
    }
}
