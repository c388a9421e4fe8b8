//! Exclusive locks and elections on etcd, and on Holdfast before cluster version 2.
//!
//! Those lack `Locks/Session`, so this module plays the member's side of that stream, with the calls that they have.
//! Time limits, failover and retries remain the machine's: a call that fails ends the stream, and the next Attach
//! continues each request where it was. Those calls stay valid during and after an upgrade.
//!
//! Each request has a lease of its own beside the session's. So its key `NAME/LEASE` is its own, and leaving is a
//! revocation, after which no delayed call can create the key.
//!
//! Invariant: the lease of a granted request was granted or renewed after the sending of each Ping that was answered.

mod etcd;
mod pb;
mod place;
mod player;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, stream};
use tokio::sync::{Mutex, mpsc, oneshot};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

pub(crate) use self::etcd::{observe, probe_fences, proclaim};
pub(crate) use self::pb::{LeaseGrantRequest, LeaseRequest, LeaseResponse};
use self::place::Place;
use self::player::Player;
use crate::link::Link;
use crate::pb::holdfast::hold_response::lost::Cause;
use crate::pb::holdfast::session_request::Request;
use crate::pb::holdfast::session_response::Response;
use crate::pb::holdfast::{SessionRequest, SessionResponseOrMove};

/// The pause before a call is repeated at the same member.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(crate) type Requests = mpsc::UnboundedReceiver<SessionRequest>;
pub(crate) type Responses = BoxStream<'static, Result<SessionResponseOrMove, Status>>;

/// The session that a client plays, if any. It outlasts streams, and one stream has it at a time.
#[derive(Default)]
pub(crate) struct Fallback {
    session: Arc<Mutex<Played>>,
    /// Whether the latest stream was played.
    is_active: AtomicBool,
}

#[derive(Default)]
struct Played {
    lease: i64,
    ttl_seconds: i64,
    owner: String,
    /// Whether the cluster has had time to be upgraded since Open.
    is_renewed: bool,
    entries: BTreeMap<u64, Entry>,
}

struct Entry {
    place: Place,
    /// Queued, Granted or Lost.
    state: Response,
    /// Its lease is to be revoked.
    is_leaving: bool,
}

/// How a wait has ended.
#[allow(clippy::large_enum_variant, reason = "it is only returned, never stored")]
enum Turn {
    Granted { token: i64, revision: i64 },
    Busy { holder: Option<crate::pb::holdfast::Place>, position: i64 },
    Lost,
}

impl Fallback {
    pub fn is_played(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Opens `Locks/Session`, or plays it if the cluster has none.
    pub async fn open(
        &self,
        link: &Link,
        metadata: MetadataMap,
        mut requests: Requests,
    ) -> Result<Responses, Status> {
        let first =
            requests.recv().await.ok_or_else(|| Status::cancelled("the stream was dropped"))?;
        if matches!(first.request, Some(Request::Attach(_))) && self.is_played() {
            let mut session = self.session.clone().lock_owned().await;
            session.attach(link).await?;
            return Ok(Player::new(session, link.clone()).play(requests));
        }
        // The other requests follow Attached, and must not vanish in a call that fails.
        let (hand_over, rest) = oneshot::channel();
        let rest = stream::once(rest).flat_map(|rest| stream::iter(rest).flat_map(receive));
        let opened = async {
            let sent = stream::iter([first.clone()]).chain(rest);
            let mut responses = link.connection.session(metadata, sent).await?;
            let answer = responses.next().await.transpose()?;
            Ok::<_, Status>(stream::iter(answer.map(Ok)).chain(responses).boxed())
        };
        match (opened.await, first.request) {
            (Err(status), Some(Request::Open(open))) if status.code() == Code::Unimplemented => {
                let mut session = self.session.clone().lock_owned().await;
                let pb::LeaseResponse { id, ttl } =
                    etcd::grant_lease(link, open.ttl_seconds).await?;
                *session =
                    Played { lease: id, ttl_seconds: ttl, owner: open.owner, ..Played::default() };
                self.is_active.store(true, Ordering::Relaxed);
                Ok(Player::new(session, link.clone()).play(requests))
            }
            (opened, _) => {
                self.is_active.fetch_and(opened.is_err(), Ordering::Relaxed);
                // If the call has failed, nothing reads them.
                _ = hand_over.send(requests);
                opened
            }
        }
    }
}

pub(crate) fn receive(mut requests: Requests) -> impl Stream<Item = SessionRequest> {
    stream::poll_fn(move |context| requests.poll_recv(context))
}

fn session_ended() -> Status {
    let mut status = Status::not_found("the lease ended");
    status.metadata_mut().insert("holdfast-reason", "SESSION_ENDED".parse().expect("it is text"));
    status
}

impl Played {
    /// Settles what the last stream has left in doubt, and renews the rest.
    async fn attach(&mut self, link: &Link) -> Result<(), Status> {
        let is_over = |entry: &Entry| {
            entry.is_leaving
                || entry.place.only_if_free && matches!(entry.state, Response::Queued(_))
        };
        let over = self.entries.values().filter(|it| is_over(it));
        try_join_all(over.map(|it| etcd::revoke(link, it.place.lease)).collect::<Vec<_>>()).await?;
        self.entries.retain(|_, entry| !is_over(entry));
        let ended = etcd::renew(link, self.leases()).await?;
        self.note_ended(link, &ended).await.map(drop)
    }

    fn leases(&self) -> Vec<i64> {
        self.entries.values().map(|entry| entry.place.lease).chain([self.lease]).collect()
    }

    /// Returns the losses of the requests whose leases have `ended`. If the session's has, its places go with it.
    async fn note_ended(&mut self, link: &Link, ended: &[i64]) -> Result<Vec<Response>, Status> {
        self.is_renewed = true;
        if ended.contains(&self.lease) {
            return Err(self.revoke_all(link).await.err().unwrap_or_else(session_ended));
        }
        let entries = self.entries.values_mut();
        let lost = entries.filter(|it| !it.is_leaving && ended.contains(&it.place.lease));
        let note = |entry: &mut Entry| {
            entry.state = entry.place.lost(Cause::LeaseEnded);
            entry.state.clone()
        };
        Ok(lost.map(note).collect())
    }

    async fn revoke_all(&mut self, link: &Link) -> Result<(), Status> {
        let revocations: Vec<_> =
            self.leases().into_iter().map(|it| etcd::revoke(link, it)).collect();
        try_join_all(revocations).await.map(drop)
    }
}
