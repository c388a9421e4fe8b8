//! A request for one or several locks, from its description to its grant.

use std::panic::Location;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::client::Client;
use crate::error::Error;
use crate::held::{Held, Ticket};
use crate::hook::Trace;
use crate::machine::{Asked, Wish};
use crate::pb::holdfast::Kind;
use crate::pb::holdfast::session_request::Want;
use crate::work::{Role, refuse_deadlock};

/// How long `run` waits for the release after a try. It is enough to leave a member that has stalled.
const RELEASE_TIME: Duration = Duration::from_secs(3);

/// Describes the locks to take. [`run`](Request::run) or [`acquire`](Request::acquire) takes them.
///
/// Requests are granted in the order of their arrival. A waiter keeps its position through outages, and queues again if
/// its lease ends. It fails if another client removes its entry. Dropping the future of a waiter leaves the queue.
///
/// After 30 s, a waiter logs the warning `holdfast_client::waiting`. That names the holder, the line that has made the
/// request, and the locks of the enclosing calls of `run`, so two such warnings show a deadlock. A holder that has kept
/// others waiting for 10 s logs `holdfast_client::blocking` once, with its label and the line that has taken the lock.
///
/// ```no_run
/// # async fn example(hf: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// let held = hf.lock("account/7")
///     .and(hf.read("rates"))
///     .and(hf.semaphore("memory", 64).weight(8))
///     .acquire()
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
#[must_use = "a request does nothing before `run` or `acquire`"]
pub struct Request {
    pub(crate) client: Client,
    pub(crate) wish: Wish,
    pub(crate) role: Role,
    pub(crate) site: &'static Location<'static>,
    /// A task of the library makes it, so the hook must not run for it.
    pub(crate) is_background: bool,
}

impl Request {
    #[track_caller]
    pub(crate) fn new(client: Client) -> Request {
        let wish = Wish { kind: Kind::Lock, ..Wish::default() };
        Request { client, wish, role: Role::Job, site: Location::caller(), is_background: false }
    }

    pub(crate) fn of_kind(mut self, kind: Kind) -> Request {
        self.wish.kind = kind;
        self
    }

    pub(crate) fn standby(mut self) -> Request {
        (self.wish.persistent, self.wish.is_endless) = (true, true);
        Request { role: Role::Standby, ..self }
    }

    pub(crate) fn and_name(mut self, name: &[u8], limit: u32) -> Request {
        let name = Bytes::copy_from_slice(name);
        self.wish.wants.push(Want { name, weight: 1, limit, value: Bytes::new() });
        self
    }

    /// Also takes the names of `other`, up to 16 in total. All are granted together with one token. If both have a
    /// [`wait`](Request::wait), the shorter counts. If both have a [`label`](Request::label), the first counts.
    ///
    /// Such requests cannot deadlock each other. But one occupies its free names while it waits for the others, so it
    /// can deadlock with code that takes the same locks one inside the other, even in sorted order.
    pub fn and(mut self, other: Request) -> Request {
        self.wish.wants.extend(other.wish.wants);
        self.wish.wait = self.wish.wait.into_iter().chain(other.wish.wait).min();
        self.wish.plain_keys |= other.wish.plain_keys;
        if self.wish.label.is_empty() {
            self.wish.label = other.wish.label;
        }
        self
    }

    /// Names this request, for example by a trace id or an order, in at most 256 bytes. A longer label fails the request with
    /// [`Error::Invalid`].
    ///
    /// Every user who may read the lock sees the label beside the owner: in [`Error::Busy`], in warnings, in
    /// `holdfast locks show`, and in the history. [`Config::on_lock`](crate::Config::on_lock) can set it for all requests.
    pub fn label(mut self, label: impl Into<String>) -> Request {
        self.wish.label = label.into();
        self
    }

    /// Takes this many permits of the last name.
    pub fn weight(mut self, weight: u32) -> Request {
        if let Some(want) = self.wish.wants.last_mut() {
            want.weight = weight;
        }
        self
    }

    /// Sets the value of the key of the last name, which others can read.
    pub fn value(mut self, value: impl AsRef<[u8]>) -> Request {
        if let Some(want) = self.wish.wants.last_mut() {
            want.value = Bytes::copy_from_slice(value.as_ref());
        }
        self
    }

    /// Gives up after this time, with [`Error::Busy`], or with [`Error::Unavailable`] during an outage. Zero takes
    /// the locks only if they are free. The default is to wait without a limit.
    pub fn wait(mut self, limit: Duration) -> Request {
        self.wish.wait = Some(limit);
        self
    }

    /// Names the keys `NAME/LEASE`, exactly as etcd does. This is for exclusive locks only, and a client can then have
    /// only one request for a name at a time.
    pub fn plain_keys(mut self) -> Request {
        self.wish.plain_keys = true;
        self
    }

    /// Takes the locks, runs `work`, and releases them. A loss drops `work` where it waits.
    ///
    /// After a try, which has a [`wait`](Request::wait) of zero, it waits up to 3 s for the release, so that the next try of
    /// any client finds the locks free.
    ///
    /// # Errors
    ///
    /// Those of [`Request::acquire`]. [`Error::Lost`] if the locks were lost before `work` returned, even if it did.
    pub async fn run<T>(self, work: impl AsyncFnOnce(Held) -> T) -> Result<T, Error> {
        let is_try = self.wish.wait == Some(Duration::ZERO);
        let held = self.acquire().await?;
        let view = held.view.clone();
        let output = held.clone().supervise(work(held)).await?;
        if is_try {
            view.await_release(RELEASE_TIME).await;
        }
        Ok(output)
    }

    /// Takes the locks, and returns their guard. The caller must stop its work at a loss: see [`Held`].
    ///
    /// # Errors
    ///
    /// [`Error::Busy`] or [`Error::Unavailable`] after [`Request::wait`]; [`Error::Lost`] if the waiter was removed;
    /// a refusal of the cluster. [`Error::Invalid`], also if it would wait without a limit for the enclosing work of `run`,
    /// `lead`, `shards` or `once`.
    pub async fn acquire(self) -> Result<Held, Error> {
        refuse_deadlock(&self)?;
        self.enter()?.granted().await
    }

    /// Takes the locks if they are free, and returns `None` if not. Dropping a guard cannot wait, so end with
    /// [`Held::release`] if another try may follow at once.
    ///
    /// # Errors
    ///
    /// As [`Request::acquire`], except for [`Error::Busy`].
    pub async fn try_acquire(self) -> Result<Option<Held>, Error> {
        match self.wait(Duration::ZERO).acquire().await {
            Err(Error::Busy(_)) => Ok(None),
            other => other.map(Some),
        }
    }

    /// Enters the queue now, for a caller that wants to see requests to leave while it waits.
    ///
    /// # Errors
    ///
    /// Only in a forked child that cannot start its session. [`Waiter::granted`] has the others.
    pub fn enter(self) -> Result<Waiter, Error> {
        let (ticket, trace) = Ticket::enter(self)?;
        Ok(Waiter { ticket: Arc::new(ticket), trace })
    }
}

/// A request in its queue. Dropping it leaves, unless a [`Held`] came from it.
#[derive(Debug)]
#[must_use = "dropping a waiter leaves the queue"]
pub struct Waiter {
    pub(crate) ticket: Arc<Ticket>,
    /// Dropped after the ticket.
    trace: Option<Arc<Trace>>,
}

impl Waiter {
    /// Waits for the grant. The locks stay until both the guard and this waiter are dropped.
    ///
    /// # Errors
    ///
    /// As [`Request::acquire`].
    pub async fn granted(&self) -> Result<Held, Error> {
        Held::granted(&self.ticket, self.trace.as_ref()).await
    }

    /// As [`Grant::asked`](crate::Grant::asked).
    pub async fn asked(&self) -> Asked {
        self.ticket.view.asked().await
    }
}
