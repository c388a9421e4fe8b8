//! Assertions on calls, and reports of measurements.

use std::fmt::Debug;
use std::time::Duration;

pub use holdfast_harness::wait::{AFTER_ELECTION, SOON, eventually, eventually_blocking, within};
pub use tonic::Code;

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
