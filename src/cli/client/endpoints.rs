//! The endpoints of a command, and why they fail, in words for people.

use std::error::Error;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use futures::TryFutureExt;
use futures::future::join_all;
use holdfast_client::internal::{Channel, Login, Members, with_default_port};
pub use holdfast_client::internal::{NO_USER, is_learner_error, is_retryable, root_cause, within};
use holdfast_common::secrets::has_secret;
use http::{Request, Uri};
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::ServiceExt;

use super::ClientError;
use holdfast_messages::pb::etcdserverpb::RangeRequest;
use holdfast_server::tls::{TlsOptions, speaks_tls};

/// The timeout of a call that does not wait for other clients.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// A name or value may be as large as the cluster's `--max-request-bytes`, so responses can exceed gRPC's default limit of
/// 4 MiB. This is the limit of etcd's client.
pub const MAX_RESPONSE_BYTES: usize = i32::MAX as usize;
/// The time limit for diagnosing a member.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum of bytes to read from `/health`.
const HEALTH_BYTES: usize = 1 << 10;

const NO_LEADER: &str = "it has no leader: a majority of the members must run and reach each other";

/// The library's [`Members`], with a diagnosis for each failure.
#[derive(Clone)]
pub struct Endpoints {
    members: Members,
    time_limit: Duration,
}

impl Deref for Endpoints {
    type Target = Members;

    fn deref(&self) -> &Members {
        &self.members
    }
}

impl DerefMut for Endpoints {
    fn deref_mut(&mut self) -> &mut Members {
        &mut self.members
    }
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
        let parse = |(url, given): (String, &String)| {
            parse_url(&url).map_err(|reason| ClientError::Endpoint { url: given.clone(), reason })
        };
        let urls = urls.into_iter().zip(endpoints).map(parse).collect::<Result<_, _>>()?;
        let connect = move |url: Uri, address| dialer.dial_at(&url, address, dial_timeout);
        Ok(Endpoints {
            members: Members::new(urls, dial_timeout, connect),
            time_limit: CALL_TIMEOUT,
        })
    }

    /// Sets the login, which the first call uses to get a token.
    pub fn with_login(mut self, login: Option<Login>) -> Endpoints {
        self.members.login = login;
        self
    }

    /// Sets [`Endpoints::time_limit`].
    pub fn with_timeout(self, time_limit: Duration) -> Endpoints {
        Endpoints { time_limit, ..self }
    }

    /// How long all members may be unreachable before a caller gives up.
    pub fn time_limit(&self) -> Duration {
        self.time_limit
    }

    /// As [`Members::find_home`], repeated while too few connections are answered.
    pub async fn census(&mut self) -> Result<(), ClientError> {
        let began = Instant::now();
        loop {
            let failure = match self.members.find_home(self.time_limit).await {
                Err(status) if is_retryable(&status) => status,
                found => return found.map_err(ClientError::Refused),
            };
            if began.elapsed() >= self.time_limit {
                let problem = format!("{}: {}", self.address(), failure.message());
                return Err(ClientError::Unreachable(problem));
            }
            sleep(Members::RETRY_PAUSE).await;
        }
    }

    /// The address of the current member.
    pub fn address(&self) -> &str {
        address(self.url())
    }

    /// The number of endpoints.
    pub fn count(&self) -> usize {
        self.urls().len()
    }

    /// Builds [`ClientError::Unreachable`], with the reason for each member that was tried.
    pub async fn unreachable_error(&self) -> ClientError {
        let reasons = self.failures.iter().map(async |(at, failure)| {
            let member = self.anonymous(*at);
            let diagnosis = diagnose(&member).await.unwrap_or_else(|| reason(failure));
            let diagnosis = with_default_port(member.url(), diagnosis);
            format!("{}: {diagnosis}", address(member.url()))
        });
        ClientError::Unreachable(join_all(reasons).await.join("; "))
    }

    /// As [`Endpoints::unreachable_error`], but without a failed call. `None` if no problem was found.
    pub async fn diagnose(&self) -> Option<ClientError> {
        let diagnoses = (0..self.count()).map(async |at| {
            let member = self.anonymous(at);
            let diagnosis = diagnose(&member).await?;
            Some(format!("{}: {diagnosis}", address(member.url())))
        });
        let found: Vec<String> = join_all(diagnoses).await.into_iter().flatten().collect();
        (!found.is_empty()).then(|| ClientError::Unreachable(found.join("; ")))
    }

    /// Explains why a call to the current member has failed with `status`.
    pub async fn explain(&self, status: &Status) -> String {
        let diagnosis = diagnose(&self.anonymous(self.current())).await;
        with_default_port(self.url(), diagnosis.unwrap_or_else(|| reason(status)))
    }

    /// Calls `method` once at the current member. It is named as for [`unary`].
    pub async fn call_once<A: Message + Default + 'static>(
        &self,
        limit: Duration,
        method: &str,
        message: impl Message + 'static,
    ) -> Result<A, Status> {
        let call = unary(self.channel(), method, tonic::Request::new(message));
        within(limit, call).await.map(tonic::Response::into_inner)
    }

    /// As [`Endpoints::call_once`], with the failure explained for people.
    pub async fn ask<A: Message + Default + 'static>(
        &self,
        limit: Duration,
        method: &str,
        message: impl Message + 'static,
    ) -> Result<A, String> {
        self.call_once(limit, method, message)
            .or_else(async |it| Err(self.explain(&it).await))
            .await
    }

    /// As [`Endpoints::call_with_retry`] within the time limit, for a `method` that is named as for [`unary`].
    pub async fn call<A: Message + Default + 'static>(
        &mut self,
        method: &str,
        message: impl Message + Clone + 'static,
    ) -> Result<A, ClientError> {
        let call = |channel| unary(channel, method, tonic::Request::new(message.clone()));
        self.call_with_retry(self.time_limit, call).await
    }

    /// As [`Members::repeat`]. Each attempt has half of `limit`, which leaves time for another member, but at least
    /// [`CALL_TIMEOUT`]. So `call` must not block on other clients.
    ///
    /// # Errors
    ///
    /// [`ClientError::Refused`] for the first error that is not retryable; otherwise
    /// [`ClientError::Unreachable`].
    pub async fn call_with_retry<T, F: Future<Output = Result<tonic::Response<T>, Status>>>(
        &mut self,
        limit: Duration,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, ClientError> {
        self.call_with_attempts_of(CALL_TIMEOUT.max(limit / 2), limit, call).await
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
        match self.repeat(attempt, limit, call).await {
            Some(answer) => answer.map_err(ClientError::Refused),
            None => Err(self.unreachable_error().await),
        }
    }
}

/// Calls one of etcd's methods, such as `KV/Range`, or a whole path that begins with a slash.
pub async fn unary<Q: Message + 'static, A: Message + Default + 'static>(
    channel: Channel,
    method: &str,
    request: tonic::Request<Q>,
) -> Result<tonic::Response<A>, Status> {
    let mut client =
        tonic::client::Grpc::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
    client.ready().await.map_err(Status::from_error)?;
    let package = if method.starts_with('/') { "" } else { "/etcdserverpb." };
    let path = format!("{package}{method}").parse().expect("a method's name is a path");
    client.unary(request, path, tonic_prost::ProstCodec::default()).await
}

/// Refuses what would send a secret to the name server, such as a token, or `USER:PASSWORD`.
fn parse_url(text: &str) -> Result<Uri, String> {
    let url = text.parse::<Uri>().map_err(|error| error.to_string())?;
    // A number that is too large is a mistyped port, which must not keep a command from using its other endpoints.
    let after_host = address(&url).strip_prefix(url.host().unwrap_or_default()).unwrap_or_default();
    let is_port = after_host.trim_start_matches(':').bytes().all(|it| it.is_ascii_digit());
    if has_secret(text) && !text.contains('@') || !is_port {
        return Err("write HOST:PORT, perhaps after http:// or https://".to_owned());
    }
    Ok(url)
}

/// The host and the port, without a login.
pub fn address(url: &Uri) -> &str {
    url.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default()
}

/// Looks for the reason why a member does not answer calls.
async fn diagnose(member: &Channel) -> Option<String> {
    let url = member.url();
    // TLS first, because its preparation blocks, which must not count against the other limit.
    let (uses_tls, health) =
        tokio::join!(speaks_tls(url, DIAGNOSIS_TIMEOUT), health_reason(member.clone()));
    let address = address(url);
    match (holdfast_raft::dial::is_secure(url), uses_tls) {
        // etcd does not report this way.
        _ if health.as_deref() == Some("RAFT NO LEADER") => Some(NO_LEADER.to_owned()),
        (false, Some(true)) => Some(format!("it speaks TLS: write https://{address}")),
        (true, Some(false)) => Some(format!("it does not speak TLS: write http://{address}")),
        _ => None,
    }
}

async fn health_reason(member: Channel) -> Option<String> {
    let request = Request::get("/health").body(Body::empty()).expect("a valid request");
    let probe = async {
        let response = member.oneshot(request).await.ok()?;
        let body = axum::body::Body::new(response.into_body());
        let body = axum::body::to_bytes(body, HEALTH_BYTES).await.ok()?;
        serde_json::from_slice::<serde_json::Value>(&body).ok()
    };
    let health = tokio::time::timeout(DIAGNOSIS_TIMEOUT, probe).await.ok().flatten();
    Some(health?["reason"].as_str()?.to_owned())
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

/// The root cause of an error. The transport's own text only says that something has failed.
pub fn reason(status: &Status) -> String {
    with_tls_flag(status.source().map_or_else(|| rejection_message(status), root_cause))
}

fn with_tls_flag(failure: String) -> String {
    if failure.ends_with("UnknownIssuer") {
        failure + ": pass the members' CA with --cacert, or set ETCDCTL_CACERT"
    } else if failure.ends_with("CertificateRequired") {
        failure + ": pass a client certificate with --cert and --key"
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
    format!(
        "the cluster requires authentication ({NO_USER}): pass --user, or set ETCDCTL_USER{in_job}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn endpoints_are_used_in_turn() {
        let urls = ["a:1".into(), "http://b:2".into()];
        let open = |urls: &[String]| Endpoints::new(urls, &TlsOptions::default(), CALL_TIMEOUT);
        let mut endpoints = open(&urls).unwrap();
        endpoints.rotate();
        assert_eq!(endpoints.current(), 1);
        endpoints.rotate();
        assert_eq!(endpoints.current(), 0);
        assert!(open(&["unix://a:1".into()]).is_err());
    }

    #[test]
    fn a_mistyped_port_is_accepted_but_a_password_is_not() {
        for url in ["http://a", "http://a:2379", "http://a:223790", "http://[::1]:223790"] {
            assert!(parse_url(url).is_ok(), "{url}");
        }
        assert!(parse_url("http://app:S3cr3t").is_err());
    }
}
