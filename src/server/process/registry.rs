//! A client for the other cluster that `--discovery-endpoints` names. It may be etcd.
//!
//! A founder has nothing else to do, so each call tries the endpoints in turn until one answers or refuses it.

use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt;
use http::Uri;
use hyper_util::rt::TokioIo;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

use crate::config::Registry;
use crate::tls::{Dialer, OptionsError};
use holdfast_common::secrets::{has_secret, shown_address};
use holdfast_messages::pb::etcdserverpb::auth_client::AuthClient;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use holdfast_messages::pb::etcdserverpb::{AuthenticateRequest, PutRequest, RangeRequest};
use holdfast_messages::pb::mvccpb::KeyValue;
use holdfast_raft::dial::Dial;
use holdfast_raft::links::root_cause;

/// The pause before the next endpoint is tried.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A new login does not cure these: a wrong password, missing rights, or another kind of server.
const REFUSALS: [Code; 3] = [Code::InvalidArgument, Code::PermissionDenied, Code::Unimplemented];

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error("endpoint {}: write HOST:PORT, perhaps after http:// or https://", shown_address(.0))]
    Endpoint(String),
    #[error("the cluster refuses the call: {}; check --discovery-user and its role", .0.message())]
    Refused(Status),
}

/// A connection, with the token of its login.
type Session = (Channel, Option<MetadataValue<Ascii>>);

pub struct RegistryClient {
    registry: Registry,
    /// The first is the current one.
    urls: Vec<Uri>,
    dialer: Arc<Dialer>,
    /// `None` after a failure.
    session: Option<Session>,
}

impl RegistryClient {
    /// The first call opens the connection.
    pub fn open(registry: &Registry) -> Result<RegistryClient, ClientError> {
        let (urls, dialer) = registry.tls.open(&registry.endpoints)?;
        // A misplaced secret must not reach the name server.
        let parse = |url: String| match url.parse() {
            Ok(parsed) if !has_secret(&url) => Ok(parsed),
            _ => Err(ClientError::Endpoint(url)),
        };
        let urls = urls.into_iter().map(parse).collect::<Result<_, _>>()?;
        Ok(RegistryClient { registry: registry.clone(), urls, dialer, session: None })
    }

    /// Reads the pair of `key`. If that ends with a slash, reads all pairs below it, the oldest first.
    pub async fn read(&mut self, key: &str) -> Result<Vec<KeyValue>, ClientError> {
        // `0` is the character after the slash.
        let end = key.strip_suffix('/').map(|prefix| format!("{prefix}0"));
        let range = RangeRequest {
            key: key.to_owned().into(),
            range_end: end.unwrap_or_default().into(),
            sort_order: SortOrder::Ascend.into(),
            sort_target: SortTarget::Create.into(),
            ..RangeRequest::default()
        };
        let call = |mut kv: KvClient<Channel>, request| async move { kv.range(request).await };
        Ok(self.call(range, call).await?.kvs)
    }

    pub async fn write(&mut self, key: &str, value: &str) -> Result<(), ClientError> {
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        let put = PutRequest { key, value, ..PutRequest::default() };
        self.call(put, |mut kv, request| async move { kv.put(request).await }).await.map(drop)
    }

    async fn call<M: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &mut self,
        message: M,
        send: impl Fn(KvClient<Channel>, Request<M>) -> F,
    ) -> Result<T, ClientError> {
        loop {
            let earlier = self.session.take();
            let is_new_login = earlier.is_none();
            let attempt = async {
                let session = match earlier {
                    Some(session) => session,
                    None => self.log_in().await?,
                };
                let mut request = Request::new(message.clone());
                if let Some(token) = &session.1 {
                    request.metadata_mut().insert("token", token.clone());
                }
                let response = send(KvClient::new(session.0.clone()), request).await?;
                Ok::<_, Status>((session, response.into_inner()))
            };
            match attempt.await {
                Ok((session, response)) => {
                    self.session = Some(session);
                    return Ok(response);
                }
                Err(status) if is_new_login && REFUSALS.contains(&status.code()) => {
                    return Err(ClientError::Refused(status));
                }
                Err(status) => {
                    tracing::warn!(
                        endpoint = %self.urls[0],
                        error = root_cause(&status),
                        "the cluster in --discovery-endpoints does not respond; retrying"
                    );
                }
            }
            self.urls.rotate_left(1);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn log_in(&self) -> Result<Session, Status> {
        let (url, dialer) = (self.urls[0].clone(), self.dialer.clone());
        let channel = Endpoint::from(url.clone())
            .connect_timeout(self.registry.dial_timeout)
            .timeout(self.registry.request_timeout)
            .connect_with_connector_lazy(tower::service_fn(move |_| {
                dialer.dial(&url).map_ok(TokioIo::new)
            }));
        let Some((name, password)) = self.registry.user.clone() else { return Ok((channel, None)) };
        let login = AuthenticateRequest { name, password: password.0 };
        let token = match AuthClient::new(channel.clone()).authenticate(login).await {
            Ok(response) => response.into_inner().token.parse().ok(),
            // Authentication is off.
            Err(status) if status.code() == Code::FailedPrecondition => None,
            Err(status) => return Err(status),
        };
        Ok((channel, token))
    }
}
