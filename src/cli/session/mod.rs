//! Holds a place in the queue of a lock or an election while a command runs.
//!
//! This process owns a [`lease`] and renews it while it waits. If the waiting call fails, it is repeated with the
//! same lease on a healthy endpoint, so the place stays the same. [`hold`] is for locks of Holdfast, and
//! [`unary`] for elections and for locks of a plain etcd.
//!
//! Both report through [`HoldState`]. Its time starts at the *sending* of the last confirmed renewal. So a confirmed
//! hold ends before the lease does, whatever happens to the members or the network. Neither gives up by itself, and
//! neither ends the lease before [`HeldPlace::release`].

pub mod fence;
mod hold;
mod lease;
mod unary;
mod waiter;

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use tokio_util::task::AbortOnDropHandle;

use super::boot_time::BootTime;
use super::notice;
use crate::client::endpoints::Endpoints;
use crate::pb::holdfastpb::Place;
use crate::types::text::{escaped, printable};

pub use waiter::Waiter;

/// The time limit for the release at the end. After that the lease expires by itself.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// How long all endpoints may be unreachable once this process waits. `None`: without a limit.
    pub outage_limit: Option<Duration>,
}

/// How long this process holds its place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HoldState {
    /// The lease lasts at least until `since + ttl`.
    pub since: BootTime,
    pub ttl: Duration,
    /// Why the place is lost. After that the state no longer changes.
    pub loss: Option<String>,
}

impl HoldState {
    /// Informs the user that the lock is lost, or was not confirmed in time.
    pub fn print_loss(&self) {
        let reason = self.loss.as_deref().unwrap_or("its lease was not confirmed in time");
        notice::print(format_args!("the lock is lost: {reason}"));
    }
}

/// Waits until the time that `deadline` derives from the latest state.
pub async fn wait_until(
    mut state: watch::Receiver<HoldState>,
    deadline: impl Fn(&HoldState) -> BootTime,
) {
    loop {
        let time = deadline(&state.borrow_and_update());
        tokio::select! {
            biased;
            Ok(()) = state.changed() => {}
            () = time.reached() => return,
        }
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

/// The RPC that waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WaitCall {
    Hold,
    Campaign,
    EtcdLock,
    EtcdCampaign,
}

/// The answer to a waiting call. Only Hold has a stream.
enum WaitResult {
    Granted(Grant, Option<Box<hold::Stream>>),
    Busy(String),
}

/// A key that has become the first in its queue.
#[derive(Debug, Clone)]
pub struct Grant {
    pub key: Bytes,
    /// The create revision of the key: the fencing token.
    pub token: i64,
    /// The revision of the grant.
    pub revision: i64,
}

/// The first place in a queue. A separate task keeps it. If this is dropped, as in a panic, the lease is left to
/// expire, because the job may still run.
pub struct HeldPlace {
    pub grant: Grant,
    /// The current endpoint has made the grant.
    pub endpoints: Endpoints,
    pub state: watch::Receiver<HoldState>,
    release: oneshot::Sender<()>,
    keeper: AbortOnDropHandle<ReleaseResult>,
}

impl HeldPlace {
    /// Releases the place. Takes at most one and a half times [`RELEASE_TIMEOUT`].
    pub async fn release(self) -> ReleaseResult {
        // The task ends earlier only by a panic, which its result reports.
        let _ = self.release.send(());
        self.keeper.await.unwrap_or_else(|error| ReleaseResult::Unknown(error.to_string()))
    }
}

/// Waits for [`HeldPlace::release`].
async fn released(release: &mut oneshot::Receiver<()>) {
    if release.await.is_err() {
        std::future::pending().await
    }
}

/// The interval for renewing a lease of `ttl`. It allows three attempts, one after the other, within two thirds
/// of the TTL.
fn renewal_interval(ttl: Duration) -> Duration {
    ttl / 4
}

/// How long to wait for the answer to a renewal before trying another endpoint.
fn response_timeout(ttl: Duration) -> Duration {
    (ttl / 8).clamp(Duration::from_millis(200), Duration::from_secs(1))
}

fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

fn publish_renewal(state: &watch::Sender<HoldState>, since: BootTime, ttl: Duration) {
    publish(state, |state| (state.since, state.ttl) = (since, ttl));
}

fn publish_loss(state: &watch::Sender<HoldState>, reason: &str) {
    publish(state, |state| state.loss = Some(reason.to_owned()));
}

/// Changes the state, unless the place is already lost, because that is final.
fn publish(state: &watch::Sender<HoldState>, change: impl FnOnce(&mut HoldState)) {
    state.send_if_modified(|state| {
        let is_held = state.loss.is_none();
        if is_held {
            change(state);
        }
        is_held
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
    use crate::client::RETRY_PAUSE;

    #[test]
    fn a_lost_place_stays_lost() {
        let (since, ttl) = (BootTime::now(), seconds(10));
        let state = watch::Sender::new(HoldState { since, ttl, loss: None });
        publish_renewal(&state, since + ttl, ttl);
        publish_loss(&state, "gone");
        publish_renewal(&state, since + 2 * ttl, ttl);
        publish_loss(&state, "again");
        assert_eq!(
            *state.borrow(),
            HoldState { since: since + ttl, ttl, loss: Some("gone".into()) }
        );
    }

    #[test]
    fn two_more_endpoints_are_asked_before_two_thirds_of_the_ttl() {
        for ttl in [3, 10, 60].map(seconds) {
            let third = renewal_interval(ttl) + 2 * (response_timeout(ttl) + RETRY_PAUSE);
            assert!(third < ttl * 2 / 3, "{ttl:?}");
        }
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
