//! Holds a place in the queue of a lock or an election while a command runs.
//!
//! [`hold`] is for locks of Holdfast: one stream serves as session, lock and notification. [`lease`] is for
//! elections, and for locks of a plain etcd: it uses a lease, a waiting call, and a watch on the key. Both
//! report through [`HoldState`]. Its times start at the *sending* of the last confirmed renewal, measured with
//! this machine's monotonic clock. So a confirmed hold ends before the lease does, whatever happens to the
//! members or the network.

pub mod cluster;
pub mod endpoints;
mod hold;
mod lease;
pub mod login;
pub mod tls;

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Status;

use crate::pb::holdfastpb::Place;
use crate::tls::TlsError;
use crate::types::text::escaped;
pub use crate::types::text::printable;

use endpoints::Endpoints;

/// The time limit for the release at the end. After that the lease expires by itself.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The requested lock or election, from the command line.
#[derive(Debug, Clone)]
pub struct PlaceRequest {
    pub name: String,
    /// The value that the leader proclaims. `None` for a lock.
    pub value: Option<String>,
    pub ttl_seconds: i64,
    /// The name of this client, shown to others.
    pub owner: String,
    /// `None`: wait without a limit. Zero: do not wait.
    pub wait: Option<Duration>,
    /// How long all endpoints may be unreachable before the call fails.
    pub time_limit: Duration,
}

impl PlaceRequest {
    fn ttl(&self) -> Duration {
        seconds(self.ttl_seconds)
    }

    fn outage_timer(&self) -> OutageTimer {
        OutageTimer::new(self.wait.map_or(self.time_limit, |wait| wait.min(self.time_limit)))
    }
}

/// Whether this process still holds its place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HoldState {
    /// Granted, but the remaining time is not known yet.
    Unconfirmed,
    /// Held at least until `since + ttl`.
    Held { since: Instant, ttl: Duration },
    /// Lost for this reason. This state is final.
    Lost(String),
}

/// Why a place was not taken or was lost.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    #[error("endpoint {0}: write http:// or https://")]
    Scheme(String),
    #[error("endpoint {url}: {reason}")]
    Endpoint { url: String, reason: String },
    #[error("TLS: {0}")]
    Tls(#[from] TlsError),
    #[error("no password for user {0}: give --password, or set ETCDCTL_PASSWORD")]
    NoPassword(String),
    #[error("the place in the queue was lost: {0}")]
    Ended(String),
    #[error("the cluster is out of reach: {0}")]
    Unreachable(String),
    #[error("{}", endpoints::rejection_message(.0))]
    Refused(Status),
}

impl SessionError {
    /// Whether the members do not provide the service.
    pub fn is_unimplemented(&self) -> bool {
        matches!(self, SessionError::Refused(status) if status.code() == tonic::Code::Unimplemented)
    }
}

/// The result of taking a place.
pub enum AcquireResult {
    Granted(HeldPlace),
    /// Not granted within the time limit. The text names the holder.
    Busy(String),
}

/// The result of a release.
#[derive(Debug, PartialEq, Eq)]
pub enum ReleaseResult {
    Released,
    /// The place was lost before the release.
    Gone(String),
    /// No member answered, so the lease expires by itself.
    Unknown(String),
}

/// The first place in a queue. A separate task keeps it until it is released or lost.
pub struct HeldPlace {
    pub key: Bytes,
    /// The create revision of the key: the fencing token.
    pub token: i64,
    /// The revision of the grant.
    pub revision: i64,
    pub state: watch::Receiver<HoldState>,
    release: oneshot::Sender<()>,
    keeper: JoinHandle<ReleaseResult>,
}

impl HeldPlace {
    /// Waits until the remaining time is known or the place is lost.
    pub async fn wait_until_confirmed(&mut self) {
        // The sender is dropped only after it has published a loss, which also ends this wait.
        let _ = self.state.wait_for(|state| *state != HoldState::Unconfirmed).await;
    }

    /// Releases the place. Takes at most about [`RELEASE_TIMEOUT`].
    pub async fn release(self) -> ReleaseResult {
        // If the task has ended, the place was lost, and its result contains the reason.
        let _ = self.release.send(());
        match self.keeper.await {
            Ok(result) => result,
            Err(error) => ReleaseResult::Unknown(error.to_string()),
        }
    }
}

/// A request for a place, and the lease that was created for it.
pub struct Session {
    endpoints: Endpoints,
    place_request: PlaceRequest,
    lease: Option<i64>,
}

impl Session {
    pub fn new(endpoints: Endpoints, place_request: PlaceRequest) -> Session {
        Session { endpoints, place_request, lease: None }
    }

    /// Takes the place, or waits for it up to the time limit. If the future is dropped before it completes,
    /// call [`Session::abandon`].
    pub async fn acquire(&mut self) -> Result<AcquireResult, SessionError> {
        let mut result = match self.place_request.value {
            None => Some(hold::acquire(self).await),
            Some(_) => None,
        };
        result = result.filter(|it| !matches!(it, Err(error) if error.is_unimplemented()));
        let result = match result {
            Some(result) => result,
            None => lease::acquire(self).await,
        };
        if !matches!(result, Ok(AcquireResult::Granted(_))) {
            self.abandon().await;
        }
        result
    }

    /// Revokes the lease of an abandoned wait, which removes its place in the queue.
    pub async fn abandon(&mut self) {
        if let Some(id) = self.lease.take()
            && let ReleaseResult::Unknown(why) = lease::revoke(&mut self.endpoints, id).await
        {
            eprintln!("holdfast: the place in the queue remains until its lease expires: {why}");
        }
    }
}

/// Measures how long no endpoint has answered.
struct OutageTimer {
    since: Instant,
    failures: usize,
    limit: Duration,
}

impl OutageTimer {
    fn new(limit: Duration) -> OutageTimer {
        OutageTimer { since: Instant::now(), failures: 0, limit }
    }

    fn reset(&mut self) {
        (self.since, self.failures) = (Instant::now(), 0);
    }

    /// Counts a failure. Returns true if each of `endpoints` was tried and the time limit has passed.
    fn expired_after_failure(&mut self, endpoints: usize) -> bool {
        self.failures += 1;
        self.failures >= endpoints && self.since.elapsed() >= self.limit
    }
}

/// The interval for renewing a lease of `ttl`. It allows three attempts, one after the other, within two thirds
/// of the TTL.
fn renewal_interval(ttl: Duration) -> Duration {
    ttl / 4
}

/// How long to wait for the answer to a renewal before trying another endpoint.
fn response_timeout(ttl: Duration) -> Duration {
    (ttl / 8).max(Duration::from_millis(200))
}

fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

/// Publishes a new state, unless the place is already lost, because that is final.
fn publish(publisher: &watch::Sender<HoldState>, new_state: HoldState) {
    publisher.send_if_modified(|state| {
        let open = !matches!(state, HoldState::Lost(_));
        if open {
            *state = new_state;
        }
        open
    });
}

/// The owner of a place, for people. Shows the key if the name is unknown.
pub fn owner_text(place: &Place) -> String {
    match (place.owner.as_str(), place.user.as_str()) {
        ("", "") => format!("key {}", escaped(&place.key)),
        ("", user) => format!("user {}", printable(user)),
        (owner, "") => printable(owner),
        (owner, user) => format!("{} (user {})", printable(owner), printable(user)),
    }
}

/// The holder of a lock, for people.
fn holder_text(holder: Option<&Place>, position: i64) -> String {
    let Some(place) = holder else {
        return format!("it has no holder, {position} ahead in the queue");
    };
    let owner = owner_text(place);
    let client = if place.client.is_empty() { "" } else { &format!(" at {}", place.client) };
    format!("held by {owner}{client}, token {}, lease {:x}", place.token, place.lease)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_place_stays_lost() {
        let (publisher, state) = watch::channel(HoldState::Unconfirmed);
        let held = HoldState::Held { since: Instant::now(), ttl: seconds(10) };
        publish(&publisher, held.clone());
        assert_eq!(*state.borrow(), held);
        publish(&publisher, HoldState::Lost("gone".into()));
        publish(&publisher, held);
        assert_eq!(*state.borrow(), HoldState::Lost("gone".into()));
    }

    #[test]
    fn two_more_endpoints_are_asked_before_two_thirds_of_the_ttl() {
        for ttl in [3, 10, 60].map(seconds) {
            let third = renewal_interval(ttl) + 2 * (response_timeout(ttl) + RETRY_PAUSE);
            assert!(third < ttl * 2 / 3, "{ttl:?}");
        }
    }

    #[test]
    fn all_endpoints_are_tried_before_the_cluster_counts_as_unreachable() {
        let mut outage = OutageTimer::new(Duration::ZERO);
        assert!(!outage.expired_after_failure(2));
        assert!(outage.expired_after_failure(2));
        outage.reset();
        assert!(!outage.expired_after_failure(2));
    }

    #[test]
    fn the_holder_is_named_as_far_as_it_is_known() {
        let mut place = Place {
            key: "jobs/1f".into(),
            token: 7,
            lease: 31,
            owner: "host:1".into(),
            client: "10.0.0.1:5".into(),
            ..Place::default()
        };
        assert_eq!(holder_text(Some(&place), 1), "held by host:1 at 10.0.0.1:5, token 7, lease 1f");
        place.user = "alice".into();
        let both = "held by host:1 (user alice) at 10.0.0.1:5, token 7, lease 1f";
        assert_eq!(holder_text(Some(&place), 1), both);
        place.owner = String::new();
        assert!(holder_text(Some(&place), 1).starts_with("held by user alice at 10.0.0.1:5"));
        place = Place { key: place.key, token: 7, lease: 31, ..Place::default() };
        assert_eq!(holder_text(Some(&place), 1), "held by key jobs/1f, token 7, lease 1f");
        assert_eq!(holder_text(None, 2), "it has no holder, 2 ahead in the queue");
    }
}
