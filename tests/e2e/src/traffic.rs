//! Background clients for tests: a latency probe, and many concurrent calls.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::task::{JoinHandle, JoinSet};
use tonic::Status;

use crate::check::{min_median_max, report, within};
use crate::process::Cluster;
use crate::wire::WireClient;

/// The number of concurrent calls while a test fills the store.
const CONCURRENCY: usize = 64;

/// The limit for a small call under any load.
pub const SMALL_CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A background client that measures the latency of small puts.
#[derive(Debug)]
pub struct LatencyProbe {
    stop: Arc<AtomicBool>,
    task: JoinHandle<Vec<Duration>>,
}

impl LatencyProbe {
    /// Puts all the time, until [`LatencyProbe::finish`].
    pub async fn start(cluster: &Cluster, member: usize) -> LatencyProbe {
        let wire = WireClient::connect(&cluster.endpoint(member)).await;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut times = Vec::new();
            while !stopped.load(Ordering::Relaxed) {
                let began = Instant::now();
                let put = wire.put("others", "v");
                within(SMALL_CALL_TIMEOUT, "a put of another client", put).await.expect("a put");
                times.push(began.elapsed());
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            times
        });
        LatencyProbe { stop, task }
    }

    /// Reports the latencies.
    ///
    /// # Panics
    ///
    /// If one failed or was not answered within [`SMALL_CALL_TIMEOUT`].
    pub async fn finish(self, during: &str) {
        self.stop.store(true, Ordering::Relaxed);
        let times = self.task.await.expect("every put was answered in time");
        report(&format!("{during}: puts of another client {}", min_median_max(&times)));
    }
}

/// Makes a call for each number, [`CONCURRENCY`] at a time over a few connections.
///
/// # Panics
///
/// If one fails.
pub async fn call_concurrently<F>(
    cluster: &Cluster,
    member: usize,
    numbers: Range<usize>,
    call: fn(WireClient, usize) -> F,
) where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let next = Arc::new(AtomicUsize::new(numbers.start));
    let mut callers = JoinSet::new();
    for _ in 0..4 {
        let wire = WireClient::connect(&cluster.endpoint(member)).await;
        for _ in 0..CONCURRENCY / 4 {
            let (wire, next) = (wire.clone(), next.clone());
            callers.spawn(async move {
                loop {
                    let n = next.fetch_add(1, Ordering::Relaxed);
                    if n >= numbers.end {
                        return;
                    }
                    call(wire.clone(), n).await.expect("the call succeeds");
                }
            });
        }
    }
    callers.join_all().await;
}
