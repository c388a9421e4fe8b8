//! Work that is done once for each id, by whichever caller holds the lock of its name.
//!
//! ```text
//! wait for NAME -> read NAME.once/ID -> write "started" -> work -> write the result -> release
//!                      \-> it has succeeded, or has no attempt left ------------------^
//! ```
//!
//! `record.rs` has the format and the pure rules, `store.rs` the calls, and `turn.rs` the steps of a holder, which
//! `holdfast lock --once` shares. `docs/reference/once.md` is the contract with the other libraries.

pub(crate) mod record;
mod store;
pub(crate) mod turn;

use std::fmt::Display;
use std::ops::Deref;
use std::time::Duration;

use self::record::{DEFAULT_ATTEMPTS, LOCK_VALUE, Plan};
use self::turn::{Started, Turn};
use crate::client::Client;
use crate::error::Error;
use crate::held::{Grant, Held};

impl Client {
    /// Describes work that must succeed once for `id`, such as a date or the number of a migration. All ids of a
    /// `name` share the lock `name`, so they run one at a time.
    pub fn once(&self, name: impl Into<String>, id: impl Into<String>) -> Once {
        let (name, id) = (name.into(), id.into());
        let plan = Plan { name, id, attempts: DEFAULT_ATTEMPTS, retention: None };
        Once { client: self.clone(), plan, wait: None }
    }
}

/// Work that any number of callers may ask for. One does it, and the others wait as reserves.
///
/// A crash between the work and its record repeats the work. So pass [`Attempt::id`] to a system that can refuse a
/// duplicate, or allow only one attempt.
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
}

impl Once {
    /// How many attempts all callers together may make. The default is 3, and 1 means at most once.
    pub fn attempts(mut self, attempts: u32) -> Once {
        self.plan.attempts = attempts;
        self
    }

    /// How long to wait for the lock. The default is an hour and two TTLs for each attempt, and one more minute.
    pub fn wait(mut self, limit: Duration) -> Once {
        self.wait = Some(limit);
        self
    }

    /// Removes the record this long after the attempt, so that the id can run again. By default it stays.
    pub fn retention(mut self, retention: Duration) -> Once {
        self.plan.retention = Some(retention);
        self
    }

    /// Makes one attempt at `work`, unless the id has succeeded. The inner error is that of `work`, and the beginning
    /// of its text is in the record.
    ///
    /// A loss drops `work` where it waits. Its attempt then counts as crashed, as it does if `work` returns after a loss,
    /// after a panic, or if this future is dropped. Otherwise its result is recorded even if this future is dropped, and
    /// [`Client::close`] waits for that as for a guard.
    ///
    /// # Errors
    ///
    /// - Without any work: [`Error::Exhausted`], those of [`Request::acquire`](crate::Request::acquire), and
    ///   [`Error::Invalid`] for a record that cannot be read.
    /// - During the work: [`Error::Lost`].
    /// - After the work: [`Error::Unrecorded`].
    pub async fn run<T, E: Display>(
        self,
        work: impl AsyncFnOnce(Attempt) -> Result<T, E>,
    ) -> Result<Result<Done<T>, E>, Error> {
        self.plan.check()?;
        let ttl = self.client.session()?.setup.settings.ttl;
        let mut wait = self.wait.unwrap_or_else(|| self.plan.default_wait(None, ttl));
        let deadline = self.client.now().saturating_add(wait);
        let mut unused = Vec::new();
        loop {
            let request = self.client.lock(&self.plan.name).value(LOCK_VALUE);
            let held = request.wait(wait).acquire().await?;
            match turn::begin(&held, &self.plan, &unused).await? {
                Turn::Succeeded { attempt } => return Ok(Ok(Done { attempt, output: None })),
                Turn::Started(started) => return self.attempt(held, started, work).await,
                Turn::Lost => unused.push(held.token()),
            }
            wait = deadline.saturating_sub(self.client.now());
            if wait.is_zero() {
                return Err(turn::lost_after_wait());
            }
        }
    }

    async fn attempt<T, E: Display>(
        &self,
        held: Held,
        started: Started,
        work: impl AsyncFnOnce(Attempt) -> Result<T, E>,
    ) -> Result<Result<Done<T>, E>, Error> {
        let number = started.attempt();
        let attempt = Attempt { held: held.clone(), id: self.plan.id.clone(), number };
        // Work that returns after the end of its hold may have given up half way, so its result does not count.
        let result = held.clone().supervise(async { work(attempt).await }).await?;
        let failure = result.as_ref().err().map(E::to_string);
        started.finish(failure, Some(held)).await?;
        Ok(result.map(|output| Done { attempt: number, output: Some(output) }))
    }
}

/// What the work of [`Once::run`] receives. It has all methods of [`Grant`], and keeps the lock as a [`Held`] does.
#[derive(Debug, Clone)]
pub struct Attempt {
    held: Held,
    id: String,
    number: u32,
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
