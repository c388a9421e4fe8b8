//! When a call that waits for a lock must end, so that the response reaches the client in time.
//!
//! A client whose deadline passes reports DEADLINE_EXCEEDED by itself. A grant that is in flight
//! then would be a lock without a holder. So the wait ends one round trip before the deadline: the
//! member removes the waiter from the queue and answers DEADLINE_EXCEEDED itself.
//!
//! ```text
//! client  |--- request -->                             <-- answer ---| deadline
//! member                 |--------- may wait ---------|
//! ```
//!
//! This is only an estimate. A grant that still arrives too late is undone when the client cancels the call
//! ([`grant_tracker`](super::grant_tracker)).

use std::time::Duration;

use http::Extensions;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

use super::connection::Connection;
use crate::call_metrics;
use holdfast_base::mutant;

/// Allowance for processing on a busy member and its client. At most a quarter of the timeout.
const SLACK: Duration = Duration::from_millis(30);

/// When a call that arrives now must stop waiting; `None` for a caller without a deadline.
pub fn wait_until(metadata: &MetadataMap, extensions: &Extensions) -> Option<Instant> {
    let timeout = call_metrics::grpc_timeout(metadata.as_ref())?;
    let round_trip =
        Connection::from_extensions(extensions).round_trip.measured().unwrap_or_default();
    Instant::now().checked_add(timeout.saturating_sub(reserve(timeout, round_trip)))
}

/// The time reserved for a grant to reach a caller whose timeout is `timeout`. At most three
/// quarters of the timeout: a connection that was slow when it was opened may be fast now.
fn reserve(timeout: Duration, round_trip: Duration) -> Duration {
    if mutant::is("grant-at-the-deadline") {
        return Duration::ZERO;
    }
    (round_trip + round_trip / 4 + SLACK.min(timeout / 4)).min(timeout * 3 / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_has_the_time_to_arrive() {
        let ms = Duration::from_millis;
        assert_eq!(reserve(ms(1_000), ms(50)), Duration::from_micros(92_500));
        assert_eq!([1_000, 40].map(|timeout| reserve(ms(timeout), ms(0))), [SLACK, ms(10)]);
        assert_eq!(reserve(ms(100), ms(400)), ms(75));
    }
}
