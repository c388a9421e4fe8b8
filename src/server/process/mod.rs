//! The member as a process: with real signals, sockets, files and clock.
//!
//! | module | |
//! | --- | --- |
//! | [`lifecycle`] | the order of start, serving and shutdown |
//! | [`prepare`], [`discovery`], [`registry`], [`srv`], [`wal_dir`] | what some flags require before the start |
//! | [`founded`], [`replaced`] | why a folder of `init` founds only one cluster, and where a replaced member's data go |
//! | [`password_request`] | a new password without credentials, through the data directory |
//! | [`etcd_data`] | the refusal to start empty beside data of etcd |
//! | [`listeners`], [`mod@incoming`] | sockets, and how connections are accepted |
//! | [`metered`] | what connections occupy of the client budget |
//! | [`test_member`] | a member without files, for the tests of applications |
//! | [`check`], [`certificates`] | the faults of files, their reload, and when the certificates in use expire |
//! | [`drift`] | whether the settings still fit the cluster |
//! | [`transport`], [`coalesce`], [`peer_routes`], [`mod@metrics_ports`] | HTTP/2 on these connections, the services for other members, and probes |

mod certificates;
pub mod check;
mod coalesce;
mod discovery;
mod drift;
mod error;
mod etcd_data;
mod founded;
mod incoming;
mod lifecycle;
pub mod listeners;
mod metered;
mod metrics_ports;
pub mod password_request;
mod peer_routes;
mod prepare;
mod registry;
mod replaced;
mod service_manager;
pub mod settings;
mod srv;
mod test_member;
mod transport;
mod wal_dir;

use std::pin::pin;
use std::sync::Arc;

use futures::{StreamExt, stream};
use tokio::runtime::Handle;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Semaphore;

pub use self::coalesce::CoalescedWrites;
pub use self::error::ServerError;
pub use self::incoming::AcceptedStream;
pub use self::lifecycle::{ClientSide, Ports, Server};
pub use self::prepare::discover_members;
pub use self::settings::settings;
pub use self::test_member::run_test_member;
pub use self::transport::Incoming;

use self::certificates::Certificates;
use self::incoming::{ConnectionLimit, WhenFull, incoming, max_client_connections};
use self::listeners::{Listener, Listeners, listen_for_metrics};
use self::metrics_ports::MetricsPorts;
use crate::config::Config;
use crate::tls::{Connector, Dialer};
use holdfast_base::clock::{SystemClock, SystemEntropy};
use holdfast_base::memory::policy::{data_memory_limit, process_memory_limit};
use holdfast_base::metrics::memory_limit_bytes;
use holdfast_base::vfs::{OsVfs, UnsyncedVfs, private};
use holdfast_node::{DataDir, Jwt, Platform, bootstrap};
use holdfast_raft::replica::Limits;

/// The limit of connections to `--listen-metrics-urls`. A few monitoring systems poll it.
pub const METRICS_CONNECTIONS: usize = 50;
/// In the data directory: the names of the listed peers that a lone member has found in other clusters.
const RAN_ALONE_FILE: &str = "ran-alone";

/// Runs a member until a signal (SIGTERM, SIGINT) or a fault. SIGHUP reloads its files. It restricts the umask of the
/// process, so that the data are private.
///
/// After [`ServerError::Restart`] the caller must start the program again. A signal before the data are loaded ends
/// the process with code 0, without a return.
pub async fn run(mut config: Config) -> Result<(), ServerError> {
    private::restrict_umask();
    let mut terminate = signal(SignalKind::terminate()).map_err(ServerError::Signals)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(ServerError::Signals)?;
    let hangups = signal(SignalKind::hangup()).map_err(ServerError::Signals)?;
    let mut terminated = pin!(async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    });
    let limit = max_client_connections()?;
    let starting = async {
        let metrics = metrics_ports(&config, listen_for_metrics(&config).await?);
        let prepare = async move || prepare::prepare(&mut config).await.map(|()| config);
        let config = on_another_thread(prepare).await?;
        start(&config, Listeners::bind(&config).await?, limit, metrics, hangups).await
    };
    let server = tokio::select! {
        biased;
        server = starting => server?,
        () = &mut terminated => {
            // Loading cannot be interrupted, and the runtime would wait for it. The member has acknowledged
            // nothing yet, and its data survive an end at any moment.
            tracing::info!("stopped before the start was complete");
            std::process::exit(0)
        }
    };
    server.run(terminated).await
}

/// Runs `work`, which blocks on files, while the runtime's only thread answers probes and signals.
#[allow(clippy::disallowed_methods, reason = "simulations call Server::start")]
async fn on_another_thread<T: Send + 'static>(work: impl AsyncFnOnce() -> T + Send + 'static) -> T {
    let runtime = Handle::current();
    let done = tokio::task::spawn_blocking(move || runtime.block_on(work())).await;
    done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// Starts a member that serves at most `limit` client connections.
pub async fn start(
    config: &Config,
    listeners: Listeners,
    limit: usize,
    metrics: MetricsPorts,
    hangups: Signal,
) -> Result<Server<AcceptedStream>, ServerError> {
    let connector = config.tls.outgoing.clone().map(Connector::new).transpose()?.map(Arc::new);
    let vfs = Arc::new(if config.fsync_enabled { OsVfs } else { UnsyncedVfs });
    let platform = Platform { dial: Arc::new(Dialer(connector.clone())), vfs, ..platform() };
    let certificates = Certificates::new(config, &listeners, connector, platform.clock.as_ref())?;
    let (dial, listed, mut settings) = (platform.dial.clone(), settings(config), settings(config));
    settings.auth.jwt = config.jwt.as_ref().map(Jwt::load).transpose()?.map(Arc::new);
    let limit_bytes = memory_limit_bytes();
    settings.limits.total_bytes = limit_bytes;
    settings.limits.memory_bytes = limit_bytes.map(data_memory_limit);
    settings.limits.process_bytes = limit_bytes.map(process_memory_limit);
    warn_of_quota(&settings.limits);
    let started = on_another_thread(async move || bootstrap::start(&settings, platform).await);
    let started = started.await?;
    let node = started.0.node.clone();
    if let Some(error) = config.error_without_logins.clone()
        && !node.logins.auth_enabled()
    {
        return Err(ServerError::Flags(error));
    }
    certificates.watch(node.clone(), hangups);
    drift::watch(config, node.clone(), dial.clone());
    password_request::watch(&config.data_dir, node.clone());
    node.memory_guard.client_budget().set_max_connections(connections_per_group(&listeners, limit));
    let mut server = Server::new(config, started, ports(listeners, limit), metrics);
    let is_restored = DataDir::is_restored(&OsVfs, &config.data_dir);
    let estranged = tokio::select! {
        biased;
        estranged = node.estranged_peers(&listed, &dial, is_restored) => estranged,
        reason = server.faults.wait() => return Err(ServerError::Fault(reason)),
    };
    // The refusal is stored, or such members would serve in turns, each while the others are down.
    let mark = config.data_dir.join(RAN_ALONE_FILE);
    let names = match estranged {
        Some(names) if names.is_empty() => std::fs::read_to_string(&mark).ok(),
        names => names.map(|names| names.join(", ")),
    };
    let stored = match &names {
        Some(names) => std::fs::write(&mark, names),
        None if mark.exists() => std::fs::remove_file(&mark),
        None => Ok(()),
    };
    stored.map_err(bootstrap::StartError::Disk)?;
    names.map_or(Ok(server), |names| Err(ServerError::RanAlone(names)))
}

/// Connects to other members before this one has started. `None` if the TLS files have faults.
fn dialer(config: &Config) -> Option<Arc<dyn holdfast_raft::dial::Dial>> {
    let connector = config.tls.outgoing.clone().map(Connector::new).transpose().ok()?;
    Some(Arc::new(Dialer(connector.map(Arc::new))))
}

/// Serves metrics and probes on `listeners`.
pub fn metrics_ports(config: &Config, listeners: Vec<Listener>) -> MetricsPorts {
    MetricsPorts::serve(config, limited(listeners, METRICS_CONNECTIONS, WhenFull::CloseOldest))
}

/// Limits the open connections of each group of listeners.
pub fn ports(listeners: Listeners, max_client_connections: usize) -> Ports<AcceptedStream> {
    let limit = connections_per_group(&listeners, max_client_connections);
    Ports {
        clients: limited(listeners.clients, limit, WhenFull::Wait),
        http: limited(listeners.http, limit, WhenFull::Wait),
        peers: limited(listeners.peers, Semaphore::MAX_PERMITS, WhenFull::Wait),
        // They are served already.
        metrics: Vec::new(),
    }
}

/// Separate listeners for HTTP get half of the connections.
fn connections_per_group(listeners: &Listeners, max_client_connections: usize) -> usize {
    if listeners.http.is_empty() { max_client_connections } else { max_client_connections / 2 }
}

fn limited(
    listeners: Vec<Listener>,
    connections: usize,
    when_full: WhenFull,
) -> Vec<Incoming<AcceptedStream>> {
    let limit = ConnectionLimit::new(connections, when_full);
    let accept = |listener| {
        let limit = limit.clone();
        // Lazy, because a TLS listener begins its handshakes as soon as it exists.
        stream::once(async move { incoming(listener, limit) }).flatten().boxed()
    };
    listeners.into_iter().map(accept).collect()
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
pub fn platform() -> Platform {
    Platform {
        dial: Arc::new(Dialer(None)),
        clock: Arc::new(SystemClock::new()),
        entropy: Arc::new(SystemEntropy),
        vfs: Arc::new(OsVfs),
        engines: holdfast_sled_store::engines(bootstrap::ENGINE_CACHE_BYTES),
    }
}
