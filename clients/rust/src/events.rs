//! Passes events to the crate `log`, on a thread that nothing waits for. The target names the event.

use std::fmt::{self, Arguments};
use std::sync::Mutex;
use std::sync::mpsc::{self, SyncSender};
use std::time::Duration;

use log::Level;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::error::Cause;
use crate::flight::locked;
use crate::machine::{Status, Update};
use crate::pb::holdfast::session_response::Granted;
use crate::state::State;

/// While the logger is blocked, further events are dropped.
const MAX_UNLOGGED: usize = 16_384;
/// Longer names are cut, because their text is made in the step that announces a loss.
const MAX_SHOWN_BYTES: usize = 256;
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

type Entry = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(crate) struct Events(Mutex<Option<SyncSender<Entry>>>);

impl Events {
    #[allow(clippy::disallowed_methods, reason = "no result depends on this thread")]
    pub fn emit(&self, level: Level, event: &'static str, text: Arguments<'_>) {
        if level > log::max_level() {
            return;
        }
        let (mut sender, text) = (locked(&self.0), text.to_string());
        if sender.is_none() {
            let (entries, unlogged) = mpsc::sync_channel::<Entry>(MAX_UNLOGGED);
            let thread = std::thread::Builder::new().name("holdfast-log".to_owned());
            *sender =
                thread.spawn(|| unlogged.into_iter().for_each(|log| log())).ok().map(|_| entries);
        }
        let log = move || log::log!(target: &format!("holdfast_client::{event}"), level, "{text}");
        // Only the logger could report a failure.
        _ = sender.as_ref().map(|sender| sender.try_send(Box::new(log)));
    }

    /// As [`Events::flush`], without blocking the thread.
    pub async fn flushed(&self) {
        let (logged, done) = oneshot::channel::<()>();
        _ = locked(&self.0).as_ref().map(move |it| it.try_send(Box::new(|| drop(logged))).is_ok());
        _ = timeout(FLUSH_TIMEOUT, done).await;
    }

    /// Gives the logger a moment before the process ends.
    pub fn flush(&self) {
        let (logged, done) = mpsc::channel::<()>();
        _ = locked(&self.0).as_ref().map(move |it| it.try_send(Box::new(|| drop(logged))).is_ok());
        _ = done.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Derives the events of a session from its steps.
#[derive(Default)]
pub(crate) struct Reporter {
    /// The greatest token so far, and that of the earlier sessions.
    highest: i64,
    highest_before: i64,
}

impl Reporter {
    pub fn status(&mut self, events: &Events, before: &Status, now: &Status) {
        if now.lease.is_none() {
            self.highest_before = self.highest;
        }
        if let Some(at) = now.endpoint.as_ref().filter(|_| before.endpoint != now.endpoint) {
            events.emit(Level::Info, "connected", format_args!("the session is attached at {at}"));
        }
        for (at, failure) in now.failures.iter().filter(|it| !before.failures.contains_key(it.0)) {
            events.emit(Level::Warn, "disconnected", format_args!("no session: {at}: {failure}"));
        }
    }

    pub fn update(&mut self, events: &Events, state: &State, update: &Update) {
        match (update, &state.outcome) {
            (Update::Granted { granted, .. }, _) => {
                let (before, token) = (self.highest_before, granted.token);
                if token <= before {
                    let cure =
                        "reset the fences outside Holdfast, which would refuse the new holders";
                    let text =
                        format_args!("tokens have gone back from {before} to {token}: {cure}");
                    events.emit(Level::Error, "tokens_went_back", text);
                    *self = Reporter::default();
                }
                self.highest = self.highest.max(token);
                events.emit(Level::Debug, "granted", format_args!("granted {}", shown(granted)));
            }
            (Update::Lost(loss), Some(Ok((_, granted))))
                if !matches!(loss.cause, Cause::Released | Cause::Closed) =>
            {
                events.emit(
                    Level::Error,
                    "lost",
                    format_args!("lost {}: {:?}", shown(granted), loss.reason),
                );
            }
            (Update::Left(_), Some(Ok((_, granted)))) => {
                events.emit(Level::Debug, "released", format_args!("released {}", shown(granted)));
            }
            _ => {}
        }
    }
}

pub(crate) fn shown_name(name: &[u8]) -> String {
    let shown = name.get(..MAX_SHOWN_BYTES).unwrap_or(name);
    let rest = if shown.len() < name.len() { "..." } else { "" };
    format!("{:?}{rest}", String::from_utf8_lossy(shown))
}

/// Costs nothing unless the event is logged.
fn shown(granted: &Granted) -> impl fmt::Display {
    fmt::from_fn(|formatter| {
        granted.places.iter().try_for_each(|it| write!(formatter, "{} ", shown_name(&it.name)))?;
        write!(formatter, "with token {}", granted.token)
    })
}
