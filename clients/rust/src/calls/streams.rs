//! The calls that last, such as watches. They are repeated through every outage.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryFutureExt};
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::sleep;
use tonic::Status;

use super::{Backoff, Patience};
use crate::error::Error;
use crate::flight::locked;
use crate::link::{Link, is_from_stray};
use crate::machine::with_jitter;
use crate::route::silent;
use crate::session::Session;

/// The longest pause. A stream is repeated through a whole outage, each time on a new connection.
const MAX_STREAM_PAUSE: Duration = Duration::from_secs(3);
/// A member sends a heartbeat after 2 s.
const MAX_SILENCE: Duration = Duration::from_secs(5);

impl Session {
    /// The backoff for a stream that is repeated without a time limit.
    pub fn stream_backoff(&self) -> Backoff {
        let seed = (self.setup.clock)();
        Backoff { longest: with_jitter(MAX_STREAM_PAUSE, seed), last: None }
    }

    /// Opens a stream whose messages include the empty heartbeats. It ends if it should simply be opened again, as
    /// when the client has left the cluster of this `generation`.
    pub fn answers<Q, A>(
        self: &Arc<Self>,
        generation: u64,
        path: &'static str,
        request: Q,
    ) -> BoxStream<'static, Result<A, Error>>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let session = self.clone();
        let open = async move {
            let mut patience = session.first_patience();
            let (link, permit) = session.link_with_room(&mut patience).await?;
            let open = |request| read(&link, link.streaming(path, stream::iter([request])));
            let opening = async {
                match open(request.clone()).await {
                    Err(status) if is_from_stray(&status) => open(request).await,
                    opened => opened,
                }
            };
            let answers = session.while_checking(&link.connection, &mut patience, opening).await;
            let answers = answers.map_err(|status| session.failed(&link.connection, &status))?;
            Ok(stream::unfold(
                (session, link, permit, answers),
                move |(session, link, permit, mut answers)| async move {
                    let answer = match read(&link, async { Ok(answers.next().await) }).await {
                        _ if session.route.generation() != generation => return None,
                        // etcd sends no heartbeats.
                        Err(_) if !link.connection.is_holdfast() => return None,
                        Err(silence) => Err(silence),
                        Ok(answer) => answer?,
                    };
                    let answer = answer.map_err(|status| session.failed(&link.connection, &status));
                    Some((answer, (session, link, permit, answers)))
                },
            ))
        };
        open.try_flatten_stream().take_until(self.closing()).boxed()
    }

    /// Passes the answers of a streaming call to `receive`, and repeats the call after every outage with the request
    /// as `receive` has left it. Returns the error that trying again does not cure.
    pub async fn follow<Q, A>(
        self: &Arc<Self>,
        path: &'static str,
        first: Q,
        mut receive: impl FnMut(&mut Q, A),
    ) -> Error
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let (mut request, mut generation, mut backoff) = (first.clone(), 0, self.stream_backoff());
        while !self.is_closing() {
            if std::mem::replace(&mut generation, self.route.generation()) != generation {
                request = first.clone();
            }
            let mut answers = self.answers(generation, path, request.clone());
            while let Some(answer) = answers.next().await {
                match answer {
                    Ok(answer) => receive(&mut request, answer),
                    Err(error) if error.may_pass() || error.is_alarm() => break,
                    Err(error) => return error,
                }
            }
            backoff.pause().await;
        }
        Error::Closed
    }

    /// A connection that is full of lasting streams is left to them.
    async fn link_with_room(
        self: &Arc<Self>,
        patience: &mut Patience,
    ) -> Result<(Link, OwnedSemaphorePermit), Error> {
        loop {
            let link = self.logged_in(patience).await?;
            if let Ok(permit) = link.connection.lasting_streams.clone().try_acquire_owned() {
                return Ok((link, permit));
            }
            locked(&self.calls).shared.take_if(|(it, _)| Arc::ptr_eq(it, &link.connection));
        }
    }
}

/// Waits for the next step of a stream, until its member counts as silent.
async fn read<T>(link: &Link, step: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::select! {
        biased;
        step = step => step,
        () = link.connection.until_abandoned() => Err(silent()),
        () = sleep(MAX_SILENCE) => Err(silent()),
    }
}
