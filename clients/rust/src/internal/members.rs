//! The endpoints of a command, used one after the other.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use http::Uri;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status};

use super::Channel;
use crate::config::Config;
use crate::dial::Connector;
use crate::error::CLUSTER;
use crate::link::{Connection, Link, is_from_stray};
use crate::login::Login;
use crate::machine::CHECK_AFTER;
use crate::route::{Dialer, UNRESOLVED, port_of};
use crate::stall::{self, Prober, STAGGER};
use crate::writer::Writer;

/// How long a healthy member may take to answer a probe, or to name its cluster.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A call may wait for a lock, so the time between its checks stays below this.
const MAX_CHECK_INTERVAL: Duration = Duration::from_millis(1_500);

/// Connections that are opened by their first call. One of them is the current one.
#[derive(Clone)]
pub struct Members {
    connections: Vec<Arc<Connection>>,
    current: usize,
    /// Whether [`Members::repeat`] takes a census, and calls only members of that cluster.
    pub is_one_cluster: bool,
    /// Whether the current member has passed that check.
    pub(super) is_admitted: bool,
    pub(super) dialer: Dialer,
    dial_timeout: Duration,
    /// Whether a session also keeps the order of the endpoints.
    pub has_listed_order: bool,
    pub login: Option<Login>,
    pub(super) writer: Writer,
    /// The last error of each member that has failed, by its index.
    pub failures: BTreeMap<usize, Status>,
}

impl Members {
    /// The pause between two attempts.
    pub const RETRY_PAUSE: Duration = Duration::from_millis(100);

    /// `connect` is that of [`Config::address_connector`]. The `dial_timeout` is for calls outside a session, so
    /// `connect` must limit its wait for TCP itself.
    pub fn new<F, S>(
        urls: Vec<Uri>,
        dial_timeout: Duration,
        connect: impl Fn(Uri, SocketAddr) -> F + Send + Sync + 'static,
    ) -> Members
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let dialer = Dialer::new(Connector::new(connect));
        let open = |url| Connection::lazy(dialer.clone(), url, UNRESOLVED, dial_timeout);
        let connections = urls.into_iter().map(open).collect();
        Members {
            connections,
            current: 0,
            is_one_cluster: false,
            is_admitted: false,
            dialer,
            dial_timeout,
            has_listed_order: false,
            login: None,
            writer: Writer::default(),
            failures: BTreeMap::new(),
        }
    }

    /// The settings for a session at these endpoints, with the same TLS, login and token.
    pub fn session_config(&self) -> Config {
        let connector = self.dialer.connector.clone();
        let dial = move |url, address| (connector.dial)(url, address);
        let config =
            Config::default().endpoints(self.urls().iter().map(endpoint)).address_connector(dial);
        config.listed_order(self.has_listed_order).sharing(self.login.clone())
    }

    /// Takes over the member at which a session is attached, and why the others have failed.
    pub fn follow(&mut self, session: &crate::Status) {
        for (at, url) in self.urls().iter().map(endpoint).enumerate() {
            if let Some(failure) = session.failures.get(&url) {
                self.failures.insert(at, Status::unavailable(failure));
            }
            if session.endpoint == Some(url) {
                self.current = at;
                self.is_admitted = false;
            }
        }
    }

    pub fn urls(&self) -> Vec<Uri> {
        self.connections.iter().map(|connection| connection.url.clone()).collect()
    }

    /// The index of the current member.
    pub fn current(&self) -> usize {
        self.current
    }

    /// The URL of the current member.
    pub fn url(&self) -> &Uri {
        &self.connections[self.current].url
    }

    /// For calls at the current member.
    pub fn channel(&self) -> Channel {
        Channel(Link {
            connection: self.connections[self.current].clone(),
            login: self.login.clone(),
        })
    }

    /// For calls without a login at the member with this index, whatever its cluster.
    pub fn anonymous(&self, at: usize) -> Channel {
        Channel(Link { connection: self.connections[at].naming(""), login: None })
    }

    pub(super) fn connection(&self) -> &Connection {
        &self.connections[self.current]
    }

    /// The cluster that all calls name, once it is known.
    pub fn home(&self) -> Option<&str> {
        Some(self.connection().cluster.as_str()).filter(|name| !name.is_empty())
    }

    /// Makes all further calls, logins and probes name this cluster.
    pub fn stay_with(&mut self, name: &str) {
        for connection in &mut self.connections {
            *connection = connection.naming(name);
        }
        self.is_admitted = false;
    }

    /// Switches to the next member after a failure, unless the current one only requires a new login. Returns
    /// whether it has switched. The failed member gets a new connection when its turn comes again, because a
    /// connection can stay silent after the network has recovered.
    pub fn rotate(&mut self) -> bool {
        let should_rotate = !self.login.as_ref().is_some_and(Login::take_refusal);
        if should_rotate {
            self.connections[self.current] = self.reconnected(self.current);
            self.current = (self.current + 1) % self.connections.len();
            self.is_admitted = false;
        }
        should_rotate
    }

    fn reconnected(&self, at: usize) -> Arc<Connection> {
        Connection::lazy(
            self.dialer.clone(),
            self.connections[at].url.clone(),
            UNRESOLVED,
            self.dial_timeout,
        )
        .naming(&self.connections[at].cluster)
    }

    /// Records why the current member has failed.
    pub fn record_failure(&mut self, failure: &Status) {
        self.failures.insert(self.current, failure.clone());
    }

    /// Succeeds if the current member answers on its present connection, and reaches its leader.
    pub async fn probe(&self) -> Result<(), Status> {
        probe(self.connections[self.current].clone()).await
    }

    /// Checks the current member, and switches to a healthy one if it has stalled. Returns whether it has switched.
    /// This lasts for as long as no member is healthy.
    pub async fn leave_if_stalled(&mut self) -> bool {
        let winner = self.prober().check(&self.connections[self.current]).await;
        winner.map(|winner| self.switch_to(&winner)).is_some()
    }

    fn prober(&self) -> Prober {
        let (dialer, dial_timeout) = (self.dialer.clone(), self.dial_timeout);
        let cluster = self.connection().cluster.clone();
        let open = move |url, address| {
            let connection = Connection::lazy(dialer.clone(), url, address, dial_timeout);
            std::future::ready(Ok(connection.naming(&cluster))).boxed()
        };
        let mut urls = self.urls();
        urls.rotate_left(self.current);
        Prober { dialer: self.dialer.clone(), urls, open: Box::new(open) }
    }

    fn switch_to(&mut self, winner: &Connection) {
        self.record_failure(&Status::deadline_exceeded("it has stalled"));
        self.connections[self.current] = self.reconnected(self.current);
        let at = self.connections.iter().position(|it| it.url == winner.url);
        self.current = at.expect("only the endpoints are probed");
        self.connections[self.current] = winner.naming(&self.connection().cluster);
        self.is_admitted = false;
    }

    /// Waits beside a call until the current member has stalled, and returns a healthy one. The first check is after
    /// `patience`.
    fn stall(&self, mut patience: Duration) -> impl Future<Output = Arc<Connection>> + use<> {
        let (prober, own) = (self.prober(), self.connections[self.current].clone());
        async move {
            loop {
                sleep(patience).await;
                if let Some(winner) = prober.check(&own).await {
                    return winner;
                }
                patience = MAX_CHECK_INTERVAL.min(2 * patience).max(patience);
            }
        }
    }

    /// Probes all members at once, over new connections, and switches to the next healthy one. Returns whether
    /// there is one.
    pub async fn switch_to_healthy(&mut self) -> bool {
        let count = self.connections.len();
        let order = (1..=count).map(|step| (self.current + step) % count);
        let probes = order.zip(0..).map(|(at, rank)| {
            let connection = self.reconnected(at);
            async move {
                sleep(STAGGER * rank).await;
                (at, probe(connection.clone()).await.map(|()| connection))
            }
        });
        let mut probes: FuturesUnordered<_> = probes.collect();
        while let Some((at, probed)) = probes.next().await {
            match probed {
                Ok(connection) => {
                    self.connections[at] = connection;
                    self.current = at;
                    self.is_admitted = false;
                    return true;
                }
                Err(failure) => _ = self.failures.insert(at, failure),
            }
        }
        false
    }

    /// Tries `call` at each member in turn, each time for `attempt` or until it stalls. It must be harmless to repeat.
    /// Returns the first answer that is not retryable, or `None` once all members were tried and `limit` has passed.
    pub async fn repeat<T, F: Future<Output = Result<Response<T>, Status>>>(
        &mut self,
        attempt: Duration,
        limit: Duration,
        call: impl Fn(Channel) -> F,
    ) -> Option<Result<T, Status>> {
        let started_at = Instant::now();
        let mut failures = 0;
        let mut logged_in_again = false;
        let mut patience = CHECK_AFTER;
        loop {
            let stall = Box::pin(self.stall(patience));
            let tried = tokio::select! {
                biased;
                tried = self.try_current(attempt, &call) => Ok(tried),
                winner = stall => Err(winner),
            };
            let tried = match tried {
                Ok(tried) => tried,
                Err(winner) => {
                    self.switch_to(&winner);
                    // A call that is only slow, as on a slow link, soon gets its whole attempt.
                    patience *= 2;
                    continue;
                }
            };
            match tried {
                Err(status) if is_retryable(&status) => self.record_failure(&status),
                answer => return Some(answer.map(Response::into_inner)),
            }
            // Only the login had expired, so repeat the call once, even after the limit.
            if !self.rotate() && !std::mem::replace(&mut logged_in_again, true) {
                continue;
            }
            failures += 1;
            if failures >= self.connections.len() && started_at.elapsed() >= limit {
                return None;
            }
            sleep(Members::RETRY_PAUSE).await;
        }
    }

    async fn try_current<T, F: Future<Output = Result<T, Status>>>(
        &mut self,
        attempt: Duration,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, Status> {
        self.admit(attempt).await?;
        match within(attempt, call(self.channel())).await {
            Err(status) if self.is_admitted && is_from_stray(&status) => {
                within(attempt, call(self.channel())).await
            }
            tried => tried,
        }
    }
}

/// The URL for a session. It names its port, because a command has etcdctl's default, and not the library's.
fn endpoint(url: &Uri) -> String {
    match (url.scheme_str(), url.authority()) {
        (Some(scheme), Some(host)) if host.as_str() == host.host() => {
            format!("{scheme}://{host}:{}", port_of(url))
        }
        _ => url.to_string().trim_end_matches('/').to_owned(),
    }
}

/// A probe with a time limit. A member that is overloaded passes it, because it has answered.
async fn probe(connection: Arc<Connection>) -> Result<(), Status> {
    match within(PROBE_TIMEOUT, stall::probe(&connection)).await {
        Err(status) if status.code() == Code::ResourceExhausted => Ok(()),
        probed => probed,
    }
}

/// Runs `call` with a timeout, which returns DEADLINE_EXCEEDED.
pub async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let timed_out = |_| Err(Status::deadline_exceeded(format!("no response within {limit:?}")));
    timeout(limit, call).await.unwrap_or_else(timed_out)
}

/// Whether another member, or the same one later, may return a different result.
pub fn is_retryable(status: &Status) -> bool {
    match status.code() {
        // The transport has failed. The code of a reset stream is no answer of the member.
        _ if status.source().is_some() => true,
        Code::Unavailable
        | Code::DeadlineExceeded
        | Code::Cancelled
        | Code::Internal
        | Code::Aborted => true,
        // etcd's lock and election services use this code for every error. Only the text reveals missing
        // permissions.
        Code::Unknown => !status.message().starts_with("auth: "),
        // The member is overloaded and has done nothing.
        Code::ResourceExhausted => status.message().ends_with("too many requests"),
        _ => is_learner_error(status) || status.metadata().contains_key(CLUSTER),
    }
}

/// Whether this is the error of a learner for a call that only voters serve.
pub fn is_learner_error(status: &Status) -> bool {
    status.message().ends_with("rpc not supported for learner")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_a_learner_refuses_is_retried_on_other_endpoints() {
        let learner = Status::failed_precondition("etcdserver: rpc not supported for learner");
        assert!(is_retryable(&learner));
    }

    #[test]
    fn permission_errors_are_not_retried_on_other_endpoints() {
        assert!(!is_retryable(&Status::unknown("auth: permission denied")));
        assert!(!is_retryable(&Status::permission_denied("etcdserver: permission denied")));
        assert!(is_retryable(&Status::unknown("context canceled")));
    }
}
