//! One request's place: waits for its turn, and then for its loss.
//!
//! Holdfast's Campaign and Hold record the owner and deliver release requests. Where they are missing, or Hold is
//! refused as during an alarm, the key is used directly.

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, future, stream};
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::{Code, Status};

use super::pb::{CampaignRequest, CampaignResponse, HoldLost, HoldOpen, HoldRequest, HoldResponse};
use super::{RETRY_PAUSE, Turn, etcd};
use crate::error::Error;
use crate::link::Link;
use crate::pb::etcd::{KeyValue, PutRequest};
use crate::pb::holdfast::hold_response::lost::Cause;
use crate::pb::holdfast::session_request::Want;
use crate::pb::holdfast::session_response::{Asked, Busy, Granted, Held, Lost, Response};

#[derive(Clone)]
pub struct Place {
    pub id: u64,
    pub want: Want,
    pub only_if_free: bool,
    pub owner: String,
    /// This request's own lease.
    pub lease: i64,
}

impl Place {
    fn key(&self) -> Bytes {
        [&self.want.name[..], format!("/{:x}", self.lease).as_bytes()].concat().into()
    }

    pub fn lost(&self, cause: Cause) -> Response {
        let reason = match cause {
            Cause::LeaseEnded => "the lease ended",
            Cause::Detached => "the key was taken from its lease",
            _ => "the key was deleted",
        };
        Response::Lost(Lost {
            id: self.id,
            cause: cause.into(),
            reason: reason.into(),
            user: String::new(),
        })
    }

    /// Joins the queue, or continues in it. Returns Granted, Busy or Lost. A waiter outlasts alarms.
    pub async fn wait(self, link: Link) -> Result<Response, Status> {
        let (id, name) = (self.id, self.want.name.clone());
        let turn = loop {
            let (error, status) = match self.turn(&link).await {
                Ok(turn) => break turn,
                Err(status) => (Error::from_status(&status), status),
            };
            if matches!(status.code(), Code::NotFound | Code::FailedPrecondition)
                && !error.may_pass()
            {
                break Turn::Lost;
            }
            if !error.is_alarm() || self.only_if_free {
                return Err(status);
            }
            sleep(RETRY_PAUSE).await;
        };
        Ok(match turn {
            Turn::Granted { token, revision } => {
                let held =
                    Held { name, key: self.key(), weight: 1, limit: 1, slot: 0, floor: token };
                Response::Granted(Granted { id, token, revision, places: vec![held] })
            }
            Turn::Busy { holder, position } => Response::Busy(Busy { id, name, holder, position }),
            Turn::Lost => self.lost(Cause::KeyDeleted),
        })
    }

    async fn turn(&self, link: &Link) -> Result<Turn, Status> {
        let (Want { name, value, .. }, lease) = (&self.want, self.lease);
        let request = CampaignRequest {
            name: name.clone(),
            lease,
            owner: self.owner.clone(),
            value: value.clone(),
            wait_ms: self.only_if_free.then_some(0),
            keep_place: true,
        };
        match etcd::call(link, "/holdfast.v1.Elections/Campaign", request).await {
            Ok(CampaignResponse { elected: true, term, header, .. }) => {
                Ok(Turn::Granted { token: term, revision: header.map_or(0, |it| it.revision) })
            }
            Ok(CampaignResponse { leader, position, .. }) => {
                Ok(Turn::Busy { holder: leader, position })
            }
            Err(status) if status.code() == Code::Unimplemented => {
                let put = PutRequest {
                    key: self.key(),
                    value: value.clone(),
                    lease,
                    ..PutRequest::default()
                };
                etcd::wait(link, name, put, self.only_if_free).await
            }
            Err(status) => Err(status),
        }
    }

    /// The release requests to the holder with `token`, and its loss. Failures end nothing: while the place cannot be
    /// followed, its lease alone decides how long it is held.
    pub fn keep(
        self,
        link: Link,
        token: i64,
        pings: watch::Receiver<()>,
    ) -> BoxStream<'static, Response> {
        let attempts = stream::repeat((self, link, pings)).flat_map(move |(place, link, pings)| {
            let hold = stream::once(place.clone().hold(link.clone(), token, pings)).try_flatten();
            let answers = hold.or_else(move |status| {
                let (place, link) = (place.clone(), link.clone());
                async move {
                    match Error::from_status(&status).may_pass() {
                        true => Err(status),
                        false => place.watch_key(&link, token).await,
                    }
                }
            });
            answers.map(Result::ok).chain(stream::once(sleep(RETRY_PAUSE)).map(|()| None))
        });
        attempts.filter_map(future::ready).boxed()
    }

    /// Continues the hold on a Hold stream, which ends without pings.
    async fn hold(
        self,
        link: Link,
        token: i64,
        pings: watch::Receiver<()>,
    ) -> Result<BoxStream<'static, Result<Response, Status>>, Status> {
        let (name, owner) = (self.want.name.clone(), self.owner.clone());
        let open = Some(HoldOpen { name, owner, wait_ms: Some(0), lease: self.lease });
        let pings = stream::unfold(pings, |mut pings| async {
            pings.changed().await.ok().map(|()| (HoldRequest { open: None, ping: Some(()) }, pings))
        });
        let requests = stream::iter([HoldRequest { open, ping: None }]).chain(pings);
        let answers = link.streaming("/holdfast.v1.Locks/Hold", requests).await?;
        Ok(answers.try_filter_map(move |it| future::ok(self.translate(it, token))).boxed())
    }

    fn translate(&self, answer: HoldResponse, token: i64) -> Option<Response> {
        let (id, HoldResponse { granted, revoke_requested, lost, not_granted }) = (self.id, answer);
        // With another token, the key was deleted and the stream has taken the lock anew.
        if not_granted.is_some() || granted.is_some_and(|granted| granted.token != token) {
            return Some(self.lost(Cause::KeyDeleted));
        }
        let lost = lost.map(|HoldLost { reason, cause, user }| Lost { id, cause, reason, user });
        let asked = revoke_requested.map(|it| Asked { id, by: it.by, reason: it.reason });
        lost.map(Response::Lost).or(asked.map(Response::Asked))
    }

    async fn watch_key(&self, link: &Link, token: i64) -> Result<Response, Status> {
        let loss = |key: Option<KeyValue>| match key.filter(|key| key.create_revision == token) {
            Some(key) => (key.lease != self.lease).then_some(Cause::Detached),
            None => Some(Cause::KeyDeleted),
        };
        Ok(self.lost(etcd::follow(link, etcd::single(self.key()), loss).await?))
    }
}
