//! The connections of a benchmark.

use futures::stream::{self, StreamExt, TryStreamExt};
use http::HeaderValue;
use tonic::Status;

use super::connection::Connection;
use super::{BenchError, Case, Options, preparing};
use crate::cli::client::ClientError;
use crate::cli::client::endpoints::CALL_TIMEOUT;
use holdfast_messages::pb::etcdserverpb::StatusRequest;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_server::tls::TlsOptions;

/// Concurrent calls before and after a measurement.
pub const CALLS_IN_FLIGHT: usize = 64;

/// Open connections, distributed evenly over the endpoints.
pub struct Channels {
    channels: Vec<Connection>,
    /// The endpoints that the options select.
    pub endpoints: Vec<String>,
    /// How many connections the options request. Sessions open their own, and then there is only one here.
    pub wanted: usize,
}

impl Channels {
    /// Opens the connections that `options` request.
    ///
    /// # Errors
    ///
    /// The first endpoint that is malformed or does not answer within 5 s. If a role is requested,
    /// also that no endpoint has it.
    pub async fn open(options: &Options) -> Result<Channels, BenchError> {
        let token = log_in(options).await?;
        let (endpoints, tls) = (options.cluster.endpoints(), &options.cluster.login.tls);
        let endpoints = match options.followers || options.leader {
            true => with_role(options.leader, &endpoints, tls, token.clone()).await?,
            false => endpoints,
        };
        let wanted = options.connections(endpoints.len());
        let has_sessions = options.case == Case::SessionLock;
        let connections = if has_sessions { 1 } else { wanted };
        let channels = Channels::connect(&endpoints, tls, connections, token).await?;
        // Only now, so that it does not delay the report of an endpoint that is out of reach.
        options.cluster.open()?.census().await?;
        Ok(Channels { wanted, ..channels })
    }

    async fn connect(
        endpoints: &[String],
        tls: &TlsOptions,
        connections: usize,
        token: Option<HeaderValue>,
    ) -> Result<Channels, BenchError> {
        let (urls, dialer) = tls.open(endpoints).map_err(ClientError::from)?;
        let mut channels = Vec::with_capacity(connections);
        for url in urls.iter().cycle().take(connections) {
            let failed = |source| BenchError::Connect { url: url.clone(), source };
            channels.push(Connection::open(url, &dialer, token.clone()).await.map_err(failed)?);
        }
        Ok(Channels { channels, endpoints: endpoints.to_vec(), wanted: connections })
    }

    /// The connection of client number `client`.
    pub fn for_client(&self, client: usize) -> Connection {
        self.channels[client % self.channels.len()].clone()
    }

    /// Prepares or cleans up with one `call` for each of `items`, a few at a time, distributed over all connections. Returns
    /// the results in order, or the first error.
    pub async fn call_each<I, T, F: Future<Output = Result<T, Status>>>(
        &self,
        items: impl IntoIterator<Item = I>,
        call: impl Fn(Connection, I) -> F,
    ) -> Result<Vec<T>, Status> {
        let calls =
            stream::iter(items).enumerate().map(|(at, item)| call(self.for_client(at), item));
        calls.buffered(CALLS_IN_FLIGHT).try_collect().await
    }

    pub fn len(&self) -> usize {
        self.channels.len()
    }
}

/// Logs in once for all calls of a run. The token stays valid, because members only forget unused tokens.
async fn log_in(options: &Options) -> Result<Option<HeaderValue>, BenchError> {
    let mut endpoints = options.cluster.open()?;
    if endpoints.login.is_none() {
        return Ok(None);
    }
    let token = endpoints.call_with_retry(CALL_TIMEOUT, |channel| async move {
        channel.token().await.map(tonic::Response::new)
    });
    Ok(token.await?)
}

/// Returns the endpoints whose member is the leader, or those whose member is not.
async fn with_role(
    is_leader: bool,
    endpoints: &[String],
    tls: &TlsOptions,
    token: Option<HeaderValue>,
) -> Result<Vec<String>, BenchError> {
    let channels = Channels::connect(endpoints, tls, endpoints.len(), token).await?;
    let mut found = Vec::new();
    for (number, endpoint) in endpoints.iter().enumerate() {
        let mut member = MaintenanceClient::new(channels.for_client(number));
        let status = member.status(StatusRequest::default()).await;
        let status = status.map_err(preparing("finding the leader"))?.into_inner();
        let id = status.header.map_or(0, |header| header.member_id);
        if (id == status.leader) == is_leader {
            found.push(endpoint.clone());
        }
    }
    let missing = if is_leader { BenchError::NoLeader } else { BenchError::NoFollower };
    if found.is_empty() { Err(missing) } else { Ok(found) }
}
