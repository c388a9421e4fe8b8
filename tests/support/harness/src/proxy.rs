//! A TCP proxy that delays, slows down, silences or breaks the connections to a member.
//!
//! *Requests* flow from the caller to the target, and *answers* flow back.

use std::collections::VecDeque;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// The most that is passed on at once. It is small enough that a slow link still delivers several times a second.
const PACKET_BYTES: usize = 16 << 10;
/// How many packets a link with a delay carries at once.
const MAX_IN_FLIGHT: usize = 1_024;
/// Shorter pauses are below the timer's resolution, so they are added up.
const MIN_PAUSE: Duration = Duration::from_millis(10);

/// Passes everything on until a method changes that. Dropping it closes all its connections.
pub struct Proxy {
    address: SocketAddr,
    rules: watch::Sender<Rules>,
    _listener: JoinSet<()>,
}

#[derive(Default)]
struct Rules {
    requests: Flow,
    answers: Flow,
    /// How long data take in each direction of a new connection.
    delay: Option<Duration>,
    /// The number of the next connection.
    accepted: u64,
    /// Connections with a lower number pass nothing on.
    silent_below: u64,
    /// Connections with a lower number are closed.
    closed_below: u64,
    /// For each of the next connections, the bytes of requests after which it breaks.
    breaks: VecDeque<u64>,
}

/// The rules of one direction.
#[derive(Default, Clone, Copy)]
struct Flow {
    is_held: bool,
    bytes_per_second: Option<u64>,
}

impl Proxy {
    /// Listens on a free port of 127.0.0.1, and connects each caller to `target`, which is `HOST:PORT`.
    pub async fn start(target: impl ToString) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("it has an address");
        let (rules, mut task) = (watch::Sender::default(), JoinSet::new());
        task.spawn(accept(listener, target.to_string(), rules.clone()));
        Proxy { address, rules, _listener: task }
    }

    /// `HOST:PORT` of the proxy.
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Holds all requests back, or delivers them again.
    pub fn hold_requests(&self, is_held: bool) {
        self.rules.send_modify(|rules| rules.requests.is_held = is_held);
    }

    /// Holds all answers back, or delivers them again.
    pub fn hold_answers(&self, is_held: bool) {
        self.rules.send_modify(|rules| rules.answers.is_held = is_held);
    }

    /// Delays the data of new connections by `time` in each direction.
    pub fn delay(&self, time: Duration) {
        self.rules.send_modify(|rules| rules.delay = Some(time));
    }

    /// Limits the rate of requests on each connection.
    pub fn throttle_requests(&self, bytes_per_second: u64) {
        self.rules.send_modify(|rules| rules.requests.bytes_per_second = Some(bytes_per_second));
    }

    /// Makes present and new connections a black hole: they stay open, and nothing passes in either direction.
    pub fn silence(&self) {
        self.rules.send_modify(|rules| rules.silent_below = u64::MAX);
    }

    /// Passes new connections on again. The silenced ones stay silent, as behind a firewall that has lost its state.
    pub fn recover(&self) {
        self.rules.send_modify(|rules| rules.silent_below = rules.silent_below.min(rules.accepted));
    }

    /// Closes the present connections, as a load balancer does when it reloads.
    pub fn close_connections(&self) {
        self.rules.send_modify(|rules| rules.closed_below = rules.accepted);
    }

    /// Breaks the next connections, each after its number of bytes of requests. Later ones do not break.
    pub fn break_after(&self, bytes: impl IntoIterator<Item = u64>) {
        self.rules.send_modify(|rules| rules.breaks.extend(bytes));
    }
}

async fn accept(listener: TcpListener, target: String, rules: watch::Sender<Rules>) {
    let mut connections = JoinSet::new();
    loop {
        let (caller, _) = listener.accept().await.expect("a connection");
        let (target, receiver) = (target.clone(), rules.subscribe());
        rules.send_modify(|rules| {
            let link = Link { number: rules.accepted, delay: rules.delay, rules: receiver };
            rules.accepted += 1;
            connections.spawn(link.serve(caller, target, rules.breaks.pop_front()));
        });
    }
}

/// One connection.
struct Link {
    number: u64,
    delay: Option<Duration>,
    rules: watch::Receiver<Rules>,
}

impl Link {
    /// Closes both sides when either has ended or failed.
    async fn serve(
        self,
        mut caller: TcpStream,
        target: String,
        break_after: Option<u64>,
    ) -> io::Result<()> {
        let mut target = TcpStream::connect(target).await?;
        caller.set_nodelay(true).and(target.set_nodelay(true))?;
        let ((requests, to_caller), (answers, to_target)) = (caller.split(), target.split());
        let requests = requests.take(break_after.unwrap_or(u64::MAX));
        tokio::select! {
            biased;
            () = self.until(|rules| self.number < rules.closed_below) => Ok(()),
            ended = self.copy(requests, to_target, |rules| rules.requests) => ended,
            ended = self.copy(answers, to_caller, |rules| rules.answers) => ended,
        }
    }

    async fn copy(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
        flow: fn(&Rules) -> Flow,
    ) -> io::Result<()> {
        let (sender, mut in_flight) = mpsc::channel(self.delay.map_or(1, |_| MAX_IN_FLIGHT));
        let read = async {
            loop {
                let mut packet = Vec::with_capacity(PACKET_BYTES);
                // An empty packet stands for the end of the connection, which is delayed like its data.
                let has_ended = !matches!(from.read_buf(&mut packet).await, Ok(1..));
                if sender.send((Instant::now(), packet)).await.is_err() || has_ended {
                    return pending().await;
                }
            }
        };
        let write = async {
            let mut owed = Duration::ZERO;
            while let Some((read_at, packet)) = in_flight.recv().await {
                if let Some(delay) = self.delay {
                    sleep_until(read_at + delay).await;
                }
                self.until(|rules| self.number >= rules.silent_below && !flow(rules).is_held).await;
                if packet.is_empty() {
                    break;
                }
                to.write_all(&packet).await?;
                if let Some(rate) = flow(&self.rules.borrow()).bytes_per_second {
                    owed += Duration::from_secs_f64(packet.len() as f64 / rate as f64);
                }
                if owed >= MIN_PAUSE {
                    sleep(std::mem::take(&mut owed)).await;
                }
            }
            Ok(())
        };
        tokio::select! {
            biased;
            never = read => never,
            ended = write => ended,
        }
    }

    async fn until(&self, holds: impl FnMut(&Rules) -> bool) {
        if self.rules.clone().wait_for(holds).await.is_err() {
            // The proxy was dropped, which also ends this task.
            pending().await
        }
    }
}
