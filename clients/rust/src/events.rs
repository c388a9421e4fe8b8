//! Passes events to the crate `log`, on a thread that nothing waits for. The target names the event.

use std::fmt::{self, Arguments};
use std::sync::Mutex;
use std::sync::mpsc::{self, SyncSender};
use std::time::Duration;

use bytes::Bytes;
use log::Level;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::error::{Cause, client_text};
use crate::flight::locked;
use crate::machine::{Status, Update};
use crate::pb::holdfast::session_response::{Blocking, Granted};
use crate::state::State;
use crate::work::Role;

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

    /// Reports an `update` that comes at `now`, before it is applied to `state`.
    pub fn update(&mut self, events: &Events, state: &State, update: &Update, now: Duration) {
        let shown = |granted| shown_hold(granted, &state.label);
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
            (Update::Blocking(blocking), _)
                if state.role == Role::Job && state.blocking.is_none() =>
            {
                let text = blocking_text(blocking, &state.label);
                let seconds = now.saturating_sub(state.granted_at).as_secs();
                let site = state.site.map(|site| format!(" at {site}")).unwrap_or_default();
                let text = format_args!("{text}; it was taken {seconds} s ago{site}");
                events.emit(Level::Warn, "blocking", text);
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

pub(crate) fn shown_names(names: &[Bytes]) -> String {
    Vec::from_iter(names.iter().map(|name| shown_name(name))).join(" and ")
}

/// What follows the name of a lock or an owner: ` (label "TEXT")`, or nothing.
pub(crate) fn shown_label(label: &str) -> String {
    if label.is_empty() { String::new() } else { format!(" (label {label:?})") }
}

/// Says which clients a hold with this `label` has kept waiting.
pub(crate) fn blocking_text(blocking: &Blocking, label: &str) -> String {
    let Blocking { name, waited_ms, waiting, gave_up, waiter, .. } = blocking;
    let (name, label, seconds) = (shown_name(name), shown_label(label), waited_ms / 1000);
    let example = waiter.as_ref().map(|it| format!(", such as {}", client_text(it)));
    format!(
        "lock {name}{label} has kept others waiting for {seconds} s; {waiting} still waiting and {gave_up} given up{}",
        example.unwrap_or_default()
    )
}

/// Costs nothing unless the event is logged.
fn shown_hold(granted: &Granted, label: &str) -> impl fmt::Display {
    fmt::from_fn(move |formatter| {
        granted.places.iter().try_for_each(|it| write!(formatter, "{} ", shown_name(&it.name)))?;
        write!(formatter, "with token {}{}", granted.token, shown_label(label))
    })
}
