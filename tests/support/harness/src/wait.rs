//! Waiting with a deadline.
//!
//! A test awaits the event itself. Where there is none to await, [`eventually`] polls.
//! Either way a deadline turns a hang into a failure that says what was waited for.

use std::time::{Duration, Instant};

use crate::Patience;

/// The timeout for anything that should happen at once, allowing for a busy machine.
pub const SOON: Duration = Duration::from_secs(10);

/// The timeout for anything that needs an election first.
pub const AFTER_ELECTION: Duration = Duration::from_secs(20);

/// Begins the message of each panic here.
pub const TIMED_OUT: &str = "timed out after";

/// The polling interval of [`eventually`].
const POLL: Duration = Duration::from_millis(20);

/// The outcome of `future`, which must come within `limit`.
///
/// # Panics
///
/// If it does not come in time; `what` says what was waited for.
pub async fn within<F: Future>(limit: Duration, what: &str, future: F) -> F::Output {
    match tokio::time::timeout(limit, future).await {
        Ok(output) => output,
        Err(_) => panic!("{TIMED_OUT} {limit:?}: {what}"),
    }
}

/// The first `Some` that `attempt` returns, polling until `limit` has passed.
///
/// An attempt may itself take time; one that hangs is cut off at the limit.
///
/// # Panics
///
/// If there is none in time; `what` says what was waited for.
pub async fn eventually<T, F>(limit: Duration, what: &str, mut attempt: impl FnMut() -> F) -> T
where
    F: Future<Output = Option<T>>,
{
    within(limit, what, async {
        loop {
            if let Some(value) = attempt().await {
                return value;
            }
            tokio::time::sleep(POLL).await;
        }
    })
    .await
}

/// As [`eventually`], but the time does not count while one of these members makes progress: see [`Patience`].
pub async fn patiently<T, F>(
    pids: &[u32],
    limit: Duration,
    what: &str,
    mut attempt: impl FnMut() -> F,
) -> T
where
    F: Future<Output = Option<T>>,
{
    let mut patience = Patience::new(limit);
    let impatience = async {
        while patience.lasts(pids.iter().copied()) {
            tokio::time::sleep(POLL).await;
        }
    };
    let attempts = async {
        loop {
            if let Some(value) = attempt().await {
                return value;
            }
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::select! {
        value = attempts => value,
        () = impatience => panic!("{TIMED_OUT} {limit:?} without progress: {what}"),
    }
}

/// As [`eventually`], for a test that is not asynchronous.
pub fn eventually_blocking<T>(
    limit: Duration,
    what: &str,
    mut attempt: impl FnMut() -> Option<T>,
) -> T {
    let deadline = Instant::now() + limit;
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(Instant::now() < deadline, "{TIMED_OUT} {limit:?}: {what}");
        std::thread::sleep(POLL);
    }
}
