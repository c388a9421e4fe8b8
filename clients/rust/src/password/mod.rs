//! Decides which passwords a login sends, and when, while their file changes.
//!
//! The file and the cluster never change at the same moment. If the file is first, the last password that worked stays
//! in use. If the cluster is first, its refusal counts as an outage for a while.

mod file;

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

pub use self::file::Password;
use crate::flight::locked;

/// A login waits for a read until this long after its beginning, and then uses the last content.
const READ_WAIT: Duration = Duration::from_millis(500);
/// A read that takes this long is reported. A busy machine alone does not cause that.
const READ_HANGS_AFTER: Duration = Duration::from_secs(5);
/// Each refusal costs a member a run of bcrypt, so the pause between tries of one password doubles between these.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(30);

pub(crate) struct Passwords {
    pub given: Password,
    state: Mutex<State>,
    read_ended: Notify,
}

#[derive(Default)]
struct State {
    /// The last line that the file had, and whether the cluster has refused it.
    newest: String,
    is_refused: bool,
    /// The line of the last successful login, or else the first one.
    working: String,
    has_worked: bool,
    /// Since when the cluster refuses both, and how.
    lockout: Option<(Instant, Status)>,
    backoff: Backoff,
    reading_since: Option<Instant>,
    read_error: Option<io::Error>,
}

#[derive(Default)]
struct Backoff {
    pause: Duration,
    until: Option<Instant>,
}

impl Backoff {
    fn is_over(&self) -> bool {
        self.until.is_none_or(|until| Instant::now() >= until)
    }

    /// Returns whether a try may begin now, and then starts the next pause.
    fn take_turn(&mut self) -> bool {
        if !self.is_over() {
            return false;
        }
        self.pause = (self.pause * 2).clamp(FIRST_PAUSE, MAX_PAUSE);
        let spread = u32::from(RandomState::new().hash_one(0) as u8);
        self.until = Some(Instant::now() + self.pause - self.pause * spread / 512);
        true
    }
}

impl Passwords {
    pub fn new(given: Password) -> Arc<Passwords> {
        let state =
            State { newest: given.text.clone(), working: given.text.clone(), ..State::default() };
        Arc::new(Passwords { given, state: Mutex::new(state), read_ended: Notify::new() })
    }

    pub fn can_change(&self) -> bool {
        self.given.path.is_some()
    }

    /// Reads the file again. A file system that hangs occupies one thread, which no runtime waits for at its end.
    #[allow(clippy::disallowed_methods, reason = "a simulation has no password file")]
    pub async fn refresh(self: &Arc<Self>) {
        let Some(path) = self.given.path.clone() else { return };
        let ended = self.read_ended.notified();
        let (is_running, since) = {
            let mut state = locked(&self.state);
            (state.reading_since.is_some(), *state.reading_since.get_or_insert_with(Instant::now))
        };
        if !is_running {
            let own = self.clone();
            let thread = std::thread::Builder::new().name("holdfast-password".to_owned());
            if let Err(error) = thread.spawn(move || own.note_read(file::read(&path))) {
                self.note_read(Err(error));
            }
        }
        // `trouble` reports a read that hangs.
        _ = timeout_at(since + READ_WAIT, ended).await;
    }

    fn note_read(&self, read: io::Result<String>) {
        let mut state = locked(&self.state);
        if let Ok(line) = &read
            && *line != state.newest
        {
            state.newest = line.clone();
            state.is_refused = false;
            state.backoff = Backoff::default();
        }
        state.read_error = read.err();
        state.reading_since = None;
        self.read_ended.notify_waiters();
    }

    /// The lines that a client without a token tries in turn, or the last refusal if it is too early for another.
    pub fn for_login(&self) -> Result<Vec<String>, Status> {
        let mut state = locked(&self.state);
        if let Some((_, refusal)) = state.lockout.clone()
            && state.is_refused
            && !state.backoff.take_turn()
        {
            return Err(refusal);
        }
        let mut lines = vec![state.newest.clone(), state.working.clone()];
        lines.dedup();
        Ok(lines)
    }

    pub fn is_switch_due(&self) -> bool {
        let state = locked(&self.state);
        state.newest != state.working && state.backoff.is_over()
    }

    /// The new line that a client with a token tries now, if any.
    pub fn for_switch(&self) -> Option<String> {
        let mut state = locked(&self.state);
        let is_due = state.newest != state.working && state.backoff.take_turn();
        is_due.then(|| state.newest.clone())
    }

    /// The passwords that a line may mean. Spaces at its end are usually a slip, but a password can have them.
    pub fn forms<'a>(&self, line: &'a str) -> Vec<&'a str> {
        let trimmed = line.trim_end_matches([' ', '\t']);
        let has_two = self.given.is_from_file && trimmed != line && !trimmed.is_empty();
        if has_two { vec![line, trimmed] } else { vec![line] }
    }

    /// Returns whether the password has changed with this login.
    pub fn note_accepted(&self, line: &str) -> bool {
        let mut state = locked(&self.state);
        let has_changed = state.working != line;
        state.working = line.to_owned();
        state.has_worked = true;
        state.lockout = None;
        if state.newest == line {
            state.is_refused = false;
        }
        has_changed
    }

    pub fn note_refused(&self, line: &str) {
        let mut state = locked(&self.state);
        if state.newest == line {
            state.is_refused = true;
        }
    }

    /// The cluster refuses all lines. Returns the error for callers, which passes for the time of `patience`.
    pub fn note_lockout(&self, refusal: Status, patience: Duration) -> Status {
        let mut state = locked(&self.state);
        if !self.can_change() || !state.has_worked {
            return refusal;
        }
        if state.lockout.is_none() {
            state.backoff = Backoff::default();
        }
        let (since, _) = state.lockout.get_or_insert_with(|| (Instant::now(), refusal.clone()));
        if since.elapsed() < patience { passing_refusal() } else { refusal }
    }

    /// Why the client does not use what is in the file.
    pub fn trouble(&self) -> Option<String> {
        let path = self.given.path.as_ref()?;
        let state = locked(&self.state);
        let cause = if state.reading_since.is_some_and(|at| at.elapsed() > READ_HANGS_AFTER) {
            "reading it hangs; check its file system".to_owned()
        } else if let Some(error) = &state.read_error {
            error.to_string()
        } else if state.is_refused {
            "the cluster refuses its password; correct it, or run `holdfast user passwd`".to_owned()
        } else {
            return None;
        };
        Some(format!("the client keeps its last password, and tries {path:?} again: {cause}"))
    }
}

pub(crate) fn passing_refusal() -> Status {
    Status::unavailable("the password is refused; put the new one into the password file")
}
