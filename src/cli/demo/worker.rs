//! The workers of a demo. Each is a process that uses the client library as an application would.

use std::ops::Range;
use std::time::Duration;

use holdfast_base::clock::Rfc3339;
use holdfast_client::internal::once::unix_ms;
use holdfast_client::{Attempt, Client, Config, Error, Held};

use super::say;

pub const LOCK: &str = "billing";
pub const SEMAPHORE: &str = "exports";
pub const ELECTION: &str = "scheduler";
pub const JOB: &str = "report";
/// Short, so that the user does not wait long for the lease of a paused holder.
pub const TTL: Duration = Duration::from_secs(5);

/// How many workers compete for each name.
const WORKERS: [(&str, usize); 4] = [(LOCK, 3), (SEMAPHORE, 4), (ELECTION, 2), (JOB, 2)];
const PERMITS: u32 = 2;
/// The job runs once in each period, and an attempt fails with this probability.
const PERIOD_MS: u64 = 20_000;
const FAILURE_RATE: f64 = 0.3;
/// How long a job, a term as leader, and the rest between them take.
const JOB_MS: Range<u64> = 3_000..8_000;
const TERM_MS: Range<u64> = 15_000..30_000;
const REST_MS: Range<u64> = 200..2_000;

/// The names of all workers: what they compete for, and a number.
pub fn names() -> impl Iterator<Item = String> {
    WORKERS.into_iter().flat_map(|(name, count)| (1..=count).map(move |n| format!("{name}-{n}")))
}

/// Works as `worker` until the process is killed.
///
/// # Errors
///
/// If the comma-separated `endpoints` are malformed.
pub async fn run(worker: &str, endpoints: &str) -> Result<(), Error> {
    let client =
        Config::default().endpoints(endpoints.split(',')).owner(worker).ttl(TTL).build()?;
    let name = worker.rsplit_once('-').map_or(worker, |(name, _)| name);
    loop {
        match take_turn(&client, worker, name).await {
            Ok(()) => {}
            Err(Error::Lost(loss)) => say(format_args!("{worker} has stopped its job: {loss}")),
            Err(error) => say(format_args!("{worker}: {error}")),
        }
        pause(REST_MS).await;
    }
}

async fn take_turn(client: &Client, worker: &str, name: &str) -> Result<(), Error> {
    let job = async |held: Held| work(held, worker, name, JOB_MS).await;
    match name {
        SEMAPHORE => client.semaphore(name, PERMITS).run(job).await?,
        JOB => run_once(client).await,
        ELECTION => {
            let term = async |held| work(held, worker, name, TERM_MS).await;
            client.election(name).value(worker).lead(term).await?
        }
        _ => client.lock(name).run(job).await?,
    }
}

/// Calls the job for the present period, as cron would on each machine, and waits for the next period.
async fn run_once(client: &Client) -> Result<(), Error> {
    let now_ms = || unix_ms().unsigned_abs();
    let start_ms = now_ms() / PERIOD_MS * PERIOD_MS;
    let id = format!("{:.19}Z", Rfc3339(start_ms).to_string());
    let attempt = async |attempt: Attempt| {
        pause(JOB_MS).await;
        attempt.set_detail("the demo lets some attempts fail");
        if rand::random_bool(FAILURE_RATE) { Err("failed") } else { Ok(()) }
    };
    // The web UI shows the failures.
    match client.once(JOB, id).run(attempt).await {
        Ok(_) | Err(Error::Exhausted(_)) => {}
        Err(error) => return Err(error),
    }
    let left_ms = (start_ms + PERIOD_MS).saturating_sub(now_ms());
    tokio::time::sleep(Duration::from_millis(left_ms)).await;
    Ok(())
}

/// Writes a key under the fence of the lock, and holds the lock for a while or until another client asks for it.
async fn work(held: Held, worker: &str, name: &str, time_ms: Range<u64>) -> Result<(), Error> {
    let value = format!("{worker} with token {}", held.token());
    held.put(format!("last-job/{name}/slot-{}", held.slot()), value).await?;
    tokio::select! {
        () = pause(time_ms) => {}
        _ = held.asked() => say(format_args!("{worker} was asked for {name}, and gives it up.")),
    }
    Ok(())
}

async fn pause(time_ms: Range<u64>) {
    tokio::time::sleep(Duration::from_millis(rand::random_range(time_ms))).await;
}
