//! Answers the requests of one stream, with at most one call at a time for each place.

use std::collections::BTreeMap;

use futures::future::{BoxFuture, Shared, join_all};
use futures::stream::{AbortHandle, BoxStream, SelectAll, abortable};
use futures::{FutureExt, Stream, StreamExt, TryFutureExt, stream};
use tokio::sync::{OwnedMutexGuard, watch};
use tonic::Status;

use super::place::Place;
use super::{Entry, Played, Requests, Responses, etcd, receive, session_ended};
use crate::error::Error;
use crate::link::Link;
use crate::pb::holdfast::session_request::{Enter, Request};
use crate::pb::holdfast::session_response::refused::Command;
use crate::pb::holdfast::session_response::{
    Attached, Closed, Left, Queued, Refused, Renewed, Response,
};
use crate::pb::holdfast::{Reason, SessionResponseOrMove};

const NEEDS_SESSIONS: &str = "shared locks, semaphores and several names at once need Holdfast 0.3.0 or later at \
    cluster version 2; this cluster is etcd, or was not fully upgraded when this client connected";

/// Yields whether the lease existed.
type Revocation = Shared<BoxFuture<'static, Result<bool, Status>>>;

/// The result of a call that a [`Player`] has started.
enum Step {
    Request(Request),
    Leased(Place),
    /// A message about the request with this id.
    Reported(u64, Response),
    /// The lease of the request is revoked, and this is the last message about it.
    Removed(u64, Response),
    Renewed {
        ping_id: u64,
        ended: Vec<i64>,
    },
}

/// Serves one stream. Dropping it cancels all its calls.
pub struct Player {
    session: OwnedMutexGuard<Played>,
    link: Link,
    steps: SelectAll<BoxStream<'static, Result<Step, Status>>>,
    /// Cancels the present call of each request.
    calls: BTreeMap<u64, AbortHandle>,
    /// The revocations in progress, with the name that each frees.
    leaving: BTreeMap<u64, (bytes::Bytes, Revocation)>,
    pings: watch::Sender<()>,
}

impl Player {
    pub fn new(session: OwnedMutexGuard<Played>, link: Link) -> Player {
        let (steps, calls, leaving, pings) = Default::default();
        Player { session, link, steps, calls, leaving, pings }
    }

    pub fn play(mut self, requests: Requests) -> Responses {
        let Played { lease, ttl_seconds, ref entries, .. } = *self.session;
        let mut first: Vec<Response> = entries.values().map(|entry| entry.state.clone()).collect();
        first.push(Response::Attached(Attached {
            lease,
            epoch: 1,
            ttl_seconds,
            granted: Vec::new(),
        }));
        for id in entries.keys().copied().collect::<Vec<_>>() {
            self.follow(id);
        }
        let requests = receive(requests).flat_map(|it| stream::iter(it.request));
        self.steps.push(requests.map(|request| Ok(Step::Request(request))).boxed());
        let later = stream::unfold(self, |mut player| async {
            let answers = match player.steps.next().await? {
                Ok(step) => player.handle(step).await,
                Err(status) => Err(status),
            };
            Some((answers, player))
        });
        let all = stream::iter([Ok(first)]).chain(later).flat_map(|answers| match answers {
            Ok(answers) => stream::iter(answers).map(Ok).left_stream(),
            Err(status) => stream::iter([Err(status)]).right_stream(),
        });
        all.map(|answer| {
            answer.map(|it| SessionResponseOrMove { response: Some(it), ..Default::default() })
        })
        .boxed()
    }

    async fn handle(&mut self, step: Step) -> Result<Vec<Response>, Status> {
        let link = self.link.clone();
        let answer = match step {
            Step::Request(Request::Ping(ping)) => {
                self.pings.send_replace(());
                let leases = self.session.leases();
                let renewed = async move { etcd::renew(&link, leases).await };
                let step = renewed.map_ok(move |ended| Step::Renewed { ping_id: ping.id, ended });
                self.steps.push(step.into_stream().boxed());
                None
            }
            Step::Renewed { ping_id, ended } => {
                let mut answers = self.session.note_ended(&link, &ended).await?;
                answers.push(Response::Renewed(Renewed { ping_id }));
                return Ok(answers);
            }
            Step::Request(Request::Enter(enter)) => self.enter(enter).await?,
            Step::Leased(place) => {
                let (id, only_if_free) = (place.id, place.only_if_free);
                let state = Response::Queued(Queued { id, token: 0 });
                self.session
                    .entries
                    .insert(id, Entry { place, state: state.clone(), is_leaving: false });
                self.follow(id);
                (!only_if_free).then_some(state)
            }
            Step::Reported(id, answer @ (Response::Busy(_) | Response::Refused(_))) => {
                self.remove(id, |_| answer)
            }
            Step::Reported(id, answer) => {
                let entry = self.session.entries.get_mut(&id);
                if let Some(entry) = entry.filter(|_| !matches!(answer, Response::Asked(_))) {
                    entry.state = answer.clone();
                    self.follow(id);
                }
                Some(answer)
            }
            Step::Request(Request::Leave(leave)) => {
                self.remove(leave.id, move |existed| match existed {
                    true => Response::Left(Left { id: leave.id }),
                    false => {
                        refused(leave.id, Command::Leave, Reason::UnknownId, "the lease ended")
                    }
                })
            }
            Step::Removed(id, answer) => {
                self.session.entries.remove(&id);
                self.leaving.remove(&id);
                Some(answer)
            }
            Step::Request(Request::Relax(relax)) => {
                Some(refused(relax.id, Command::Relax, Reason::ClusterVersion, NEEDS_SESSIONS))
            }
            Step::Request(Request::Close(_)) => {
                self.session.revoke_all(&link).await?;
                Some(Response::Closed(Closed {}))
            }
            Step::Request(Request::Open(_) | Request::Attach(_)) => {
                unreachable!("only the first message of a stream opens or attaches")
            }
        };
        Ok(answer.into_iter().collect())
    }

    async fn enter(&mut self, enter: Enter) -> Result<Option<Response>, Status> {
        let Enter { id, mut wants, only_if_free, .. } = enter;
        let Some(want) = wants.pop().filter(|want| wants.is_empty() && want.limit == 1) else {
            // An idle session makes way for a new one, which finds out whether the cluster has been upgraded.
            if self.session.is_renewed && self.calls.is_empty() {
                self.session.revoke_all(&self.link).await?;
                return Err(session_ended());
            }
            return Ok(Some(refused(id, Command::Enter, Reason::ClusterVersion, NEEDS_SESSIONS)));
        };
        // A try must not find a place that this client has left before.
        let earlier = self.leaving.values().filter(|(name, _)| only_if_free && *name == want.name);
        let earlier = join_all(earlier.map(|(_, revocation)| revocation.clone()));
        let (link, ttl, owner) =
            (self.link.clone(), self.session.ttl_seconds, self.session.owner.clone());
        let mut pings = self.pings.subscribe();
        self.start(
            id,
            stream::once(async move {
                earlier.await;
                let lease = etcd::grant_lease(&link, ttl).await?.id;
                // A Ping that came meanwhile has missed this lease. If it has ended, no key can be put.
                while pings.borrow_and_update().has_changed() {
                    etcd::renew(&link, vec![lease]).await?;
                }
                Ok(Step::Leased(Place { id, want, only_if_free, owner, lease }))
            }),
        );
        Ok(None)
    }

    /// Starts the call that waits for the next change of a request.
    fn follow(&mut self, id: u64) {
        let (Entry { place, state, .. }, link) = (&self.session.entries[&id], self.link.clone());
        let answers = match state {
            Response::Queued(_) => place.clone().wait(link).into_stream().boxed(),
            Response::Granted(it) => {
                place.clone().keep(link, it.token, self.pings.subscribe()).map(Ok).boxed()
            }
            _ => stream::empty().boxed(),
        };
        self.start(id, answers.map(move |answer| answer.map(|answer| Step::Reported(id, answer))));
    }

    /// Revokes the lease of a request. `last` gets whether that existed, and makes the last message.
    fn remove(
        &mut self,
        id: u64,
        last: impl FnOnce(bool) -> Response + Send + 'static,
    ) -> Option<Response> {
        self.calls.remove(&id).inspect(AbortHandle::abort);
        let Some(entry) = self.session.entries.get_mut(&id) else { return Some(last(true)) };
        entry.is_leaving = true;
        let (link, Place { lease, want, .. }) = (self.link.clone(), entry.place.clone());
        let revocation = async move { etcd::revoke(&link, lease).await }.boxed().shared();
        self.leaving.insert(id, (want.name, revocation.clone()));
        let step = revocation.map_ok(move |existed| Step::Removed(id, last(existed)));
        self.steps.push(step.into_stream().boxed());
        None
    }

    /// Replaces the call of a request. If the cluster refuses it, so is the request.
    fn start(&mut self, id: u64, call: impl Stream<Item = Result<Step, Status>> + Send + 'static) {
        let (call, cancel) = abortable(call.map(move |step| {
            step.or_else(|status| match Error::from_status(&status) {
                error if error.may_pass() => Err(status),
                error => Ok(Step::Reported(
                    id,
                    refused(id, Command::Enter, error.reason(), status.message()),
                )),
            })
        }));
        self.calls.insert(id, cancel).inspect(AbortHandle::abort);
        self.steps.push(call.boxed());
    }
}

fn refused(id: u64, command: Command, reason: Reason, message: &str) -> Response {
    Response::Refused(Refused {
        id,
        command: command.into(),
        reason: reason.into(),
        message: message.into(),
    })
}
