//! One member on a simulated host: its listeners, its disk and its clock.

use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::Parser;
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_base::clock::{Clock, SeededEntropy};
use holdfast_base::memory::policy::{data_memory_limit, process_memory_limit};
use holdfast_base::vfs::MemVfs;
use holdfast_grpc::connection::Tracked;
use holdfast_node::{Platform, Sizes};
use holdfast_raft::dial::{Dial, DialFuture, Stream};
use holdfast_server::config::ServerArgs;
use holdfast_server::process::{self as server, Incoming, Ports, Server};
use holdfast_sled_store::MemoryEngines;
use turmoil::net::{TcpListener, TcpStream};

use crate::cluster::LATENCY;
use crate::throttle::Throttled;

/// A client of this port counts as having the certificate of root, unless it sends a login.
pub const CLIENT_PORT: u16 = 2379;
/// A client of this port has no certificate.
pub const PASSWORD_PORT: u16 = 2381;
const PEER_PORT: u16 = 2380;
/// The prefix of the reason if a member could not start.
pub const NOT_STARTED: &str = "start: ";

thread_local! {
    /// The hosts that refuse connections.
    static REFUSING: RefCell<Vec<String>> = RefCell::default();
}

/// The seeded settings that all members share.
#[derive(Debug, Clone)]
pub struct ClusterSetup {
    pub members: usize,
    pub snapshot_count: u64,
    /// `--strict-reconfig-check`: membership changes are refused unless all members have been
    /// connected for a while.
    pub strict: bool,
    pub sizes: Sizes,
    /// By member, the flag that changes one of its timers. Members beyond the end have none.
    pub timers: Vec<Option<&'static str>>,
    /// By member, the memory of its machine. Members beyond the end have no limit.
    pub memory_bytes: Vec<u64>,
}

/// The seeded settings of one start of one member.
#[derive(Debug, Clone)]
pub struct StartConfig {
    pub number: usize,
    pub entropy: u64,
    /// The drift of its clock, in parts per million.
    pub drift_ppm: i32,
    /// Its wall clock at the beginning of the simulation; it jumps while the member runs.
    pub wall_ms: Arc<AtomicU64>,
    pub disk: MemVfs,
    /// Set if a disk error was injected, which allows the member to exit.
    pub disk_fails: bool,
}

#[derive(Debug, clap::Parser)]
struct Program {
    #[command(flatten)]
    server: ServerArgs,
}

pub fn address(number: usize) -> IpAddr {
    let last = u8::try_from(number + 11).expect("a cluster is small");
    IpAddr::V4(Ipv4Addr::new(192, 168, 1, last))
}

pub fn peer_url(number: usize) -> String {
    format!("http://{}:{PEER_PORT}", address(number))
}

/// Runs a member until it ends, and returns the reason. A member that is not a founder joins.
pub async fn run(setup: ClusterSetup, start: StartConfig) -> String {
    let ip = address(start.number);
    let joins = start.number >= setup.members;
    let initial_cluster = (0..setup.members).chain(joins.then_some(start.number));
    let initial_cluster = initial_cluster.map(|n| format!("m{n}={}", peer_url(n)));
    let arguments = [
        "holdfast".to_owned(),
        format!("--name=m{}", start.number),
        "--data-dir=/data".to_owned(),
        format!("--listen-client-urls=http://{ip}:{CLIENT_PORT}"),
        format!("--advertise-client-urls=http://{ip}:{CLIENT_PORT}"),
        format!("--listen-peer-urls={}", peer_url(start.number)),
        format!("--initial-advertise-peer-urls={}", peer_url(start.number)),
        format!("--initial-cluster={}", initial_cluster.collect::<Vec<_>>().join(",")),
        format!("--initial-cluster-state={}", if joins { "existing" } else { "new" }),
        format!("--snapshot-count={}", setup.snapshot_count),
        format!("--strict-reconfig-check={}", setup.strict),
        // No simulated time passes during a hash, so its cost would only slow the simulator.
        "--bcrypt-cost=4".to_owned(),
    ];
    let timer = setup.timers.get(start.number).copied().flatten();
    let arguments = arguments.into_iter().chain(timer.map(str::to_owned));
    let config = Program::try_parse_from(arguments).expect("the flags are right");
    let config = config.server.check_with([], 1).expect("the configuration is right");
    let mut settings = server::settings(&config);
    settings.sizes = setup.sizes;
    let total_bytes = setup.memory_bytes.get(start.number).copied();
    settings.limits.total_bytes = total_bytes;
    settings.limits.memory_bytes = total_bytes.map(data_memory_limit);
    settings.limits.process_bytes = total_bytes.map(process_memory_limit);
    let disk = Arc::new(start.disk);
    let platform = Platform {
        clock: Arc::new(SimulatedClock::new(start.drift_ppm, start.wall_ms)),
        entropy: Arc::new(SeededEntropy::new(start.entropy)),
        vfs: disk.clone(),
        engines: Arc::new(MemoryEngines(disk)),
        dial: Arc::new(SimulatedDial),
    };
    let certified = listen(CLIENT_PORT).await.map_ok(|it| it.with_tls(Some("root".to_owned())));
    let clients = vec![certified.boxed(), listen(PASSWORD_PORT).await];
    let peers = vec![listen(PEER_PORT).await];
    let ports = Ports { clients, peers, http: Vec::new(), metrics: Vec::new() };
    let server = match Server::start(&config, &settings, platform, ports).await {
        Ok(server) => server,
        Err(error) => return format!("{NOT_STARTED}{error}"),
    };
    match server.run(std::future::pending()).await {
        Ok(()) => "it was removed".to_owned(),
        Err(error) => error.to_string(),
    }
}

async fn listen(port: u16) -> Incoming<TcpStream> {
    let any = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port);
    let listener = TcpListener::bind(any).await.expect("the port is free on a simulated host");
    stream::unfold(listener, |listener| async move {
        let accepted = listener.accept().await;
        let accepted = accepted.map(|(stream, peer)| Tracked::from_peer(stream, Some(peer)));
        Some((accepted, listener))
    })
    .boxed()
}

/// Connections over the simulated network.
pub struct SimulatedDial;

impl Dial for SimulatedDial {
    fn dial(&self, url: &http::Uri) -> DialFuture {
        let url = url.clone();
        Box::pin(
            async move { Ok(Box::new(Throttled::new(connect(url).await?)) as Box<dyn Stream>) },
        )
    }
}

/// Makes exactly these members refuse the connections of clients and members, as the host of a killed process does. The
/// simulator would leave them unanswered.
pub fn refuse_at(members: &[usize]) {
    REFUSING.set(members.iter().map(|member| address(*member).to_string()).collect());
}

pub async fn connect(url: http::Uri) -> io::Result<TcpStream> {
    let host = url.host().unwrap_or_default().to_owned();
    if REFUSING.with_borrow(|refusing| refusing.contains(&host)) {
        tokio::time::sleep(LATENCY).await;
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    TcpStream::connect((host, url.port_u16().unwrap_or(80))).await
}

/// A clock that runs slightly fast or slow.
struct SimulatedClock {
    began: tokio::time::Instant,
    drift_ppm: i32,
    wall_ms: Arc<AtomicU64>,
}

impl SimulatedClock {
    fn new(drift_ppm: i32, wall_ms: Arc<AtomicU64>) -> SimulatedClock {
        SimulatedClock { began: tokio::time::Instant::now(), drift_ppm, wall_ms }
    }
}

impl Clock for SimulatedClock {
    fn monotonic(&self) -> Duration {
        self.began.elapsed().mul_f64(1.0 + f64::from(self.drift_ppm) / 1e6)
    }

    fn wall_ms(&self) -> u64 {
        let since = u64::try_from(self.monotonic().as_millis()).expect("a simulation is short");
        self.wall_ms.load(Ordering::Relaxed) + since
    }
}
