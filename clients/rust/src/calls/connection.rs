//! The connection that calls share: where it goes, and when it is left for another.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};

use crate::error::Error;
use crate::flight::{Flight, locked};
use crate::link::{Connection, Link, UNANSWERED, is_spent};
use crate::machine::{CHECK_AFTER, PROXIED_ANSWER_TIME};
use crate::pb::holdfast::Reason;
use crate::route::{Purpose, UNRESOLVED, silent};
use crate::session::Session;
use crate::stall::BULK_REQUEST_BYTES;

/// Proxies and firewalls drop idle connections, which would delay the next call.
const MAX_IDLE: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Calls {
    /// With the time of its last use.
    pub shared: Option<(Arc<Connection>, Instant)>,
    /// The index of the endpoint for the next connection.
    pub endpoint: usize,
    /// How many connections have failed since the last response, and how long that has taken.
    failures: usize,
    response_time: Duration,
    connecting: Flight<Result<Arc<Connection>, Error>>,
    pub(super) opening: Flight<(Result<(), Error>, Patience)>,
}

/// How long a call waits. The times only grow, also from one attempt to the next, so a slow cluster gets few repetitions.
#[derive(Clone, Copy)]
pub(super) struct Patience {
    /// Until a check, without any response on the connection.
    check_after: Duration,
    /// Until a repetition at a proxy, which may give each call to another member, so that a probe proves nothing.
    repeat_after: Duration,
}

impl Patience {
    pub fn max(self, other: Patience) -> Patience {
        Patience {
            check_after: self.check_after.max(other.check_after),
            repeat_after: self.repeat_after.max(other.repeat_after),
        }
    }
}

impl Session {
    pub(super) fn first_patience(&self) -> Patience {
        let repeat_after = PROXIED_ANSWER_TIME.max(2 * locked(&self.calls).response_time);
        Patience { check_after: CHECK_AFTER, repeat_after }
    }

    /// Makes one attempt of a call that may be repeated. It fails if its member stalls.
    pub(super) async fn send<Q, A>(
        self: &Arc<Self>,
        link: &Link,
        path: &'static str,
        message: Q,
        metadata: MetadataMap,
        patience: &mut Patience,
    ) -> Result<Response<A>, Status>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let upload = Duration::from_secs((message.encoded_len() / BULK_REQUEST_BYTES) as u64);
        let (began, limit) = (Instant::now(), self.proxied_limit(*patience).map(|it| it + upload));
        let call = link.unary_within(limit, path, message, metadata);
        // Further probes could bring the round robin of a proxy back to the member that has the call.
        let checks = if limit.is_some() { 1 } else { usize::MAX };
        let answer = self.unless_stalled(&link.connection, patience, checks, call).await;
        if answer.is_ok() {
            let mut calls = locked(&self.calls);
            (calls.failures, calls.response_time) = (0, began.elapsed());
        }
        answer
    }

    fn proxied_limit(&self, patience: Patience) -> Option<Duration> {
        self.may_be_proxied().then_some(patience.repeat_after)
    }

    async fn unless_stalled<T>(
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        patience: &mut Patience,
        checks: usize,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let began = Instant::now();
        let answer = tokio::select! {
            biased;
            answer = self.with_checks(connection, patience, checks, call) => answer,
            () = connection.until_abandoned() => Err(silent()),
        };
        if began.elapsed() >= patience.repeat_after {
            patience.repeat_after *= 2;
        }
        answer
    }

    /// Waits for `call`, and checks its member whenever `connection` has been silent for long enough.
    pub(super) async fn while_checking<T>(
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        patience: &mut Patience,
        call: impl Future<Output = T>,
    ) -> T {
        self.with_checks(connection, patience, usize::MAX, call).await
    }

    async fn with_checks<T>(
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        patience: &mut Patience,
        most: usize,
        call: impl Future<Output = T>,
    ) -> T {
        let checks = async {
            for _ in 0..most {
                if *connection.abandoned.borrow() {
                    break;
                }
                connection.activity.silence(&mut patience.check_after).await;
                patience.check_after *= 2;
                let check = self.clone().check_for_calls(connection.clone());
                let check = locked(&connection.check).or_start(check);
                check.await;
            }
            std::future::pending::<Infallible>().await
        };
        tokio::select! {
            biased;
            answer = call => {
                connection.activity.note_end();
                answer
            }
            never = checks => match never {},
        }
    }

    /// It outlasts the calls that wait for it, because their callers may all give up sooner.
    async fn check_for_calls(self: Arc<Self>, own: Arc<Connection>) {
        let prober = self.prober();
        let winner = tokio::select! {
            biased;
            () = own.has_failed.notified() => None,
            winner = Box::pin(prober.check(&own)) => winner,
            () = sleep(self.setup.settings.timeout.max(self.setup.settings.patience())) => None,
        };
        own.activity.note_check();
        let Some(winner) = winner else { return };
        if let Some(endpoint) = self.endpoint_of(&winner.url) {
            self.leave_stalled(&own, endpoint);
            let mut calls = locked(&self.calls);
            if calls.shared.as_ref().is_none_or(|(shared, _)| Arc::ptr_eq(shared, &own)) {
                (calls.shared, calls.endpoint) = (Some((winner, Instant::now())), endpoint);
            }
        }
        own.abandoned.send_replace(true);
    }

    /// Moves calls and streams away from the member that the session has given up.
    pub fn abandon(&self, silent_one: &Connection) {
        let shared = locked(&self.calls).shared.clone();
        if let Some((own, _)) = shared.filter(|(it, _)| it.is_beside(silent_one)) {
            self.failed(&own, &silent());
            own.abandoned.send_replace(true);
        }
    }

    /// Lets later calls go to the next member.
    pub fn try_next_member(&self) {
        let shared = locked(&self.calls).shared.clone();
        if let Some((present, _)) = shared {
            self.failed(&present, &silent());
        }
    }

    /// Translates the failure of a call. Later calls go to the next member, if that may help.
    pub(super) fn failed(&self, used: &Arc<Connection>, status: &Status) -> Error {
        let (error, urls) = (Error::from_status(status), self.urls());
        if !error.may_pass() || error.reason() == Reason::TooManyRequests {
            return error;
        }
        // The check judges the connection, except while a large request makes it probe another.
        if status.message() == UNANSWERED && !used.activity.is_backlogged() {
            return Error::Unavailable(format!("{}: {}", used.url, silent().message()));
        }
        used.has_failed.notify_waiters();
        let mut calls = locked(&self.calls);
        if calls.shared.take_if(|(shared, _)| Arc::ptr_eq(shared, used)).is_some()
            && !is_spent(status)
        {
            self.route.dialer.addresses.avoid(used.address);
            calls.endpoint += usize::from(urls[calls.endpoint % urls.len()] == used.url);
            calls.failures += 1;
        }
        Error::Unavailable(format!("{}: {}", used.url, error.detail()))
    }

    pub(super) async fn logged_in(
        self: &Arc<Self>,
        patience: &mut Patience,
    ) -> Result<Link, Error> {
        if self.status.borrow().closed.is_some() {
            return Err(Error::Closed);
        }
        let link = Link { connection: self.shared().await?, login: self.login() };
        let limit = self.proxied_limit(*patience).unwrap_or(Duration::MAX);
        let login = async { timeout(limit, link.token()).await.unwrap_or_else(|_| Err(silent())) };
        let token = self.unless_stalled(&link.connection, patience, usize::MAX, login).await;
        token.map_err(|status| self.failed(&link.connection, &status))?;
        Ok(link)
    }

    async fn shared(self: &Arc<Self>) -> Result<Arc<Connection>, Error> {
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

    /// The endpoint that has the turn. One that is avoided gets that only after all others have failed.
    fn next_endpoint(&self, urls: &[http::Uri]) -> usize {
        let is_usable =
            |at: &usize| !self.route.dialer.addresses.is_avoided(&urls[*at], UNRESOLVED);
        let mut calls = locked(&self.calls);
        let turns = (0..urls.len()).map(|step| (calls.endpoint + step) % urls.len());
        let usable = Vec::from_iter(turns.filter(is_usable));
        let next = usable.first().filter(|_| calls.failures < usable.len());
        calls.endpoint = next.copied().unwrap_or(calls.endpoint % urls.len());
        calls.endpoint
    }

    async fn connect_shared(self: Arc<Self>) -> Result<Arc<Connection>, Error> {
        let prober = self.prober();
        let url = &prober.urls[self.next_endpoint(&prober.urls)];
        // After a failure, the calls have already waited.
        let has_waited = locked(&self.calls).failures > 0;
        let others = async {
            sleep(if has_waited { Duration::ZERO } else { CHECK_AFTER }).await;
            Box::pin(prober.outrun_handshake(url)).await
        };
        let connected = tokio::select! {
            biased;
            connected = self.connect(url, Purpose::Calls) => connected,
            winner = others => Ok(winner),
            () = sleep(self.setup.settings.patience()) => Err(silent()),
        };
        let reached = connected.as_ref().ok().and_then(|it| self.endpoint_of(&it.url));
        let mut calls = locked(&self.calls);
        calls.endpoint = reached.unwrap_or(calls.endpoint + 1);
        calls.failures += usize::from(connected.is_err());
        calls.shared = connected.clone().ok().map(|it| (it, Instant::now()));
        connected.map_err(|status| match Error::from_status(&status) {
            Error::Unavailable(text) => Error::Unavailable(format!("{url}: {text}")),
            other => other,
        })
    }
}
