//! The thread for calls, listings and watches.
//!
//! The application chooses how large those are, so they never run on the thread that renews and announces losses. A
//! client that only takes locks does not start it.

use std::io;
use std::sync::{Arc, Mutex, Weak, mpsc};

use log::Level;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::flight::locked;
use crate::session::Session;

/// Clients on a runtime of the application share one, because there may be thousands of them.
static SHARED: Mutex<Weak<Worker>> = Mutex::new(Weak::new());

/// Dropping it ends the thread with its tasks.
pub(crate) struct Worker {
    runtime: Handle,
    process: u32,
    _stop: oneshot::Sender<()>,
}

impl Worker {
    #[allow(
        clippy::disallowed_methods,
        reason = "a simulation passes its runtime and connector instead"
    )]
    fn start() -> io::Result<Arc<Worker>> {
        let (started, start) = mpsc::channel();
        let (stop, stopped) = oneshot::channel();
        // The runtime is built on its thread, because dropping one in an asynchronous caller panics.
        std::thread::Builder::new().name("holdfast-calls".to_owned()).spawn(move || {
            let runtime = match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime,
                Err(error) => return drop(started.send(Err(error))),
            };
            _ = started.send(Ok(runtime.handle().clone()));
            _ = runtime.block_on(stopped);
            // A name lookup that hangs must not keep the thread.
            runtime.shutdown_background();
        })?;
        let runtime = start.recv().map_err(io::Error::other)??;
        Ok(Arc::new(Worker { runtime, process: std::process::id(), _stop: stop }))
    }

    fn shared() -> io::Result<Arc<Worker>> {
        // A forked child has neither the thread that holds the mutex nor that of its parent's worker.
        let Ok(mut shared) = SHARED.try_lock() else { return Worker::start() };
        let running = shared.upgrade().filter(|worker| worker.process == std::process::id());
        let worker = running.map_or_else(Worker::start, Ok)?;
        *shared = Arc::downgrade(&worker);
        Ok(worker)
    }
}

impl Session {
    /// The runtime for all work whose size the application chooses.
    pub fn worker(&self) -> Handle {
        let mut worker = locked(&self.worker);
        if worker.is_none() && self.setup.has_worker && self.status.borrow().closed.is_none() {
            let start = if self.setup.runtime.is_some() { Worker::shared } else { Worker::start };
            match start() {
                Ok(started) => *worker = Some(started),
                Err(error) => {
                    let text = format_args!(
                        "cannot start a thread, so large calls can delay renewals: {error}; raise the limits for threads and files"
                    );
                    self.events.emit(Level::Warn, "no_thread", text);
                }
            }
        }
        worker.as_ref().map_or(&self.runtime, |worker| &worker.runtime).clone()
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use tokio::io::DuplexStream;

    use super::*;
    use crate::{Client, Config, Error};

    /// The name of the thread that has the connection of `call`, and so decodes its answers.
    async fn thread_of<T>(call: impl AsyncFnOnce(&Client) -> Result<T, Error>) -> String {
        let (dialled, mut threads) = tokio::sync::mpsc::unbounded_channel();
        let hangs = move |_| {
            _ = dialled.send(thread::current().name().unwrap().to_owned());
            std::future::pending::<io::Result<DuplexStream>>()
        };
        let client = Config::default().connector(hangs).build().unwrap();
        client.session().unwrap().route.follow("1-1");
        tokio::select! {
            biased;
            name = threads.recv() => name.unwrap(),
            _ = call(&client) => panic!("the call has not connected"),
        }
    }

    #[tokio::test]
    async fn keys_and_watches_stay_off_the_thread_that_renews() {
        let renewing = thread_of(async |hf| hf.lock("a").acquire().await).await;
        assert_ne!(thread_of(async |hf| hf.get("a").await).await, renewing);
        assert_ne!(thread_of(async |hf| hf.put("a", "v").await).await, renewing);
        assert_ne!(thread_of(async |hf| hf.list("a").await).await, renewing);
        assert_ne!(thread_of(async |hf| hf.queue("a").await).await, renewing);
        assert_ne!(thread_of(async |hf| hf.watch("a")?.next().await).await, renewing);
        assert_ne!(thread_of(async |hf| hf.observe("a")?.next().await).await, renewing);
    }
}
