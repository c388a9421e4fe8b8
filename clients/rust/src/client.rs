//! The client: the owner of one session and of its thread.

use std::fmt;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, mpsc};
use std::time::Duration;

use tokio::sync::watch;

use crate::config::Config;
use crate::error::Error;
use crate::machine::{Closed, Event, Status};
use crate::pb::holdfast::Lock;
use crate::redirect::{self, Outsider};
use crate::request::Request;
use crate::session::{Session, Setup};
use crate::work::Role;

/// How long dropping the last handle waits for the session to close. Without that, a program that ends would keep its
/// locks until their lease expires. It is enough to leave a member that has stalled.
const DROP_TIMEOUT: Duration = Duration::from_secs(3);
/// It leaves 3 of the 10 s of `docker stop` to cancel the remaining work and to end the session.
const DEFAULT_DRAIN: Duration = Duration::from_secs(7);
/// How long closing waits for guards after their grace.
pub(crate) const GUARD_TIMEOUT: Duration = Duration::from_secs(5);
/// More than a session has holds, so that callbacks which block delay neither other callbacks nor a new connection.
const MAX_BLOCKING_THREADS: usize = 16_384;

/// A session with a cluster, which carries all locks of a process. Clones share it.
///
/// The session is renewed on a thread of its own, so a busy or blocked program keeps its locks. Tasks that share a
/// client exclude each other like any two clients: there is no re-entry, so pass the [`Held`](crate::Held) instead.
/// In a forked child, the parent's locks are invalid and the client opens a new session.
///
/// Dropping the last clone and guard closes the session, and blocks for up to 3 s to do so.
#[derive(Clone)]
pub struct Client {
    session: Arc<Session>,
    /// `None` in the client's own tasks, which must not keep it open.
    owner: Option<Arc<Owner>>,
}

struct Owner {
    session: Arc<Session>,
    /// Disconnects when the session's thread has finished. `None` on the caller's runtime.
    finished: Option<Mutex<mpsc::Receiver<()>>>,
    /// The client of a forked child.
    successor: OnceLock<Result<Client, Error>>,
    outsider: Outsider,
}

impl Client {
    /// Connects with the settings of [`Config::from_env`].
    ///
    /// # Errors
    ///
    /// Those of [`Config::from_env`] and [`Config::connect`].
    pub async fn from_env() -> Result<Client, Error> {
        Config::from_env()?.connect().await
    }

    pub(crate) fn start(setup: Setup) -> Result<Client, Error> {
        let (session, finished) = match setup.runtime.clone() {
            Some(runtime) => {
                let session = Session::new(setup, runtime);
                session.runtime.spawn(session.clone().run());
                (session, None)
            }
            None => {
                let failed = |error| Error::Unavailable(format!("cannot start a thread: {error}"));
                let (session, finished) = start_thread(setup).map_err(failed)?;
                (session, Some(Mutex::new(finished)))
            }
        };
        let owner = Owner {
            session: session.clone(),
            finished,
            successor: OnceLock::new(),
            outsider: Outsider::default(),
        };
        owner.outsider.note(&session.setup.settings.endpoints);
        Ok(Client { session, owner: Some(Arc::new(owner)) })
    }

    /// A request for the exclusive lock `name`. It shares its queue with `etcdctl lock` and `holdfast lock`.
    #[track_caller]
    pub fn lock(&self, name: impl AsRef<[u8]>) -> Request {
        self.semaphore(name, 1)
    }

    /// A request for a read lock. Readers hold together, and [`Client::lock`] is the writer. No reader overtakes a
    /// writer, so a task that reads twice can wait for itself.
    #[track_caller]
    pub fn read(&self, name: impl AsRef<[u8]>) -> Request {
        self.semaphore(name, u32::MAX)
    }

    /// A request for one of `limit` permits, or for more with [`Request::weight`].
    #[track_caller]
    pub fn semaphore(&self, name: impl AsRef<[u8]>, limit: u32) -> Request {
        Request::new(self.clone()).and_name(name.as_ref(), limit)
    }

    /// A request for up to 16 exclusive locks at once. [`Request::and`] combines other kinds, and explains when such a
    /// request can deadlock.
    #[track_caller]
    pub fn all(&self, names: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Request {
        let empty = Request::new(self.clone());
        names.into_iter().fold(empty, |request, name| request.and_name(name.as_ref(), 1))
    }

    /// Waits until the session is attached to a member.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] after [`Config::timeout`], with the failure of each endpoint. Rejected credentials fail at
    /// once.
    pub async fn ready(&self) -> Result<(), Error> {
        let session = self.session()?;
        let task = session.clone();
        session.within(async move { task.attached().await.map(drop) }).await
    }

    /// Follows the session's lease, renewals and outages. Clone what you borrow from it: the session waits for a borrow.
    pub fn status(&self) -> watch::Receiver<Status> {
        self.session().unwrap_or(&self.session).status.subscribe()
    }

    /// The time on the clock of [`Status`], which is `CLOCK_BOOTTIME` unless [`Config::clock`] has replaced it.
    pub fn now(&self) -> Duration {
        (self.session.setup.clock)()
    }

    /// Whether a member has confirmed the session in time, for a readiness probe. A client that has no session begins
    /// to open one. It is false from the start of a [close](Client::close).
    pub fn is_connected(&self) -> bool {
        self.session().is_ok_and(|session| {
            session.handle(Event::Start);
            let now = self.now() + session.grace();
            let status = session.status.borrow();
            let is_confirmed = status.lease.is_some_and(|lease| now < lease.until());
            status.endpoint.is_some() && is_confirmed && !session.is_draining()
        })
    }

    /// Who holds a lock, a semaphore or an election, and who waits: the first 1,000 queue entries, and the number of
    /// all. `holders` includes an exclusive holder too.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] after [`Config::timeout`]; a refusal of the cluster.
    pub async fn queue(&self, name: impl AsRef<[u8]>) -> Result<Lock, Error> {
        self.session()?.queue(name.as_ref().to_vec().into()).await
    }

    /// Replaces the endpoints for all later connections. The session and its holds continue.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] for a malformed endpoint, or none.
    pub fn set_endpoints(
        &self,
        endpoints: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<(), Error> {
        let endpoints: Vec<String> = endpoints.into_iter().map(Into::into).collect();
        let endpoints = redirect::target(&endpoints)?.map_or(endpoints, |member| vec![member]);
        let urls = crate::config::urls(&endpoints, self.session.setup.scheme)?;
        if let Some(owner) = &self.owner {
            owner.outsider.note(&endpoints);
        }
        self.session().map(|session| session.set_endpoints(endpoints, urls))
    }

    /// Replaces the credentials for the next authentication. Call it before the old ones stop working. A session stays
    /// with the user who opened it, for as long as that user can authenticate. The password also replaces a password
    /// file.
    ///
    /// # Errors
    ///
    /// Only in a forked child that cannot start its session.
    pub fn set_login(
        &self,
        user: impl Into<String>,
        password: impl Into<String>,
    ) -> Result<(), Error> {
        self.session().map(|session| session.set_login(user.into(), password.into()))
    }

    /// Lets running work of [`Client::once`] finish for up to 7 s, and then cancels all work. When all guards are
    /// dropped, it ends the session.
    ///
    /// Waits, retry pauses, leader loops, shards and groups end at once, and new requests fail with [`Error::Closed`].
    /// Until the work is cancelled, a job that holds its locks continues as usual, and so do reads, writes and watches.
    /// The work of `run` may also take further locks and call `once`, but only in its own task, because the library
    /// cannot attribute other requests. Dropping this future does not stop the close.
    ///
    /// # Errors
    ///
    /// [`Error::StillHeld`] if a guard outlives its cancellation by [`Config::grace`] and five more seconds.
    /// [`Error::Unavailable`] if no member responds within 5 s; the locks then end with their lease.
    pub async fn close(&self) -> Result<Closed, Error> {
        self.drain_and_close(DEFAULT_DRAIN, |role| role == Role::Once).await
    }

    /// As [`Client::close`], but all work that runs under a lock or `once` has the time `drain` to finish. With zero, it
    /// is cancelled at once, even during the drain of another call.
    ///
    /// # Errors
    ///
    /// As [`Client::close`].
    pub async fn close_after(&self, drain: Duration) -> Result<Closed, Error> {
        self.drain_and_close(drain, |_| true).await
    }

    async fn drain_and_close(
        &self,
        drain: Duration,
        is_awaited: fn(Role) -> bool,
    ) -> Result<Closed, Error> {
        let session = self.session()?;
        if !drain.is_zero() && !session.running_jobs(is_awaited).is_empty() {
            session.drain(drain, is_awaited);
            session.closing().await;
        }
        session.close();
        if let Some(owner) = &self.owner {
            owner.outsider.forget();
        }
        let (mut status, limit) = (session.status.subscribe(), session.grace() + GUARD_TIMEOUT);
        let mut patience = session.spawn(async move { tokio::time::sleep(limit).await });
        let is_still_held = async { patience.join().await.is_ok() && session.has_places() };
        let closed = tokio::select! {
            biased;
            closed = status.wait_for(|status| status.closed.is_some()) => {
                closed.ok().and_then(|status| status.closed.clone()).expect("the session has the sender")
            }
            true = is_still_held => return Err(Error::StillHeld),
        };
        session.ended().await;
        closed
    }

    /// The session of this process.
    pub(crate) fn session(&self) -> Result<&Arc<Session>, Error> {
        if !self.session.is_inherited() {
            return Ok(&self.session);
        }
        let successor = self.owner.as_ref().ok_or(Error::Closed)?.successor.get_or_init(|| {
            let setup = &self.session.setup;
            if setup.runtime.is_some() {
                let text = "this client runs on its parent process's runtime: create a new one";
                return Err(Error::Invalid(text.to_owned()));
            }
            Client::start(self.session.inherited_setup())
        });
        successor.as_ref().map_err(Error::clone)?.session()
    }

    /// A handle for a task of the client itself.
    pub(crate) fn unowned(&self) -> Result<Client, Error> {
        Ok(Client { session: self.session()?.clone(), owner: None })
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let endpoints = &self.session.setup.settings.endpoints;
        formatter.debug_struct("Client").field("endpoints", endpoints).finish_non_exhaustive()
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.outsider.forget();
        if self.session.is_inherited() {
            // Its channel may have been in use by a thread that this process does not have.
            return std::mem::forget(self.finished.take());
        }
        self.session.close();
        if let Some(finished) = &mut self.finished {
            _ = finished
                .get_mut()
                .unwrap_or_else(PoisonError::into_inner)
                .recv_timeout(DROP_TIMEOUT);
            self.session.events.flush();
        }
    }
}

#[allow(clippy::disallowed_methods, reason = "a simulation passes its runtime instead")]
fn start_thread(setup: Setup) -> std::io::Result<(Arc<Session>, mpsc::Receiver<()>)> {
    let ((started, start), (finish, finished)) = (mpsc::channel(), mpsc::channel());
    // The runtime is built on its thread, because dropping one in an asynchronous caller panics.
    std::thread::Builder::new().name("holdfast-client".to_owned()).spawn(move || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = match builder.enable_all().max_blocking_threads(MAX_BLOCKING_THREADS).build()
        {
            Ok(runtime) => runtime,
            Err(error) => return drop(started.send(Err(error))),
        };
        let session = Session::new(setup, runtime.handle().clone());
        _ = started.send(Ok(session.clone()));
        runtime.block_on(session.run());
        // A name lookup that hangs must not keep the thread.
        runtime.shutdown_background();
        drop::<mpsc::Sender<()>>(finish);
    })?;
    Ok((start.recv().map_err(std::io::Error::other)??, finished))
}
