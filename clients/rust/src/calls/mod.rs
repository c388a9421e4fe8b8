//! The calls beside the session: their connection, time limits and retries.
//!
//! They share a connection and a thread of their own, so that no large value or unread stream delays a renewal.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryFutureExt};
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};

use crate::error::Error;
use crate::flight::{Flight, locked};
use crate::held::Grant;
use crate::link::{Connection, Link, is_from_stray, is_spent};
use crate::machine::with_jitter;
use crate::pb::holdfast::{GetRequest, GetResponse, Lock, Reason};
use crate::route::{Purpose, silent};
use crate::session::Session;

const FIRST_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// The same for a stream. It is repeated through a whole outage, each time on a new connection.
const MAX_STREAM_PAUSE: Duration = Duration::from_secs(3);
/// A member sends a heartbeat after 2 s.
const MAX_SILENCE: Duration = Duration::from_secs(5);
/// Proxies and firewalls drop idle connections, which would leave the next write in doubt.
const MAX_IDLE: Duration = Duration::from_secs(30);

/// Whether a call may be repeated after an unknown outcome.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Effect {
    Reads,
    /// The first attempt could take effect later, and overwrite what the caller writes next.
    Writes,
}

#[derive(Default)]
pub(crate) struct Calls {
    /// With the time of its last use.
    pub shared: Option<(Arc<Connection>, Instant)>,
    /// The index of the endpoint for the next connection.
    pub endpoint: usize,
    /// Since when calls have had no answer. Their callers may give up before a call's own limit.
    asked_at: Option<Instant>,
    connecting: Flight<Result<Arc<Connection>, Error>>,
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
    /// The backoff for a stream that is repeated without a time limit.
    pub fn stream_backoff(&self) -> Backoff {
        let seed = (self.setup.clock)();
        Backoff { longest: with_jitter(MAX_STREAM_PAUSE, seed), last: None }
    }

    /// Makes a call within the client's time limit. With a `holder`, each attempt needs that to be valid.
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
        let (session, (grant, metadata)) = (self.clone(), holder.unzip());
        let call = async move {
            let (mut trouble, mut backoff) = (silent().message().to_owned(), Backoff::default());
            // The connection on which a write is in doubt.
            let mut written = None;
            let attempts = async {
                loop {
                    let attempt = async {
                        let link = session.logged_in().await?;
                        grant.as_ref().map_or(Ok(()), Grant::check)?;
                        let call =
                            link.unary(path, message.clone(), metadata.clone().unwrap_or_default());
                        locked(&session.calls).asked_at.get_or_insert_with(Instant::now);
                        written = (effect == Effect::Writes).then(|| link.connection.clone());
                        let answer = match effect {
                            Effect::Reads => {
                                read(&link, session.setup.settings.patience(), call).await
                            }
                            Effect::Writes => call.await,
                        };
                        locked(&session.calls).asked_at = None;
                        answer.map_err(|status| {
                            written.take_if(|_| !is_in_doubt(&status));
                            session.failed(&link.connection, &status)
                        })
                    };
                    match attempt.await {
                        Err(error) if written.is_some() => {
                            return Err(Error::in_doubt(&error.detail()));
                        }
                        Err(error) if error.may_pass() => trouble = error.detail(),
                        answer => return answer,
                    }
                    backoff.pause().await;
                }
            };
            let answer = timeout(session.setup.settings.timeout, attempts).await;
            answer.unwrap_or_else(|_| match written {
                Some(on) => Err(Error::in_doubt(&session.failed(&on, &silent()).detail())),
                None => Err(Error::Unavailable(trouble)),
            })
        };
        let may_write = effect == Effect::Writes && self.status.borrow().closed.is_none();
        let ended = self.spawn_on_worker(call).join().await;
        ended.map_err(
            |closed| if may_write { Error::in_doubt("the client was closed") } else { closed },
        )?
    }

    /// As [`Client::queue`](crate::Client::queue).
    pub async fn queue(self: &Arc<Self>, name: Bytes) -> Result<Lock, Error> {
        let answer = self.call("/holdfast.v1.Locks/Get", Effect::Reads, GetRequest { name }, None);
        let GetResponse { lock, .. } = answer.await?.into_inner();
        let mut lock = lock.unwrap_or_default();
        if lock.holders.is_empty() {
            lock.holders.extend(lock.holder.clone());
        }
        Ok(lock)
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
            let (link, permit) = session.link_with_room().await?;
            let open =
                |request| read(&link, MAX_SILENCE, link.streaming(path, stream::iter([request])));
            let answers = match open(request.clone()).await {
                Err(status) if is_from_stray(&status) => open(request).await,
                opened => opened,
            };
            let answers = answers.map_err(|status| session.failed(&link.connection, &status))?;
            Ok(stream::unfold(
                (session, link, permit, answers),
                move |(session, link, permit, mut answers)| async move {
                    let answer =
                        match read(&link, MAX_SILENCE, async { Ok(answers.next().await) }).await {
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

    /// Moves reads and streams away from the member that the session has given up.
    pub fn abandon(&self, silent_one: &Connection) {
        let shared = locked(&self.calls).shared.clone();
        if let Some((own, _)) =
            shared.filter(|(it, _)| (&it.url, it.address) == (&silent_one.url, silent_one.address))
        {
            self.failed(&own, &silent());
            own.abandoned.send_replace(true);
        }
    }

    /// Translates the failure of a call. Later calls go to the next member, if that may help.
    fn failed(&self, used: &Arc<Connection>, status: &Status) -> Error {
        let (error, urls) = (Error::from_status(status), self.urls());
        if !error.may_pass() || error.reason() == Reason::TooManyRequests {
            return error;
        }
        let mut calls = locked(&self.calls);
        if calls.shared.take_if(|(shared, _)| Arc::ptr_eq(shared, used)).is_some()
            && !is_spent(status)
        {
            self.route.dialer.addresses.avoid(used.address);
            calls.endpoint += usize::from(urls[calls.endpoint % urls.len()] == used.url);
        }
        Error::Unavailable(format!("{}: {}", used.url, error.detail()))
    }

    /// A connection that is full of lasting streams is left to them.
    async fn link_with_room(self: &Arc<Self>) -> Result<(Link, OwnedSemaphorePermit), Error> {
        loop {
            let link = self.logged_in().await?;
            if let Ok(permit) = link.connection.lasting_streams.clone().try_acquire_owned() {
                return Ok((link, permit));
            }
            locked(&self.calls).shared.take_if(|(it, _)| Arc::ptr_eq(it, &link.connection));
        }
    }

    async fn logged_in(self: &Arc<Self>) -> Result<Link, Error> {
        if self.status.borrow().closed.is_some() {
            return Err(Error::Closed);
        }
        let link = Link { connection: self.shared().await?, login: self.login() };
        let token = read(&link, self.setup.settings.patience(), link.token()).await;
        token.map_err(|status| self.failed(&link.connection, &status))?;
        Ok(link)
    }

    async fn shared(self: &Arc<Self>) -> Result<Arc<Connection>, Error> {
        let unanswered = {
            let (mut calls, patience) = (locked(&self.calls), self.setup.settings.patience());
            calls.asked_at.take_if(|at| at.elapsed() > patience).and_then(|_| calls.shared.clone())
        };
        if let Some((connection, _)) = unanswered {
            self.failed(&connection, &silent());
        }
        let connecting = {
            let mut calls = locked(&self.calls);
            calls
                .shared
                .take_if(|(it, used_at)| used_at.elapsed() > MAX_IDLE || !self.route.is_home(it));
            if let Some((shared, used_at)) = &mut calls.shared {
                *used_at = Instant::now();
                return Ok(shared.clone());
            }
            calls.connecting.or_start(self.clone().connect_shared())
        };
        connecting.await
    }

    async fn connect_shared(self: Arc<Self>) -> Result<Arc<Connection>, Error> {
        let urls = self.urls();
        let url = &urls[locked(&self.calls).endpoint % urls.len()];
        let connected =
            timeout(self.setup.settings.patience(), self.connect(url, Purpose::Calls)).await;
        let connected = connected.unwrap_or_else(|_| Err(silent()));
        let mut calls = locked(&self.calls);
        calls.endpoint += usize::from(connected.is_err());
        calls.shared = connected.clone().ok().map(|it| (it, Instant::now()));
        connected.map_err(|status| match Error::from_status(&status) {
            Error::Unavailable(text) => Error::Unavailable(format!("{url}: {text}")),
            other => other,
        })
    }
}

/// Waits for what can be asked again, until its member counts as silent.
async fn read<T>(
    link: &Link,
    limit: Duration,
    answer: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let mut abandoned = link.connection.abandoned.subscribe();
    tokio::select! {
        biased;
        answer = answer => answer,
        _ = abandoned.wait_for(|it| *it) => Err(silent()),
        () = sleep(limit) => Err(silent()),
    }
}

fn is_in_doubt(status: &Status) -> bool {
    let error = Error::from_status(status);
    let is_unknown = matches!(error, Error::Unavailable(_)) || error.reason() == Reason::Stopping;
    is_unknown && !is_spent(status) && !is_from_stray(status)
}
