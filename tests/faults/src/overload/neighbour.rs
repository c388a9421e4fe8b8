//! A client that makes one kind of call as fast as it can, and abandons those that take long.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Outcome;

pub const ALL: &[Neighbour] = include!(concat!(env!("OUT_DIR"), "/neighbours.rs"));

const PATIENCE: Duration = Duration::from_secs(3);
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(20);

/// A line of the file `neighbours`.
pub struct Neighbour {
    pub name: &'static str,
    connections: usize,
    calls: usize,
    path: &'static str,
    is_grpc: bool,
    first: &'static [u8],
    repeated: &'static [u8],
}

struct Target {
    neighbour: &'static Neighbour,
    port: u16,
    token: String,
    calls: AtomicU64,
}

/// A neighbour at work, on a thread of its own so that it does not delay the measured clients.
pub struct Flood(Option<Runtime>, Arc<Target>);

impl Neighbour {
    pub fn is_served_by_etcd(&self) -> bool {
        self.is_grpc && !self.path.starts_with("holdfast.")
    }

    pub fn start(&'static self, port: u16, token: &str) -> Outcome<Flood> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let target = Arc::new(Target {
            neighbour: self,
            port,
            token: token.to_owned(),
            calls: AtomicU64::new(0),
        });
        for target in std::iter::repeat_n(target.clone(), self.connections) {
            runtime.spawn(async move {
                loop {
                    if target.use_connection().await.is_err() {
                        sleep(PAUSE_AFTER_ERROR).await;
                    }
                }
            });
        }
        Ok(Flood(Some(runtime), target))
    }
}

impl Flood {
    pub fn calls(&self) -> u64 {
        self.1.calls.load(Relaxed)
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Target {
    async fn use_connection(self: &Arc<Self>) -> Outcome<()> {
        let socket = TcpStream::connect(("127.0.0.1", self.port)).await?;
        socket.set_nodelay(true)?;
        socket.set_zero_linger()?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(1 << 20).initial_connection_window_size(256 << 20);
        let (sender, connection) =
            builder.max_local_error_reset_streams(None).handshake(socket).await?;
        let mut callers = JoinSet::new();
        for (target, sender) in
            std::iter::repeat_n((self.clone(), sender), self.neighbour.calls.max(1))
        {
            callers.spawn(async move {
                loop {
                    if let Ok(Err(_)) = timeout(PATIENCE, target.call(sender.clone())).await {
                        sleep(PAUSE_AFTER_ERROR).await;
                    }
                    if target.neighbour.calls == 0 {
                        return;
                    }
                }
            });
        }
        tokio::select! {
            ended = connection => Ok(ended?),
            _ = callers.join_next() => Ok(()),
        }
    }

    async fn call(&self, sender: SendRequest<Bytes>) -> Outcome<()> {
        let &Neighbour { path, is_grpc, first, repeated, .. } = self.neighbour;
        let request = http::Request::builder()
            .method(if first.is_empty() { "GET" } else { "POST" })
            .uri(format!("http://127.0.0.1:{}/{path}", self.port))
            .header("content-type", if is_grpc { "application/grpc" } else { "application/json" })
            .header("te", "trailers");
        let request = match is_grpc {
            true => request.header("token", &self.token),
            false => request.header("authorization", format!("Bearer {}", self.token)),
        };
        let (response, mut stream) =
            sender.ready().await?.send_request(request.body(())?, false)?;
        stream.send_data(Bytes::from_static(first), repeated.is_empty())?;
        self.calls.fetch_add(1, Relaxed);
        let sending = async {
            loop {
                stream.reserve_capacity(1);
                while stream.capacity() == 0 {
                    std::future::poll_fn(|context| stream.poll_capacity(context))
                        .await
                        .ok_or("it has ended")??;
                }
                stream.send_data(Bytes::from_static(repeated), false)?;
            }
        };
        let receiving = async {
            let mut body = response.await?.into_body();
            while let Some(piece) = body.data().await {
                body.flow_control().release_capacity(piece?.len())?;
            }
            Ok(())
        };
        tokio::select! {
            failed = sending, if !repeated.is_empty() => failed,
            ended = receiving => ended,
        }
    }
}
