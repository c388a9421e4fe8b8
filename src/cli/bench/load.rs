//! The loop of the clients: each starts its next operation after the answer to the previous one, and at a fixed rate
//! only when one is due.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::FutureExt;
use tokio::task::JoinSet;
use tonic::Status;

use super::BenchError;
use super::cpu::{CpuMeter, CpuTime};
use super::schedule::Schedule;
use super::tally::{Tally, Window};
use holdfast_base::sync::locked;

/// The pause of a client after an error, so that a server that rejects at once is not flooded.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(10);

/// The duration of a run and the limits of an operation.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    pub warmup: Duration,
    /// How long to measure, if `total` is not set.
    pub duration: Duration,
    pub total: Option<u64>,
    /// Operations a second. `None`: as many as possible.
    pub rate: Option<u32>,
    /// An operation that takes longer counts as an error.
    pub timeout: Duration,
    /// The number of separate tallies. Several tallies avoid contention between threads.
    pub shards: usize,
}

impl Plan {
    pub fn window(&self) -> Window {
        Window::new(self.warmup, self.duration, self.total)
    }

    pub fn tallies(&self) -> Vec<Arc<Mutex<Tally>>> {
        (0..self.shards).map(|_| Arc::new(Mutex::new(Tally::new()))).collect()
    }
}

/// One client of the closed loop.
pub trait Client: Send + 'static {
    /// Runs one operation, from the first request to the last answer. It is never repeated.
    fn run_operation(&mut self) -> impl Future<Output = Result<(), Status>> + Send;

    /// When the last operation had its grant, if it went on to release a lock. At a fixed rate its latency ends there.
    fn granted_at(&self) -> Option<Instant> {
        None
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct Measurement {
    pub tally: Tally,
    /// The length of the measurement window.
    pub elapsed: Duration,
    /// The CPU time used within the window.
    pub cpu: CpuTime,
    /// Additional numbers of the benchmark for the report.
    pub extra_metrics: BTreeMap<&'static str, f64>,
}

/// Runs `clients` until `window` closes and their last operations have ended.
///
/// # Errors
///
/// If a CPU time cannot be read. Failed operations are part of the result.
pub async fn closed_loop<C: Client>(
    clients: Vec<C>,
    plan: &Plan,
    window: Arc<Window>,
    meter: &CpuMeter,
) -> Result<Measurement, BenchError> {
    let tallies = plan.tallies();
    let schedule = plan.rate.map(Schedule::start).transpose().map_err(BenchError::Runtime)?;
    let mut running = JoinSet::new();
    for (number, client) in clients.into_iter().enumerate() {
        let tally = Arc::clone(&tallies[number % tallies.len()]);
        running.spawn(drive(client, plan.timeout, window.clone(), schedule.clone(), tally).boxed());
    }

    tokio::time::sleep_until(window.opens_at.into()).await;
    let before = meter.read()?;
    let after = match window.closes_at() {
        Some(closes_at) => {
            tokio::select! {
                () = tokio::time::sleep_until(closes_at.into()) => {}
                Ok(()) = tokio::signal::ctrl_c(), if plan.rate.is_some() => window.close_now(),
            }
            let after = meter.read()?;
            running.join_all().await;
            after
        }
        None => {
            running.join_all().await;
            meter.read()?
        }
    };

    let tally = Tally::sum(&tallies);
    let closed = window.closes_at().or(tally.last).unwrap_or(window.opens_at);
    let elapsed = closed.saturating_duration_since(window.opens_at);
    Ok(Measurement { tally, elapsed, cpu: after.since(before), extra_metrics: BTreeMap::new() })
}

async fn drive<C: Client>(
    mut client: C,
    timeout: Duration,
    window: Arc<Window>,
    schedule: Option<Arc<Schedule>>,
    tally: Arc<Mutex<Tally>>,
) {
    let mut started_at = Instant::now();
    loop {
        if let Some(schedule) = &schedule {
            let Some(due_at) = schedule.next().await else { return };
            started_at = due_at;
        }
        if !window.admits(started_at) {
            return schedule.iter().for_each(|schedule| schedule.end());
        }
        let result = tokio::time::timeout_at((started_at + timeout).into(), client.run_operation())
            .await
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("given up by the generator")));
        let granted_at = client.granted_at().filter(|_| schedule.is_some() && result.is_ok());
        let ended = granted_at.unwrap_or_else(Instant::now);
        locked(&tally).record(&window, started_at, ended, result.as_ref().copied());
        started_at = ended;
        if result.is_err() {
            tokio::time::sleep(PAUSE_AFTER_ERROR).await;
            started_at = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// Fails every third time.
    struct Flaky {
        calls: Arc<AtomicU64>,
    }

    impl Client for Flaky {
        async fn run_operation(&mut self) -> Result<(), Status> {
            match self.calls.fetch_add(1, Ordering::Relaxed) % 3 {
                2 => Err(Status::unavailable("no leader")),
                _ => Ok(()),
            }
        }
    }

    /// Never answers.
    struct Silent;

    impl Client for Silent {
        async fn run_operation(&mut self) -> Result<(), Status> {
            std::future::pending().await
        }
    }

    fn plan(total: u64) -> Plan {
        Plan {
            warmup: Duration::ZERO,
            duration: Duration::ZERO,
            total: Some(total),
            rate: None,
            timeout: Duration::from_millis(20),
            shards: 1,
        }
    }

    async fn run<C: Client>(clients: Vec<C>, total: u64) -> Measurement {
        let plan = plan(total);
        let meter = CpuMeter::new(&[]).unwrap();
        closed_loop(clients, &plan, Arc::new(plan.window()), &meter).await.unwrap()
    }

    #[tokio::test]
    async fn an_error_is_counted_and_not_retried() {
        let calls = Arc::new(AtomicU64::new(0));
        let clients = (0..2).map(|_| Flaky { calls: Arc::clone(&calls) }).collect();
        let measurement = run(clients, 30).await;
        assert_eq!(calls.load(Ordering::Relaxed), 30);
        assert_eq!(measurement.tally.operations, 20);
        assert_eq!(measurement.tally.errors.kinds["Unavailable: no leader"], 10);
    }

    /// Stalls once.
    struct Stalling(Option<Duration>);

    impl Client for Stalling {
        async fn run_operation(&mut self) -> Result<(), Status> {
            if let Some(stall) = self.0.take() {
                tokio::time::sleep(stall).await;
            }
            Ok(())
        }
    }

    #[tokio::test]
    async fn at_a_fixed_rate_a_stall_delays_all_operations_that_became_due_meanwhile() {
        let plan = Plan { rate: Some(1_000), timeout: Duration::from_secs(60), ..plan(100) };
        let (clients, meter) =
            (vec![Stalling(Some(Duration::from_millis(200)))], CpuMeter::new(&[]));
        let measurement = closed_loop(clients, &plan, plan.window().into(), &meter.unwrap()).await;
        let latencies = measurement.unwrap().tally.latencies;
        assert_eq!(latencies.len(), 100);
        assert!(latencies.min() >= 100_000, "{} µs", latencies.min());
    }

    #[tokio::test]
    async fn an_unanswered_operation_times_out() {
        let measurement = run(vec![Silent], 1).await;
        assert_eq!(measurement.tally.operations, 0);
        assert_eq!(measurement.tally.errors.total(), 1);
    }
}
