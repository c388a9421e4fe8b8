//! The benchmark `hold`: many sessions hold many locks, while the user measures or disturbs the cluster.
//!
//! It reports on standard error when all locks are held, and the end of each outage. After the duration, or at SIGINT,
//! `--others` sessions vanish together, and the rest wait for their locks. An operation is a lock that was never lost
//! or a grant to such a waiter, and only those have a latency: from the end of the holder's lease.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use holdfast_client::{Client as Session, Held};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tonic::Status;

use super::cases::Bench;
use super::channels::Channels;
use super::connection::Connection;
use super::load::Measurement;
use super::tally::{Tally, Window};
use super::{BenchError, preparing, sessions};
use holdfast_base::sync::locked;
use holdfast_messages::pb::etcdserverpb::LeaseKeepAliveRequest;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;

/// How many locks are asked for at a time.
const ENTERS_IN_FLIGHT: usize = 1_024;

/// The sessions that are not attached, and for how long there have been such sessions.
#[derive(Default)]
struct Outages {
    detached: usize,
    began: Duration,
    longest: Duration,
}

/// Adds the outages of `session` to `outages`.
async fn follow(session: Session, outages: Arc<Mutex<Outages>>) {
    let mut status = session.status();
    while let Ok(Some(since)) =
        status.wait_for(|it| it.detached_since.is_some()).await.map(|it| it.detached_since)
    {
        {
            let mut outages = locked(&outages);
            outages.began = if outages.detached == 0 { since } else { outages.began.min(since) };
            outages.detached += 1;
        }
        if status.wait_for(|it| it.detached_since.is_none()).await.is_err() {
            return;
        }
        let mut outages = locked(&outages);
        outages.detached -= 1;
        if outages.detached == 0 {
            let took = session.now() - outages.began;
            outages.longest = outages.longest.max(took);
            eprintln!("all sessions are attached again after {:.3} s", took.as_secs_f64());
        }
    }
}

/// A runtime that can vanish with all its connections, as the process of a client does.
fn doomed_runtime() -> std::io::Result<(Handle, oneshot::Sender<()>)> {
    let runtime = crate::cli::runtime(1)?;
    let (handle, (end, ended)) = (runtime.handle().clone(), oneshot::channel());
    std::thread::Builder::new().spawn(move || runtime.block_on(ended))?;
    Ok((handle, end))
}

/// Renews the leases of `sessions` in one stream, so that they end together. Returns when that began.
async fn renew_once(channel: Connection, sessions: &[Session]) -> Result<Instant, Status> {
    let leases = sessions.iter().filter_map(|session| session.status().borrow().lease);
    let requests = Vec::from_iter(leases.map(|lease| LeaseKeepAliveRequest { id: lease.id }));
    let (mut leases, sent) = (LeaseClient::new(channel), Instant::now());
    let responses = leases.lease_keep_alive(stream::iter(requests)).await?.into_inner();
    responses.try_for_each(async |_| Ok(())).await?;
    Ok(sent)
}

pub async fn run(Bench { options, channels, meter }: &Bench) -> Result<Measurement, BenchError> {
    let (count, locks) = (options.clients as usize, options.key_space as usize);
    let doomed = (options.others as usize).min(count - 1);
    let (runtime, vanish) = doomed_runtime().map_err(BenchError::Runtime)?;
    let mut all = sessions::open(options, channels, doomed, Some(&runtime)).await?;
    all.extend(sessions::open(options, channels, count - doomed, Some(&Handle::current())).await?);
    let (outages, mut followers) = (Arc::<Mutex<Outages>>::default(), JoinSet::new());
    for session in &all {
        followers.spawn(follow(session.clone(), outages.clone()));
    }
    // The names of one session are spread over the whole order.
    let name = |lock: usize| format!("{}/held/{:07}", options.prefix, lock);
    let of_session = |session: usize| (session..locks).step_by(count);
    let (began, before) = (Instant::now(), meter.read()?);
    let held = stream::iter((0..count).flat_map(of_session))
        .map(|lock| all[lock % count].lock(name(lock)).acquire());
    let held: Vec<Held> = held.buffered(ENTERS_IN_FLIGHT).try_collect().await?;
    let (elapsed, cpu) = (began.elapsed(), meter.read()?.since(before));
    eprintln!("{count} sessions hold {locks} locks after {:.1} s", elapsed.as_secs_f64());
    tokio::select! {
        () = tokio::time::sleep(options.duration) => {}
        Ok(()) = tokio::signal::ctrl_c() => {}
    }

    let mut tally = Tally::new();
    let doomed_locks: usize = (0..doomed).map(|session| of_session(session).len()).sum();
    let check = async |held: &[Held], tally: &mut Tally| {
        for held in held {
            match held.check() {
                Ok(()) => tally.operations += 1,
                Err(loss) => tally.errors.add_kind(loss.to_string(), 1),
            }
            tokio::task::coop::consume_budget().await;
        }
    };
    check(&held[..doomed_locks], &mut tally).await;
    let survivors = &all[doomed..];
    let mut waiters = FuturesUnordered::new();
    let wanted = (0..locks).filter(|lock| lock % count < doomed);
    let wanted = wanted.take(options.names.map_or(doomed, |names| names as usize));
    for (lock, session) in wanted.zip(survivors.iter().cycle()) {
        let waiter = session.lock(name(lock)).wait(options.ttl + options.plan().timeout).enter()?;
        waiters.push(async move { (waiter.granted().await, Instant::now()) });
        tokio::task::coop::consume_budget().await;
    }
    // The first connections may have ended with their member.
    let channel = Channels::open(options).await?.for_client(0);
    drop(vanish);
    let ends_at = renew_once(channel, &all[..doomed]).await.map(|sent| sent + options.ttl);
    let ends_at = ends_at.map_err(preparing("renewing"))?;
    let (window, mut granted) = (Window::new(Duration::ZERO, Duration::ZERO, Some(0)), Vec::new());
    while let Some((result, at)) = waiters.next().await {
        match result.map(|held| granted.push(held)) {
            Ok(()) if at < ends_at => tally.errors.add(&Status::aborted("a lease ended early")),
            Ok(()) => tally.record(&window, ends_at, at, Ok(())),
            Err(error) => tally.errors.add_kind(error.to_string(), 1),
        }
    }
    check(&held[doomed_locks..], &mut tally).await;

    followers.shutdown().await;
    let longest_ms = locked(&outages).longest.as_secs_f64() * 1_000.0;
    let extra_metrics = [("longest_outage_ms", longest_ms)].into();
    // The locks end with their leases. Dropping a guard would send a command for each.
    std::mem::forget((held, granted));
    Ok(Measurement { tally, elapsed, cpu, extra_metrics })
}
