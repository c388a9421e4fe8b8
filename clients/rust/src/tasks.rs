//! Tasks on the client's runtimes, so that callers need none.

use tokio::sync::broadcast::{self, error::RecvError};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::error::Error;
use crate::session::Session;
use crate::work::note_result;

/// A task that ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Task<T>(JoinHandle<T>);

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Session {
    /// Runs `work` beside the renewals, so each of its steps must be short.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        Task(self.runtime.spawn(work))
    }

    /// Runs `work` whose size the application chooses.
    pub fn spawn_on_worker<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        Task(self.worker().spawn(work))
    }

    /// Runs `work` within the client's time limit.
    pub async fn within<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        let limit = self.setup.settings.timeout;
        let ended = self.spawn(async move { timeout(limit, work).await }).join().await?;
        note_result(ended.unwrap_or_else(|_| Err(self.status.borrow().unavailable())))
    }
}

impl<T> Task<T> {
    /// Waits for the result, which can be taken once.
    pub async fn join(&mut self) -> Result<T, Error> {
        (&mut self.0).await.map_err(|error| match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => Error::Closed,
        })
    }
}

/// The changes that a task reports, until its error.
///
/// The task never waits for the reader. A reader that falls behind skips the oldest changes.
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
        Changes { receiver, task: session.spawn_on_worker(work(Box::new(report))), error: None }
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
