//! Tests of whole members in one process, through real listeners, logs and engines.
//!
//! They use the real clock, so `cargo test` omits them. `.ci/run members` runs them, as does
//! `cargo test -p holdfast-server --test members`.

mod auth;
mod backlogs;
mod backup;
mod channels;
mod compaction;
mod damaged;
mod disks;
mod divergence;
mod edges;
mod elections;
mod engine_defects;
mod failover;
mod fences;
mod fleets;
mod fresh_grants;
mod gateway;
mod grants;
mod grpc;
mod http;
mod inspector;
mod lagging;
mod large;
mod leaderless;
mod leases;
mod limits;
mod lock_lists;
mod locks;
mod maintenance;
mod membership;
mod overload;
mod probes;
mod queues;
mod reads;
mod releases;
mod repetitions;
mod restarts;
mod retries;
mod scripted;
mod sessions;
mod shares;
mod silent_links;
mod slow_links;
mod space;
mod storage_checks;
mod watches;

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use holdfast_harness::Proxy;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tonic::transport::Channel;

use holdfast_base::vfs::OsVfs;
use holdfast_base::vfs::Vfs;
use holdfast_node::{Node, RunningMember, Settings};
use holdfast_node::{Platform, bootstrap};
use holdfast_raft::dial::Dial;
use holdfast_server::config::Config;
use holdfast_server::config::ServerArgs;
use holdfast_server::process::listeners::{Listener, Listeners};
use holdfast_server::process::listeners::{Protocols, Socket, listen};
use holdfast_server::process::{
    AcceptedStream, Server, ServerError, metrics_ports, platform, ports, settings, start,
};
use holdfast_server::tls::Dialer;
use holdfast_sled_store::Engines;
use holdfast_state_machine::ClusterVersion;

#[derive(Debug, clap::Parser)]
struct Program {
    #[command(flatten)]
    server: ServerArgs,
}

/// The timeout for everything that a test waits for.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    let Ok(value) = tokio::time::timeout(TEST_TIMEOUT, future).await else {
        panic!("timeout: {what}")
    };
    value
}

/// A member with its listeners.
struct Running {
    server: Server<AcceptedStream>,
    endpoint: String,
    _data: TempDir,
}

impl Running {
    fn node(&self) -> &Arc<Node> {
        &self.server.member.node
    }

    /// Opens a new connection.
    async fn connect(&self) -> Channel {
        let endpoint = tonic::transport::Endpoint::from_shared(self.endpoint.clone()).unwrap();
        within("a connection", endpoint.connect()).await.unwrap()
    }

    /// Stops the member without notice, like a crash.
    async fn kill(self) {
        self.server.stop().await;
    }

    /// Stops the member like SIGTERM.
    async fn terminate(self) {
        let node = self.node().clone();
        self.server.shut_down().await;
        within("the background tasks end", node.background().wait()).await;
    }
}

/// The environment of a member that will be started.
struct MemberSetup {
    /// The address on which it serves its peers, and the URL that the peers use.
    peer: SocketAddr,
    peer_url: String,
    vfs: Arc<dyn Vfs>,
    engines: Arc<dyn Engines>,
    dial: Arc<dyn Dial>,
    /// The parent of its data directory `data`.
    data: TempDir,
    /// The flags that only this member has.
    flags: Vec<&'static str>,
}

impl MemberSetup {
    fn new(peer: SocketAddr) -> MemberSetup {
        let (data, peer_url) = (TempDir::new().unwrap(), format!("http://{peer}"));
        let (vfs, dial) = (Arc::new(OsVfs), Arc::new(Dialer(None)));
        let engines = platform().engines;
        MemberSetup { peer, peer_url, vfs, engines, dial, data, flags: Vec::new() }
    }
}

/// Starts a cluster of `count` members with the given flags. All of them serve clients on return.
async fn cluster(count: usize, flags: &[&str]) -> Vec<Running> {
    cluster_of(count, flags, async |_| {}).await
}

/// Like [`cluster`]. `prepare` can change the setup of each member.
async fn cluster_of(
    count: usize,
    flags: &[&str],
    mut prepare: impl AsyncFnMut(&mut MemberSetup),
) -> Vec<Running> {
    let mut listeners = Vec::new();
    for _ in 0..count {
        let bind = || TcpListener::bind("127.0.0.1:0");
        listeners.push((bind().await.unwrap(), bind().await.unwrap()));
    }
    let mut setups = Vec::new();
    for (_, peers) in &listeners {
        let mut setup = MemberSetup::new(peers.local_addr().unwrap());
        prepare(&mut setup).await;
        setups.push(setup);
    }
    let peers = setups.iter().enumerate();
    let peers = peers.map(|(n, setup)| format!("m{n}={}", setup.peer_url));
    let initial = peers.collect::<Vec<_>>().join(",");
    let starts = listeners.into_iter().zip(setups).enumerate();
    let starts = starts
        .map(|(n, (listeners, setup))| launch(format!("m{n}"), listeners, setup, &initial, flags));
    within("a cluster", futures::future::join_all(starts)).await
}

/// Starts three members, with a proxy in front of each one's peer port.
async fn proxied(flags: &[&str]) -> (Vec<Running>, Vec<Proxy>) {
    let mut proxies = Vec::new();
    let members = cluster_of(3, flags, async |setup| {
        let proxy = Proxy::start(setup.peer).await;
        setup.peer_url = proxy.url();
        proxies.push(proxy);
    })
    .await;
    (members, proxies)
}

/// A listener without TLS.
fn plain(tcp: TcpListener) -> Listener {
    Listener { socket: Socket::Tcp(tcp), protocols: Protocols::Plain }
}

/// Starts a member that serves clients and peers on the given listeners.
async fn launch(
    name: String,
    (clients, peers): (TcpListener, TcpListener),
    setup: MemberSetup,
    initial: &str,
    flags: &[&str],
) -> Running {
    let url = |listener: &TcpListener| format!("http://{}", listener.local_addr().unwrap());
    let data = setup.data;
    let own = [
        format!("--name={name}"),
        format!("--data-dir={}", data.path().join("data").display()),
        format!("--listen-client-urls={}", url(&clients)),
        format!("--advertise-client-urls={}", url(&clients)),
        format!("--listen-peer-urls={}", url(&peers)),
        format!("--initial-advertise-peer-urls={}", setup.peer_url),
        format!("--initial-cluster={initial}"),
    ];
    let own = own.iter().map(String::as_str).chain(setup.flags.iter().copied());
    let arguments = ["holdfast"].into_iter().chain(own).chain(flags.iter().copied());
    let config = Program::try_parse_from(arguments).unwrap().server.check_with([], 2).unwrap();
    let platform =
        Platform { vfs: setup.vfs, engines: setup.engines, dial: setup.dial, ..platform() };
    let endpoint = url(&clients);
    let (clients, peers) = (vec![plain(clients)], vec![plain(peers)]);
    let ports = ports(Listeners { clients, peers, ..Listeners::default() }, Semaphore::MAX_PERMITS);
    let mut settings = settings(&config);
    settings.auth.jwt =
        config.jwt.as_ref().map(|it| Arc::new(holdfast_node::Jwt::load(it).unwrap()));
    let mut server = Server::start(&config, &settings, platform, ports).await.unwrap();
    server.clients.wait_until_ready().await.unwrap();
    Running { server, endpoint, _data: data }
}

/// Runs a member as the process does, until `terminated` completes or a fault occurs.
async fn run_on(
    config: &Config,
    listeners: Listeners,
    limit: usize,
    terminated: impl Future<Output = ()>,
) -> Result<(), ServerError> {
    let hangups = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()).unwrap();
    start(config, listeners, limit, metrics_ports(config, Vec::new()), hangups)
        .await?
        .run(terminated)
        .await
}

/// Waits until the cluster has the latest version that this release supports.
async fn latest(member: &Running) {
    let node = member.node();
    let is_latest = || (node.replica.cluster_version() == ClusterVersion::SUPPORTED).then_some(());
    eventually(node, "the latest cluster version", is_latest).await;
}

/// Waits until `found` returns a value. Calls it again whenever an entry is applied.
async fn eventually<T>(node: &Node, what: &str, mut found: impl FnMut() -> Option<T>) -> T {
    within(what, async {
        loop {
            let seen = node.replica.applied_index();
            if let Some(value) = found() {
                return value;
            }
            node.replica.wait_applied_with_timeout(seen + 1).await.ok();
        }
    })
    .await
}
