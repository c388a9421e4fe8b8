//! Calls beside the session's stream. They use its connection, and so move to another member when it does.
//!
//! Each runs on the session's runtime, so that callers need none.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use prost::Message;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::Response;
use tonic::metadata::MetadataMap;

use crate::error::Error;
use crate::link::Link;
use crate::machine::Event;
use crate::session::Session;

/// The pause before a call is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Whether a call may be repeated after an unknown outcome.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Effect {
    Reads,
    /// The first attempt could take effect later, and overwrite what the caller writes next.
    Writes,
}

/// A task that ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Task<T>(JoinHandle<T>);

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Session {
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        Task(self.runtime.spawn(work))
    }

    /// Runs `work` within the client's time limit.
    pub async fn within<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        let limit = self.setup.settings.timeout;
        match (&mut self.spawn(async move { timeout(limit, work).await }).0).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(self.status.borrow().unavailable()),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => Err(Error::Closed),
        }
    }

    /// Waits until the session is attached. The receiver changes when it leaves that connection.
    pub async fn attached(&self) -> Result<(Link, watch::Receiver<Option<Link>>), Error> {
        self.handle(Event::Start);
        let (mut links, mut status) = (self.link.subscribe(), self.status.subscribe());
        loop {
            let link = links.borrow_and_update().clone();
            if let Some(link) = link {
                return Ok((link, links));
            }
            let (is_closed, refusal) = {
                let status = status.borrow_and_update();
                (status.closed.is_some(), status.refusal.clone())
            };
            if let Some(error) = is_closed.then_some(Error::Closed).or(refusal) {
                return Err(error);
            }
            tokio::select! {
                biased;
                _ = links.changed() => {}
                _ = status.changed() => {}
            }
        }
    }

    pub async fn call<Q, A>(
        self: &Arc<Self>,
        path: &'static str,
        effect: Effect,
        message: Q,
        metadata: MetadataMap,
    ) -> Result<Response<A>, Error>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let session = self.clone();
        self.within(async move {
            loop {
                let (link, mut links) = session.attached().await?;
                let error = tokio::select! {
                    biased;
                    answer = link.unary(path, message.clone(), metadata.clone()) => match answer {
                        Ok(answer) => return Ok(answer),
                        Err(status) => Error::from_status(&status),
                    },
                    _ = links.changed(), if effect == Effect::Reads => continue,
                };
                let is_unknown = matches!(error, Error::Unavailable(_));
                if !(error.is_transient() || is_unknown && effect == Effect::Reads) {
                    return Err(error);
                }
                sleep(RETRY_PAUSE).await;
            }
        })
        .await
    }

    /// Passes the answers of a streaming call to `receive`, and repeats the call after every outage with the request
    /// as `receive` has left it. Returns the error that trying again does not cure.
    pub async fn follow<Q, A>(
        &self,
        path: &'static str,
        mut request: Q,
        mut receive: impl FnMut(&mut Q, A),
    ) -> Error
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        loop {
            let (link, mut links) = match self.attached().await {
                Ok(attached) => attached,
                Err(error) if error.is_alarm() => {
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
                Err(error) => return error,
            };
            let ended = async {
                let mut answers = link.streaming(path, stream::iter([request.clone()])).await?;
                while let Some(answer) = answers.next().await {
                    receive(&mut request, answer?);
                }
                Ok(())
            };
            let ended = tokio::select! {
                biased;
                _ = links.changed() => continue,
                ended = ended => ended.map_err(|status| Error::from_status(&status)),
            };
            match ended {
                Ok(()) | Err(Error::Unavailable(_)) => {}
                Err(error) if error.is_transient() || error.is_alarm() => {}
                Err(error) => return error,
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// The changes that a task reports, until its error.
///
/// The task never waits for the reader: unread answers would stall the connection, and with it the renewals. A reader
/// that falls behind skips the oldest changes.
#[derive(Debug)]
pub(crate) struct Changes<T> {
    receiver: broadcast::Receiver<T>,
    task: Task<Error>,
    error: Option<Error>,
}

impl<T: Clone + PartialEq + Send + 'static> Changes<T> {
    /// Starts `work` with the function that reports a value. One that equals the last is no change.
    pub fn spawn<F>(
        session: &Session,
        capacity: usize,
        work: impl FnOnce(Box<dyn FnMut(T) + Send>) -> F,
    ) -> Changes<T>
    where
        F: Future<Output = Error> + Send + 'static,
    {
        let ((sender, receiver), mut last) = (broadcast::channel(capacity), None);
        let report = move |value: T| {
            if last.replace(value.clone()).as_ref() != Some(&value) {
                // Without a reader, the task is about to end.
                _ = sender.send(value);
            }
        };
        Changes { receiver, task: session.spawn(work(Box::new(report))), error: None }
    }

    pub async fn next(&mut self) -> Result<T, Error> {
        loop {
            match (self.receiver.recv().await, &self.error) {
                (Ok(value), _) => return Ok(value),
                (Err(RecvError::Lagged(_)), _) => {}
                (Err(RecvError::Closed), Some(error)) => return Err(error.clone()),
                (Err(RecvError::Closed), None) => {
                    self.error = Some((&mut self.task.0).await.unwrap_or(Error::Closed));
                }
            }
        }
    }
}
