//! Work that is done once for each id, by whichever caller holds the lock of its name.
//!
//! ```text
//! look for a success -> wait for NAME -> Begin -> work -> Finish, which releases unless a pause follows
//!    \-> it has succeeded                  \-> it has succeeded, or has no attempt left: release
//! ```
//!
//! A member keeps the record, and `store.rs` has the calls to it. `patience.rs`, `start.rs` and `turn.rs` have the steps,
//! which `holdfast lock --once` shares. `call.rs` puts them around a future, and `returned.rs` judges its output.
//! `docs/reference/once-specification.md` has the rules for all libraries.

mod call;
pub(crate) mod patience;
mod returned;
pub(crate) mod start;
mod store;
pub(crate) mod turn;

use std::fmt::Display;
use std::ops::Deref;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_common::once::{DEFAULT_ATTEMPTS, Plan};

use self::call::{Admission, Call};
use crate::client::Client;
use crate::error::Error;
use crate::flight::locked;
use crate::held::{Grant, Held};

impl Client {
    /// Describes work that must succeed once for `id`, such as a date or the number of an invoice. All ids of a
    /// `name` share the lock `name`, so they run one at a time.
    pub fn once(&self, name: impl Into<String>, id: impl Into<String>) -> Once {
        let (name, id) = (name.into(), id.into());
        let plan =
            Plan { name, id, attempts: Some(DEFAULT_ATTEMPTS), retention: None, retry_pause: None };
        Once { client: self.clone(), plan, wait: None, label: String::new() }
    }
}

/// Work that any number of callers may ask for. One does it, and the others wait as standbys.
///
/// A crash between the work and its record repeats the work. So pass [`Attempt::id`] to a system that can refuse a
/// duplicate, or allow only one attempt. Work that calls [`std::process::exit`] has crashed too, whatever its code. The
/// next attempt logs a warning about any crash.
///
/// ```no_run
/// # async fn report(day: &str) -> std::io::Result<()> { Ok(()) }
/// # async fn example(hf: holdfast_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// hf.once("billing/nightly", "2030-01-31")
///     .run(async |attempt| report(attempt.id()).await)
///     .await??;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
#[must_use = "this does nothing before `run`"]
pub struct Once {
    client: Client,
    plan: Plan,
    wait: Option<Duration>,
    label: String,
}

impl Once {
    /// How many attempts all callers together may make. The default is 3, and 1 means at most once.
    pub fn attempts(mut self, attempts: u32) -> Once {
        self.plan.attempts = Some(attempts);
        self
    }

    /// Lets every caller try, however many attempts have failed. The default wait is that of three attempts.
    pub fn unlimited_attempts(mut self) -> Once {
        self.plan.attempts = None;
        self
    }

    /// How long to wait for the lock, and after the work again for the record of its result. The default is an hour,
    /// two TTLs and the retry pause for each attempt, and one more minute.
    ///
    /// With this or a retry pause, the call outlasts a full store for its whole wait, and otherwise for a minute.
    pub fn wait(mut self, limit: Duration) -> Once {
        self.wait = Some(limit);
        self
    }

    /// Removes the record this long after the attempt, so that the id can run again. By default it stays.
    pub fn retention(mut self, retention: Duration) -> Once {
        self.plan.retention = Some(retention);
        self
    }

    /// As [`Request::label`](crate::Request::label), for the lock of each attempt.
    pub fn label(mut self, label: impl Into<String>) -> Once {
        self.label = label.into();
        self
    }

    /// Tries again after a failure: the call keeps the lock for `pause`, and then queues behind the other callers.
    /// Set this option last.
    pub fn retry_pause(mut self, pause: Duration) -> Retrying {
        self.plan.retry_pause = Some(pause);
        Retrying(self)
    }

    /// Makes one attempt at `work`, unless the id has succeeded. The inner error is that of `work`. The record has only
    /// its type, or the text of [`Attempt::set_detail`].
    ///
    /// A loss drops `work` where it waits. Its attempt then counts as crashed, as it does if `work` returns after a loss.
    /// It has failed if `work` panics, or if this future is dropped or a close stops `work`. A result
    /// is recorded even if this future is dropped, and [`Client::close`] waits for that as for a guard. A call that is
    /// dropped or closed before `work` begins uses no attempt.
    ///
    /// An [`ExitStatus`](std::process::ExitStatus) or [`Output`](std::process::Output) that `work` returns counts by its
    /// status, also in an `Option` or a `Vec`. The call cannot read one in another collection, or wait for a child, a
    /// task or a thread. So it refuses these types, as well as one that has only futures or lazy iterators.
    ///
    /// # Errors
    ///
    /// - Without any work: [`Error::Exhausted`], those of [`Request::acquire`](crate::Request::acquire), and
    ///   [`Error::Invalid`] for a record that cannot be read or a type that is refused.
    /// - During the work: [`Error::Lost`].
    /// - After the work: [`Error::Failed`], and [`Error::Unrecorded`] for a success. A failure that cannot be recorded
    ///   is returned as any other.
    pub async fn run<T, E: Display>(
        self,
        work: impl AsyncFnOnce(Attempt) -> Result<T, E>,
    ) -> Result<Result<Done<T>, E>, Error> {
        returned::check_type::<T>()?;
        let call = Call::new(self)?;
        match call.admit().await? {
            Admission::Skip { attempt } => Ok(Ok(Done { attempt, output: None })),
            Admission::Run(attempt, start) => {
                call.run(&attempt.clone(), start, async { work(attempt).await }).await
            }
        }
    }
}

/// A [`Once`] with a [retry pause](Once::retry_pause), whose work can therefore be called several times.
#[derive(Debug, Clone)]
#[must_use = "this does nothing before `run`"]
pub struct Retrying(Once);

impl Retrying {
    /// As [`Once::run`], but tries again after an error of `work`. When no further attempt can begin, it returns
    /// the latest such error.
    ///
    /// # Errors
    ///
    /// As [`Once::run`]. Of these, only [`Error::Failed`] is followed by another attempt.
    pub async fn run<T, E: Display>(
        self,
        mut work: impl AsyncFnMut(Attempt) -> Result<T, E>,
    ) -> Result<Result<Done<T>, E>, Error> {
        returned::check_type::<T>()?;
        let call = Call::new(self.0)?;
        let mut admission = call.admit().await?;
        loop {
            let (attempt, start) = match admission {
                Admission::Skip { attempt } => return Ok(Ok(Done { attempt, output: None })),
                Admission::Run(attempt, start) => (attempt, start),
            };
            let kept = attempt.clone();
            let running = call.run(&kept, start, async { work(attempt).await });
            let failure = match running.await {
                failure @ (Ok(Err(_)) | Err(Error::Failed(_))) => failure,
                end => return end,
            };
            if !call.pause(kept).await {
                return failure;
            }
            admission = match call.admit().await {
                Ok(admission) => admission,
                Err(Error::Closed) => return Err(Error::Closed),
                // Callers take the error of a wait to mean that no work has run.
                Err(_) => return failure,
            };
        }
    }
}

/// What the work of [`Once::run`] receives. It has all methods of [`Grant`], and keeps the lock as a [`Held`] does.
#[derive(Debug, Clone)]
pub struct Attempt {
    held: Held,
    id: String,
    number: u32,
    detail: Arc<Mutex<String>>,
}

impl Attempt {
    /// The id, which is the same in all attempts.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Counts from 1. An earlier attempt may have done any part of the work.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Sets the text that is recorded if this attempt fails, instead of the error's type. `holdfast runs` shows its
    /// first 256 bytes, and backups keep them.
    pub fn set_detail(&self, text: impl Into<String>) {
        *locked(&self.detail) = text.into();
    }

    /// The text for the record of a failure.
    fn detail_or(&self, usual: &str) -> String {
        let detail = locked(&self.detail);
        if detail.is_empty() { usual.to_owned() } else { detail.clone() }
    }

    /// A guard of the lock.
    pub fn held(&self) -> Held {
        self.held.clone()
    }
}

impl Deref for Attempt {
    type Target = Grant;

    fn deref(&self) -> &Grant {
        &self.held
    }
}

/// Work whose success is recorded.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Done<T> {
    /// The number of the attempt that has succeeded.
    pub attempt: u32,
    /// What the work has returned. `None` if another call has done it.
    pub output: Option<T>,
}

impl<T> Done<T> {
    /// Whether this call has done the work.
    pub fn ran(&self) -> bool {
        self.output.is_some()
    }
}
