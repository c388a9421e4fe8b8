//! The member as a process: with real signals, sockets, files and clock.
//!
//! | module | |
//! | --- | --- |
//! | [`lifecycle`] | the order of start, serving and shutdown |
//! | [`prepare`], [`srv`], [`wal_dir`] | what some flags require before the start |
//! | [`listeners`], [`incoming`] | sockets, and how connections are accepted |
//! | [`transport`], [`peer_routes`] | HTTP/2 on these connections, and the services for other members |

mod error;
mod incoming;
mod lifecycle;
mod listeners;
mod peer_routes;
mod prepare;
mod service_manager;
mod settings;
mod srv;
mod transport;
mod wal_dir;

use std::sync::Arc;

use futures::{StreamExt, stream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Semaphore;

pub use self::error::ServerError;
pub use self::lifecycle::{Ports, Server};
pub use self::settings::settings;
pub use self::transport::Incoming;

use self::incoming::{AcceptedStream, incoming, max_client_connections};
use self::listeners::{Listener, Listeners};
use crate::clock::{SystemClock, SystemEntropy};
use crate::config::Config;
use crate::metrics::memory_limit_bytes;
use crate::node::{Jwt, Limits, Platform, bootstrap, data_memory_limit, process_memory_limit};
use crate::storage;
use crate::tls::{Connector, Dialer};
use crate::vfs::{OsVfs, UnsyncedVfs, Vfs};

/// The limit of connections to `--listen-metrics-urls`. A few monitoring systems poll it.
const METRICS_CONNECTIONS: usize = 50;

/// Runs a member until a signal (SIGTERM, SIGINT) or a fault.
///
/// After [`ServerError::Restart`] the caller must start the program again.
pub async fn run(mut config: Config) -> Result<(), ServerError> {
    let mut terminate = signal(SignalKind::terminate()).map_err(ServerError::Signals)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(ServerError::Signals)?;
    let limit = max_client_connections()?;
    tokio::select! {
        prepared = prepare::prepare(&mut config) => prepared?,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    }
    let listeners = Listeners::bind(&config).await?;
    let terminated = async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    run_on(&config, listeners, limit, terminated).await
}

/// Runs a member until `terminated` completes or a fault occurs. Serves at most `limit` client connections.
async fn run_on(
    config: &Config,
    listeners: Listeners,
    limit: usize,
    terminated: impl Future<Output = ()>,
) -> Result<(), ServerError> {
    let connector = config.tls.outgoing.clone().map(Connector::new).transpose()?;
    let vfs: Arc<dyn Vfs> =
        if config.fsync_enabled { Arc::new(OsVfs) } else { Arc::new(UnsyncedVfs) };
    let platform = Platform { dial: Arc::new(Dialer(connector.map(Arc::new))), vfs, ..platform() };
    let mut settings = settings(config);
    settings.auth.jwt = config.jwt.as_ref().map(Jwt::load).transpose()?.map(Arc::new);
    let limit_bytes = memory_limit_bytes();
    settings.limits.memory_bytes = limit_bytes.map(data_memory_limit);
    settings.limits.process_bytes = limit_bytes.map(process_memory_limit);
    warn_of_quota(&settings.limits);
    let server = Server::start(config, &settings, platform, ports(listeners, limit)).await?;
    server.run(terminated).await
}

/// Limits the open connections of each group of listeners.
fn ports(listeners: Listeners, max_client_connections: usize) -> Ports<AcceptedStream> {
    let limited = |listeners: Vec<Listener>, limit| {
        let permits = Arc::new(Semaphore::new(limit));
        let accept = |listener| {
            let permits = permits.clone();
            // Lazy, because a TLS listener begins its handshakes as soon as it exists.
            stream::once(async move { incoming(listener, permits) }).flatten().boxed()
        };
        listeners.into_iter().map(accept).collect()
    };
    let limit =
        if listeners.http.is_empty() { max_client_connections } else { max_client_connections / 2 };
    Ports {
        clients: limited(listeners.clients, limit),
        http: limited(listeners.http, limit),
        peers: limited(listeners.peers, Semaphore::MAX_PERMITS),
        metrics: limited(listeners.metrics, METRICS_CONNECTIONS),
    }
}

fn warn_of_quota(limits: &Limits) {
    let Some(memory_bytes) = limits.memory_bytes else { return };
    if limits.quota_bytes.is_none_or(|quota_bytes| quota_bytes > memory_bytes) {
        tracing::warn!(
            quota_bytes = limits.quota_bytes,
            memory_bytes,
            "--quota-backend-bytes exceeds the memory that this machine or container has for data: the \
             NOSPACE alarm is raised at memory_bytes instead"
        );
    }
}

/// The real clock, files and network, without TLS.
fn platform() -> Platform {
    Platform {
        dial: Arc::new(Dialer(None)),
        clock: Arc::new(SystemClock::new()),
        entropy: Arc::new(SystemEntropy),
        vfs: Arc::new(OsVfs),
        engines: storage::engines(bootstrap::ENGINE_CACHE_BYTES),
    }
}

#[cfg(test)]
mod tests;
