//! Tells a member that is frozen or cut off from a cluster that is slow. Only the first is cured by going elsewhere.
//!
//! ```text
//! a call waits 0.5 s ---> probe the own member --- it succeeds ---> nothing changes
//!                                | it fails, or takes 0.5 s
//!                                '---> also probe the others --- one of them succeeds first ---> the member has stalled
//! ```
//!
//! A *probe* is a linearizable read, so only a member with a quorum passes it. The session, the calls and the commands
//! each decide when such a *check* is due, and what moves after it.

mod activity;
mod avoided;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, select_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use http::Uri;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::metadata::MetadataMap;

pub(crate) use self::activity::{Activity, BULK_REQUEST_BYTES, Metered};
pub(crate) use self::avoided::{Avoided, Member};
use crate::internal::is_retryable;
use crate::link::{Connection, Link, is_spent};
use crate::machine::{CHECK_AFTER, FEWEST_MEMBERS, MAX_PROXIED_ATTEMPTS, with_jitter};
use crate::pb::etcd::RangeRequest;
use crate::route::{Dialer, UNRESOLVED};

/// The own member's lead over the others, and theirs over one that is avoided.
const HEAD_START: Duration = CHECK_AFTER;
/// After an election all members answer together, which must not count as a stall.
const LAST_CHANCE: Duration = Duration::from_millis(100);
/// The lead of each endpoint over the next. Otherwise a whole fleet would choose the member that answers fastest.
pub(crate) const STAGGER: Duration = Duration::from_millis(50);
/// A probe that fails is repeated after the time that it has been failing, within these limits.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(10);

type Open =
    dyn Fn(Uri, SocketAddr) -> BoxFuture<'static, Result<Arc<Connection>, Status>> + Send + Sync;

/// Runs checks among the members of one client. None of them has a time limit.
pub(crate) struct Prober {
    pub dialer: Dialer,
    /// In the order of preference.
    pub urls: Vec<Uri>,
    /// Connects to a member of the client's cluster.
    pub open: Box<Open>,
}

impl Prober {
    /// Returns a connection to a healthy member if that of `own` has stalled, and otherwise `None`.
    pub async fn check(&self, own: &Arc<Connection>) -> Option<Arc<Connection>> {
        let (began, has_failed) = (Instant::now(), Notify::new());
        // The probe would wait behind a large request.
        let usable = Some(own.clone()).filter(|it| !it.activity.is_backlogged());
        let mut own_probe =
            pin!(self.probe_until_healthy(&own.url, own.address, usable, Some(&has_failed)));
        let others = async {
            _ = timeout(HEAD_START, has_failed.notified()).await;
            match own.activity.has_heard_since(began) {
                true => None,
                false => Some(self.find_other(&own.url, own.address, MAX_PROXIED_ATTEMPTS).await),
            }
        };
        let winner = tokio::select! {
            biased;
            _ = &mut own_probe => return None,
            winner = others => winner?,
        };
        tokio::select! {
            biased;
            _ = own_probe => return None,
            // The first one may be in a pause.
            Ok(()) = probe(own) => return None,
            () = sleep(LAST_CHANCE) => {}
        }
        if own.activity.has_heard_since(began) {
            return None;
        }
        let addresses = &self.dialer.addresses;
        let stalled = addresses.member(&own.url, own.address);
        if stalled != addresses.member(&winner.url, winner.address) {
            addresses.avoided.note_stall(stalled);
        }
        Some(winner)
    }

    /// The check of a handshake at `url`, which stands in for the own probe. Run it beside that. Handshakes are slow when
    /// a whole fleet connects, so a proxy gets no more of them than the members would.
    pub async fn outrun_handshake(&self, url: &Uri) -> Arc<Connection> {
        sleep(HEAD_START).await;
        self.find_other(url, UNRESOLVED, FEWEST_MEMBERS - 1).await
    }

    /// Probes all members but the one at this `url` and `address`, until one is healthy. Proxies get `most` connections.
    async fn find_other(&self, url: &Uri, address: SocketAddr, most: usize) -> Arc<Connection> {
        let addresses = &self.dialer.addresses;
        let own = addresses.member(url, address);
        let mut searches = Vec::new();
        for (other, rank) in self.urls.iter().zip(0..) {
            let is_own = |address| addresses.member(other, address) == own;
            searches.push(self.probe_endpoint(other, STAGGER * rank, is_own).boxed());
        }
        let count: usize = self.urls.iter().map(|url| addresses.count(url)).sum();
        if count < FEWEST_MEMBERS {
            for number in count - 1..most {
                let (proxy, delay) =
                    (&self.urls[number % self.urls.len()], HEAD_START * number as u32);
                searches.push(self.probe_proxy(proxy, delay).boxed());
            }
        }
        select_all(searches).await.0
    }

    /// Probes the addresses of `url` after `delay`.
    async fn probe_endpoint(
        &self,
        url: &Uri,
        delay: Duration,
        is_own: impl Fn(SocketAddr) -> bool,
    ) -> Arc<Connection> {
        sleep(delay).await;
        let found = self.look_up(url).await.into_iter().filter(|address| !is_own(*address));
        let probes = found.zip(0..).map(async |(address, rank)| {
            let is_avoided = self.dialer.addresses.is_avoided(url, address);
            sleep(STAGGER * rank + HEAD_START * u32::from(is_avoided)).await;
            self.probe_until_healthy(url, address, None, None).await
        });
        first(probes.collect()).await
    }

    /// Probes a further connection to `url` after `delay`, because a proxy may give that to another member.
    async fn probe_proxy(&self, url: &Uri, delay: Duration) -> Arc<Connection> {
        sleep(delay).await;
        let found = self.look_up(url).await.into_iter();
        first(found.map(|it| self.probe_until_healthy(url, it, None, None)).collect()).await
    }

    async fn look_up(&self, url: &Uri) -> Vec<SocketAddr> {
        let mut failing_since = None;
        loop {
            match self.dialer.look_up(url).await {
                Ok(found) => return found,
                Err(_) => pause(&mut failing_since).await,
            }
        }
    }

    /// Connects unless there is a `connection`, and again whenever that has broken.
    async fn probe_until_healthy(
        &self,
        url: &Uri,
        address: SocketAddr,
        mut connection: Option<Arc<Connection>>,
        has_failed: Option<&Notify>,
    ) -> Arc<Connection> {
        let mut failing_since = None;
        loop {
            if connection.is_none() {
                connection = (self.open)(url.clone(), address).await.ok();
            }
            if let Some(probed) = connection.take() {
                match probe(&probed).await {
                    Ok(()) => return probed,
                    Err(status) if is_broken(&status) => {}
                    Err(_) => connection = Some(probed),
                }
            }
            has_failed.inspect(|it| it.notify_one());
            pause(&mut failing_since).await;
        }
    }
}

/// Succeeds if the member reaches a quorum. That it has a leader is not enough: the link may work one way only. A
/// member checks the caller after it has asked the leader, so this needs no login, and a refusal of the caller counts.
pub(crate) async fn probe(connection: &Arc<Connection>) -> Result<(), Status> {
    let link = Link { connection: connection.clone(), login: None };
    let request = RangeRequest { key: "\0".into(), count_only: true, ..RangeRequest::default() };
    match link.unary::<_, ()>("/etcdserverpb.KV/Range", request, MetadataMap::new()).await {
        Err(status) if is_retryable(&status) => Err(status),
        _ => Ok(()),
    }
}

fn is_broken(status: &Status) -> bool {
    std::error::Error::source(status).is_some() || is_spent(status)
}

/// Never returns if there is no probe.
async fn first<T>(mut probes: FuturesUnordered<impl Future<Output = T>>) -> T {
    match probes.next().await {
        Some(healthy) => healthy,
        None => std::future::pending().await,
    }
}

async fn pause(failing_since: &mut Option<Instant>) {
    let lasted = failing_since.get_or_insert_with(Instant::now).elapsed();
    sleep(with_jitter(lasted.clamp(MIN_PAUSE, MAX_PAUSE), lasted)).await;
}
