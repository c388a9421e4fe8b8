//! Waiting with a deadline, and reading errors.
//!
//! A test awaits the event itself. Where there is none to await, [`eventually`] polls.
//! Either way a deadline turns a hang into a failure that says what was waited for.

use std::fmt::Debug;
use std::time::{Duration, Instant};

pub use tonic::Code;

/// The timeout for anything that should happen at once, allowing for a busy machine.
pub const SOON: Duration = Duration::from_secs(10);

/// The timeout for anything that needs an election first.
pub const AFTER_ELECTION: Duration = Duration::from_secs(20);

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
        Err(_) => panic!("timed out after {limit:?}: {what}"),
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
        assert!(Instant::now() < deadline, "timed out after {limit:?}: {what}");
        std::thread::sleep(POLL);
    }
}

/// Asserts that `future` stays pending for `time`.
///
/// # Panics
///
/// If it completes.
pub async fn assert_pending<F: Future>(time: Duration, what: &str, future: F)
where
    F::Output: Debug,
{
    if let Ok(output) = tokio::time::timeout(time, future).await {
        panic!("expected nothing, {what}: {output:?}");
    }
}

/// The gRPC code and message of a failed call.
///
/// # Panics
///
/// If the call succeeded, or failed without a status.
pub fn status_of<T: Debug>(result: Result<T, etcd_client::Error>) -> (Code, String) {
    match result {
        Err(etcd_client::Error::GRpcStatus(status)) => (status.code(), status.message().to_owned()),
        Err(other) => panic!("expected a gRPC status, got {other:?}"),
        Ok(answer) => panic!("expected a failure, got {answer:?}"),
    }
}

/// Asserts that a call failed with exactly this code and text.
#[track_caller]
pub fn refused<T: Debug>(result: Result<T, etcd_client::Error>, code: Code, message: &str) {
    assert_eq!(status_of(result), (code, message.to_owned()));
}

/// The smallest, middle and largest of some durations, as text.
///
/// # Panics
///
/// If there are none.
pub fn min_median_max(times: &[Duration]) -> String {
    let mut times = times.to_vec();
    times.sort_unstable();
    let middle = times[times.len() / 2];
    format!(
        "min {:.0} ms, median {:.0} ms, max {:.0} ms, of {}",
        times[0].as_secs_f64() * 1e3,
        middle.as_secs_f64() * 1e3,
        times[times.len() - 1].as_secs_f64() * 1e3,
        times.len()
    )
}

/// Prints to standard error even when the test passes: measurements, seeds.
pub fn report(text: &str) {
    use std::io::Write;
    // The test harness would capture the print macros. A failure to print must not fail the test.
    let _ = writeln!(std::io::stderr().lock(), "    {text}");
}
