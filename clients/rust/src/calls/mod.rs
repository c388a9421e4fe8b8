//! The calls beside the session: their time limits and retries.
//!
//! They share a connection and a thread of their own, so that no large value or unread stream delays a renewal.
//! `connection` chooses that connection and leaves a member that has stalled, and `streams` has the calls that last.

mod connection;
mod streams;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};

pub(crate) use self::connection::Calls;
use self::connection::Patience;
use crate::error::Error;
use crate::flight::locked;
use crate::held::Grant;
use crate::link::{Link, is_unserved};
use crate::machine::CHECK_AFTER;
use crate::pb::etcd::LeaseRevokeRequest;
use crate::pb::holdfast::{GetRequest, GetResponse, Lock, OpenWriterRequest, Reason};
use crate::route::silent;
use crate::session::Session;
use crate::work::note_result;
use crate::writer::{Attempts, Next, OPEN_WRITER, Write, Writer};

pub(crate) const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// How long a close waits for the end of the writer's lease, which otherwise expires.
const REVOKE_TIME: Duration = Duration::from_secs(1);

/// What a repetition of a call would do.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Effect {
    /// No harm: it reads, or the member recognizes it.
    Repeatable,
    /// It would change keys again, so the call needs a number.
    Writes,
}

/// Pauses that double, and start again after an attempt that has lasted.
pub(crate) struct Backoff {
    longest: Duration,
    /// The length and the end of the last pause.
    last: Option<(Duration, Instant)>,
}

impl Default for Backoff {
    fn default() -> Backoff {
        Backoff { longest: MAX_PAUSE, last: None }
    }
}

impl Backoff {
    pub async fn pause(&mut self) {
        let last = self.last.filter(|(_, ended)| ended.elapsed() < self.longest);
        let pause = last.map_or(FIRST_PAUSE, |(last, _)| self.longest.min(2 * last));
        sleep(pause).await;
        self.last = Some((pause, Instant::now()));
    }
}

impl Session {
    /// Makes a call within the client's time limit. With a `holder`, each attempt needs its fence to be usable.
    pub async fn call<Q, A>(
        self: &Arc<Self>,
        path: &'static str,
        effect: Effect,
        message: Q,
        holder: Option<(Grant, MetadataMap)>,
    ) -> Result<Response<A>, Error>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        // It is not in the task, which ends only some time after this future is dropped.
        let write = (effect == Effect::Writes).then(|| self.writer.begin());
        let (grant, metadata) = holder.unzip();
        let call = Call {
            session: self.clone(),
            path,
            message,
            metadata: metadata.unwrap_or_default(),
            grant: grant.clone(),
            write: write.as_ref().map(Write::attempts),
            patience: self.first_patience(),
        };
        let ended = self.spawn_on_worker(call.run()).join().await.flatten();
        let is_in_doubt = write.is_some_and(|write| write.end());
        let ended =
            ended.map_err(|it| if is_in_doubt { Error::in_doubt(&it.detail()) } else { it });
        // The work may have passed its guard to another task.
        grant.inspect(|grant| grant.view.note_result(&ended));
        note_result(ended)
    }

    /// As [`Client::queue`](crate::Client::queue).
    pub async fn queue(self: &Arc<Self>, name: Bytes) -> Result<Lock, Error> {
        let answer =
            self.call("/holdfast.v1.Locks/Get", Effect::Repeatable, GetRequest { name }, None);
        let GetResponse { lock, .. } = answer.await?.into_inner();
        let mut lock = lock.unwrap_or_default();
        if lock.holders.is_empty() {
            lock.holders.extend(lock.holder.clone());
        }
        Ok(lock)
    }

    /// Makes one attempt of OpenWriter, unless that is not due. Concurrent writes share it.
    async fn prepare_write(self: &Arc<Self>, patience: &mut Patience) -> Result<(), Error> {
        let opening = {
            let cluster = self.route.home().unwrap_or_default();
            let Some(request) = self.writer.due(&cluster) else { return Ok(()) };
            locked(&self.calls).opening.or_start(self.clone().open_writer(request, *patience))
        };
        let (opened, grown) = opening.await;
        *patience = patience.max(grown);
        opened
    }

    async fn open_writer(
        self: Arc<Self>,
        request: OpenWriterRequest,
        mut patience: Patience,
    ) -> (Result<(), Error>, Patience) {
        let attempt = async {
            let (link, sent_at) = (self.logged_in(&mut patience).await?, Instant::now());
            let metadata = MetadataMap::new();
            match self.send(&link, OPEN_WRITER, request, metadata, &mut patience).await {
                Ok(response) => self.writer.note_opened(sent_at, response.into_inner()),
                Err(status) if refuses_writer(&status) => self.writer.note_refused(),
                Err(status) => return Err(self.failed(&link.connection, &status)),
            }
            Ok(())
        };
        let opened = timeout(self.setup.settings.timeout, attempt).await;
        (opened.unwrap_or_else(|_| Err(Error::from_status(&silent()))), patience)
    }
}

/// Ends the lease of `writer`, and with it any write that is still in doubt.
pub(crate) async fn revoke(writer: &Writer, link: &Link) {
    if let Some(id) = writer.lease() {
        let call = link.unary::<_, ()>(REVOKE, LeaseRevokeRequest { id }, MetadataMap::new());
        // After a failure, the lease expires.
        _ = timeout(REVOKE_TIME, call).await;
    }
}

/// Whether writes go without a number after this failure of OpenWriter. A limit for leases must not stop them.
pub(crate) fn refuses_writer(status: &Status) -> bool {
    let error = Error::from_status(status);
    let is_lasting = !error.may_pass() && !matches!(error, Error::Unauthenticated(_));
    is_lasting || is_unserved(status) || error.reason() == Reason::TooManyRequests
}

/// One call, through all its attempts.
struct Call<Q> {
    session: Arc<Session>,
    path: &'static str,
    message: Q,
    metadata: MetadataMap,
    grant: Option<Grant>,
    write: Option<Attempts>,
    patience: Patience,
}

impl<Q: Message + Clone + 'static> Call<Q> {
    async fn run<A: Message + Default + 'static>(mut self) -> Result<Response<A>, Error> {
        let (mut trouble, mut backoff) = (silent().message().to_owned(), Backoff::default());
        let limit = self.session.setup.settings.timeout;
        let fence = self.grant.clone().filter(|_| self.write.is_some());
        let attempts = async {
            loop {
                match self.attempt().await {
                    Ok(response) => return Ok(response),
                    Err((error, Next::End)) => return Err(error),
                    Err((error, Next::Undecided)) if !error.may_pass() => return Err(error),
                    Err((error, _)) => trouble = error.detail(),
                }
                backoff.pause().await;
            }
        };
        let ended = tokio::select! {
            biased;
            ended = attempts => Some(ended),
            error = fence_ended(fence) => Some(Err(error)),
            () = sleep(limit) => None,
        };
        ended.unwrap_or(Err(Error::Unavailable(trouble)))
    }

    async fn attempt<A: Message + Default + 'static>(
        &mut self,
    ) -> Result<Response<A>, (Error, Next)> {
        let mut metadata = self.metadata.clone();
        let prepared = self.prepare(&mut metadata).await;
        let (link, is_repeatable) = prepared.map_err(|error| (error, Next::Undecided))?;
        let Call { session, path, message, write, patience, .. } = self;
        let answer = if is_repeatable {
            session.send(&link, path, message.clone(), metadata, patience).await
        } else {
            let call = link.unary(path, message.clone(), metadata);
            session.while_checking(&link.connection, patience, call).await
        };
        match answer {
            Ok(response) => {
                write.as_ref().inspect(|it| it.note_success());
                Ok(response)
            }
            Err(status) => match write.as_ref().map(|it| it.note_failure(&status)) {
                Some(Next::Anew) => Err((Error::from_status(&status), Next::Anew)),
                next => Err((
                    session.failed(&link.connection, &status),
                    next.unwrap_or(Next::Undecided),
                )),
            },
        }
    }

    /// Returns the link for an attempt, and whether that may be repeated. A write adds its number to `metadata`.
    async fn prepare(&mut self, metadata: &mut MetadataMap) -> Result<(Link, bool), Error> {
        let Call { session, grant, write, patience, .. } = self;
        if write.is_some() {
            // The writer's lease belongs to a cluster, which the first connection finds.
            if session.route.home().is_none() {
                session.logged_in(patience).await?;
            }
            session.prepare_write(patience).await?;
        }
        let link = session.logged_in(patience).await?;
        grant.as_ref().map_or(Ok(()), Grant::check_fence)?;
        Ok((link, write.as_ref().map_or(Ok(true), |write| write.begin(metadata))?))
    }
}

/// Waits until a fenced write is of no more use. A response that is under way says more, so that gets a moment.
async fn fence_ended(grant: Option<Grant>) -> Error {
    let Some(grant) = grant else { return std::future::pending().await };
    grant.view.wait_for(|state| state.loss.as_ref().map(drop)).await;
    loop {
        sleep(CHECK_AFTER).await;
        if let Err(loss) = grant.check_fence() {
            return loss.into();
        }
    }
}
