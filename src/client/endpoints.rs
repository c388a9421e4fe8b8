//! The endpoints of a cluster, used one after the other.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryFutureExt};
use http::{Request, Uri};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use tonic::transport::{self, Endpoint};
use tonic::{Code, Status};
use tower::{Service, ServiceExt};

use super::login::{Channel, Login};
use super::tls::TlsOptions;
use super::{ClientError, RETRY_PAUSE, identity};
use crate::dial::{Dial, Stream};
use crate::pb::etcdserverpb::RangeRequest;
use crate::pb::etcdserverpb::kv_client::KvClient;
use crate::tls::{Dialer, speaks_tls};

/// The timeout of a call that does not wait for other clients.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval of pings that detect a dead member during a waiting call. etcd allows one every 5 s.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// The time limit for diagnosing a member.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a healthy member may take to answer a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The head start of each endpoint over the next one when all are probed, so that healthy ones are used in turn.
const PROBE_STAGGER: Duration = Duration::from_millis(50);
/// The maximum of bytes to read from `/health`.
const HEALTH_BYTES: usize = 1 << 10;

/// The error text for an anonymous request while authentication is enabled.
pub const NO_USER: &str = "user name is empty";

const NO_LEADER: &str = "it has no leader: a majority of the members must run and reach each other";

/// Lazily opened connections, one of which is the current one.
#[derive(Clone)]
pub struct Endpoints {
    members: Vec<Member>,
    current: usize,
    dialer: Arc<Dialer>,
    dial_timeout: Duration,
    login: Option<Arc<Login>>,
    time_limit: Duration,
    /// The last error of each member that has failed, by its index.
    failures: BTreeMap<usize, String>,
}

#[derive(Clone)]
struct Member {
    url: Uri,
    channel: transport::Channel,
    /// Creates another channel, which opens its own connection.
    connect: Arc<dyn Fn() -> transport::Channel + Send + Sync>,
}

impl Endpoints {
    /// # Errors
    ///
    /// The first malformed endpoint. The connections are opened by the first call.
    pub fn new(
        endpoints: &[String],
        tls: &TlsOptions,
        dial_timeout: Duration,
    ) -> Result<Endpoints, ClientError> {
        let (urls, dialer) = tls.open(endpoints)?;
        let members = urls.into_iter().map(|url| {
            let malformed = |error: &dyn Error| ClientError::Endpoint {
                url: url.clone(),
                reason: root_cause(error),
            };
            let endpoint = Endpoint::from_shared(url.clone()).map_err(|error| malformed(&error))?;
            let (uri, dialer) = (endpoint.uri().clone(), dialer.clone());
            let attempts = Arc::new(AtomicUsize::new(0));
            let connector = move |url: Uri| {
                let attempt = attempts.fetch_add(1, Ordering::Relaxed);
                dial_in_turn(dialer.clone(), url, attempt).map_ok(TokioIo::new)
            };
            let endpoint = endpoint
                .connect_timeout(dial_timeout)
                .http2_keep_alive_interval(KEEP_ALIVE)
                .keep_alive_timeout(KEEP_ALIVE)
                .keep_alive_while_idle(true);
            let connect =
                move || endpoint.connect_with_connector_lazy(tower::service_fn(connector.clone()));
            Ok::<_, ClientError>(Member {
                url: uri,
                channel: connect(),
                connect: Arc::new(connect),
            })
        });
        let members = members.collect::<Result<_, _>>()?;
        let (time_limit, failures) = (CALL_TIMEOUT, BTreeMap::new());
        Ok(Endpoints {
            members,
            current: 0,
            dialer,
            dial_timeout,
            login: None,
            time_limit,
            failures,
        })
    }

    /// Sets the login, which the first call uses to get a token.
    pub fn with_login(self, login: Option<Login>) -> Endpoints {
        Endpoints { login: login.map(Arc::new), ..self }
    }

    /// Sets [`Endpoints::time_limit`].
    pub fn with_timeout(self, time_limit: Duration) -> Endpoints {
        Endpoints { time_limit, ..self }
    }

    /// How long all members may be unreachable before a caller gives up.
    pub fn time_limit(&self) -> Duration {
        self.time_limit
    }

    /// The settings for a session at these endpoints, with the same TLS and login.
    pub fn session_config(&self) -> holdfast_client::Config {
        let (dialer, limit) = (self.dialer.clone(), self.dial_timeout);
        let dial = move |url: Uri, address| {
            tokio::time::timeout(limit, dialer.dial_at(&url, Some(address)))
                .map(|dialed| dialed.map_err(std::io::Error::from)?)
        };
        let urls = self.members.iter().map(Member::endpoint);
        let config = holdfast_client::Config::default().endpoints(urls).address_connector(dial);
        self.login.iter().fold(config, |config, login| login.apply_to(config))
    }

    /// Takes over the member at which a session is attached, and why the others have failed.
    pub fn follow(&mut self, session: &holdfast_client::Status) {
        for (at, member) in self.members.iter().enumerate() {
            let url = member.endpoint();
            self.failures.extend(
                session.failures.get(&url).map(|failure| (at, with_tls_flag(failure.clone()))),
            );
            if session.endpoint == Some(url) {
                self.current = at;
            }
        }
    }

    pub fn channel(&self) -> Channel {
        Channel { inner: self.members[self.current].channel.clone(), login: self.login.clone() }
    }

    /// The addresses that answer, each with its cluster. Empty for a single endpoint, which cannot contradict itself.
    pub async fn census(&self, patience: Duration) -> Vec<(String, String)> {
        let members = self.members.iter().filter(|_| self.len() > 1);
        let members = members.map(|it| (it.address().to_owned(), it.channel.clone()));
        identity::census(members.collect(), PROBE_TIMEOUT.min(self.time_limit), patience).await
    }

    /// The address of the current member.
    pub fn address(&self) -> &str {
        self.members[self.current].address()
    }

    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Switches to the next member after a failure, unless the current one only requires a new login. Returns
    /// whether it has switched. The failed member gets a new connection when its turn comes again, because a
    /// connection can stay silent after the network has recovered.
    pub fn rotate(&mut self) -> bool {
        let should_rotate = !self.login.as_ref().is_some_and(|login| login.take_token_rejection());
        if should_rotate {
            self.members[self.current] = self.members[self.current].reconnected();
            self.current = (self.current + 1) % self.members.len();
        }
        should_rotate
    }

    /// Records why the current member has failed, for [`Endpoints::unreachable_error`].
    pub fn record_failure(&mut self, failure: &Status) {
        self.failures.insert(self.current, reason(failure));
    }

    /// Builds [`ClientError::Unreachable`], with the reason for each member that was tried.
    pub async fn unreachable_error(&self) -> ClientError {
        let reasons = self.failures.iter().map(async |(at, failure)| {
            let member = &self.members[*at];
            let diagnosis = member.diagnose().await;
            format!("{}: {}", member.address(), diagnosis.as_ref().unwrap_or(failure))
        });
        ClientError::Unreachable(join_all(reasons).await.join("; "))
    }

    /// As [`Endpoints::unreachable_error`], but without a failed call. `None` if no problem was found.
    pub async fn diagnose(&self) -> Option<ClientError> {
        let diagnoses = self.members.iter().map(async |member| {
            Some(format!("{}: {}", member.address(), member.diagnose().await?))
        });
        let found: Vec<String> = join_all(diagnoses).await.into_iter().flatten().collect();
        (!found.is_empty()).then(|| ClientError::Unreachable(found.join("; ")))
    }

    /// Explains why a call to the current member has failed with `status`.
    pub async fn explain(&self, status: &Status) -> String {
        let diagnosis = self.members[self.current].diagnose().await;
        diagnosis.unwrap_or_else(|| reason(status))
    }

    /// Why `/health` of the current member fails; empty if it succeeds. `None` without such an answer.
    pub async fn health_reason(&self) -> Option<String> {
        self.members[self.current].health_reason().await
    }

    /// Succeeds if the current member answers on its present connection, and reaches its leader.
    pub async fn probe(&self) -> Result<(), Status> {
        self.members[self.current].probe().await
    }

    /// Probes all members at once, over new connections, and switches to the next healthy one. Returns whether
    /// there is one.
    pub async fn switch_to_healthy(&mut self) -> bool {
        let order = (1..=self.len()).map(|step| (self.current + step) % self.len());
        let probes = order.zip(0..).map(|(at, rank)| {
            let member = self.members[at].reconnected();
            async move {
                sleep(PROBE_STAGGER * rank).await;
                (at, member.probe().await.map(|()| member))
            }
        });
        let mut probes: FuturesUnordered<_> = probes.collect();
        while let Some((at, probed)) = probes.next().await {
            match probed {
                Ok(member) => {
                    (self.current, self.members[at]) = (at, member);
                    return true;
                }
                Err(failure) => _ = self.failures.insert(at, reason(&failure)),
            }
        }
        false
    }

    /// Tries `call` on each endpoint in turn until one responds. Gives up once all were tried and `limit` has
    /// passed. Each attempt is limited to [`CALL_TIMEOUT`], so `call` must not block on other clients.
    ///
    /// # Errors
    ///
    /// [`ClientError::Refused`] for the first error that is not retryable; otherwise
    /// [`ClientError::Unreachable`].
    pub async fn call_with_retry<T, C, F>(
        &mut self,
        limit: Duration,
        call: C,
    ) -> Result<T, ClientError>
    where
        C: Fn(Channel) -> F,
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        self.call_with_attempts_of(CALL_TIMEOUT, limit, call).await
    }

    /// As [`Endpoints::call_with_retry`], with another time limit for each `attempt`.
    pub async fn call_with_attempts_of<
        T,
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    >(
        &mut self,
        attempt: Duration,
        limit: Duration,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, ClientError> {
        let (started_at, mut failures) = (Instant::now(), 0);
        let mut logged_in_again = false;
        loop {
            match within(attempt, call(self.channel())).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) if !is_retryable(&status) => return Err(ClientError::Refused(status)),
                Err(status) => self.record_failure(&status),
            }
            // Only the login had expired, so repeat the call once, even after the limit.
            if !self.rotate() && !std::mem::replace(&mut logged_in_again, true) {
                continue;
            }
            failures += 1;
            if failures >= self.len() && started_at.elapsed() >= limit {
                return Err(self.unreachable_error().await);
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

impl Member {
    fn address(&self) -> &str {
        self.url.authority().map_or("", |authority| authority.as_str())
    }

    /// The URL without the slash of its empty path.
    fn endpoint(&self) -> String {
        self.url.to_string().trim_end_matches('/').to_owned()
    }

    fn reconnected(&self) -> Member {
        Member { channel: (self.connect)(), ..self.clone() }
    }

    /// Succeeds if the member reaches its leader. That it has one is not enough: the link may work one way only. A
    /// member checks the caller after it has asked the leader, so this needs no login.
    async fn probe(&self) -> Result<(), Status> {
        match within(PROBE_TIMEOUT, KvClient::new(self.channel.clone()).range(smallest_read()))
            .await
        {
            Err(status) if is_retryable(&status) && status.code() != Code::ResourceExhausted => {
                Err(status)
            }
            _ => Ok(()),
        }
    }

    /// Looks for the reason why a member does not answer calls.
    async fn diagnose(&self) -> Option<String> {
        // TLS first, because its preparation blocks, which must not count against the other limit.
        let (uses_tls, is_leaderless) =
            tokio::join!(speaks_tls(&self.url, DIAGNOSIS_TIMEOUT), self.is_leaderless());
        let address = self.address();
        match (crate::dial::is_secure(&self.url), uses_tls) {
            _ if is_leaderless => Some(NO_LEADER.to_owned()),
            (false, Some(true)) => Some(format!("it speaks TLS: write https://{address}")),
            (true, Some(false)) => Some(format!("it does not speak TLS: write http://{address}")),
            _ => None,
        }
    }

    /// Whether the member reports that it has no leader. etcd does not report this way.
    async fn is_leaderless(&self) -> bool {
        self.health_reason().await.is_some_and(|reason| reason == "RAFT NO LEADER")
    }

    async fn health_reason(&self) -> Option<String> {
        let request = Request::get("/health").body(Body::empty()).expect("a valid request");
        let probe = async {
            let mut channel = self.channel.clone();
            let response = channel.ready().await.ok()?.call(request).await.ok()?;
            let body = axum::body::Body::new(response.into_body());
            let body = axum::body::to_bytes(body, HEALTH_BYTES).await.ok()?;
            serde_json::from_slice::<serde_json::Value>(&body).ok()
        };
        let health = tokio::time::timeout(DIAGNOSIS_TIMEOUT, probe).await.ok().flatten();
        Some(health?["reason"].as_str()?.to_owned())
    }
}

/// Each attempt begins at another address of the host, because a member that hangs still accepts connections.
async fn dial_in_turn(
    dialer: Arc<Dialer>,
    url: Uri,
    attempt: usize,
) -> std::io::Result<Box<dyn Stream>> {
    if let (1.., Some(port)) = (attempt, url.port_u16()) {
        let found =
            Vec::from_iter(tokio::net::lookup_host((crate::dial::host(&url)?, port)).await?);
        if found.len() > 1
            && let Ok(stream) = dialer.dial_at(&url, Some(found[attempt % found.len()])).await
        {
            return Ok(stream);
        }
    }
    dialer.dial(&url).await
}

/// A request that a member without a leader refuses, instead of waiting for one.
pub fn with_leader<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().expect("it is text"));
    request
}

/// A linearizable read that returns no data.
pub fn smallest_read() -> tonic::Request<RangeRequest> {
    with_leader(RangeRequest {
        key: "holdfast".into(),
        count_only: true,
        ..RangeRequest::default()
    })
}

/// Runs `call` with a timeout, which returns DEADLINE_EXCEEDED.
pub async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let timed_out = |_| Err(Status::deadline_exceeded(format!("no answer within {limit:?}")));
    tokio::time::timeout(limit, call).await.unwrap_or_else(timed_out)
}

/// Whether another member, or the same one later, may return a different result.
pub fn is_retryable(status: &Status) -> bool {
    match status.code() {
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
        _ => is_learner_error(status) || status.metadata().contains_key(identity::CLUSTER),
    }
}

/// Whether this is the error of a learner for a call that only voters serve.
pub fn is_learner_error(status: &Status) -> bool {
    status.message().ends_with("rpc not supported for learner")
}

/// The root cause of an error. The transport's own text only says that something has failed.
pub fn reason(status: &Status) -> String {
    match status.source() {
        Some(source) => with_tls_flag(root_cause(source)),
        None => rejection_message(status),
    }
}

fn with_tls_flag(failure: String) -> String {
    if failure.ends_with("UnknownIssuer") {
        failure + ": give the authority of the members with --cacert, or set ETCDCTL_CACERT"
    } else if failure.ends_with("CertificateRequired") {
        failure + ": give a client certificate with --cert and --key"
    } else {
        failure
    }
}

/// The error text of a member, for people.
pub fn rejection_message(status: &Status) -> String {
    let message = status.message().trim_start_matches("holdfast: ");
    if message.ends_with(NO_USER) {
        return login_required();
    }
    if status.code() == Code::PermissionDenied {
        return format!(
            "{message}: keys and locks need a role that covers them, and administration needs the role root"
        );
    }
    message.to_owned()
}

/// The text for [`NO_USER`], for people.
pub fn login_required() -> String {
    let in_job = std::env::var_os("HOLDFAST_FENCE").map_or(
        "",
        |_| ". A job inherits that variable only with --keep-login, and inherits no flags",
    );
    format!("the cluster requires a login ({NO_USER}): give --user, or set ETCDCTL_USER{in_job}")
}

pub fn root_cause(error: &dyn Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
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

    #[tokio::test]
    async fn endpoints_are_used_in_turn() {
        let urls = ["a:1".into(), "http://b:2".into()];
        let open = |urls: &[String]| Endpoints::new(urls, &TlsOptions::default(), CALL_TIMEOUT);
        let mut endpoints = open(&urls).unwrap();
        endpoints.rotate();
        assert_eq!(endpoints.current, 1);
        endpoints.rotate();
        assert_eq!(endpoints.current, 0);
        assert!(open(&["unix://a:1".into()]).is_err());
    }
}
