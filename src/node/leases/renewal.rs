//! Renews leases.
//!
//! Each keep-alive is replicated as an entry. So its answer proves that the leader still led, and every later leader
//! has the renewal. All keep-alives that arrive while one batch is in flight share the next, which starts when that one
//! is answered or overdue. So a slow batch does not keep later renewals out of the log.
//!
//! The routine renewals of streams also wait for a tick of the [`Pace`] if they are many, or for a batch that starts before it.

use std::mem::DropGuard;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::OptionFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use serde_bytes::ByteBuf;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::Leases;
use super::batch::{RenewalBatch, RenewedBatch};
use super::pace::{Cadence, Pace};
use holdfast_base::mutant;
use holdfast_base::sync::locked;
use holdfast_base::types::LeaseId;
use holdfast_raft::replica::Failure;

/// The maximum of renewals in one batch, and of the bytes of their keys. Only a single key may be larger.
const RENEWALS_PER_BATCH: usize = 10_000;
const KEY_BYTES_PER_BATCH: usize = 1 << 20;
/// How long renewals wait for the batches in flight. With the longest call timeout, this limits the number of those.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// A batch is answered in parts, between which other tasks run. The streams of a part then send their answers while these are
/// in the processor's cache, and their clients need not wait for the rest.
const MIN_ANSWERS_PER_PART: usize = 32;
/// Each part can wait for a turn of other clients, so a large batch has larger parts.
const MAX_PARTS: usize = 16;
/// The pace of routine renewals. Each member has its own, so three of them cause at most 24 commits a second.
const TICK_INTERVAL: Duration = Duration::from_millis(125);
const BURST: u32 = 8;
/// The pace of sessions that attach. Their requests wait meanwhile, so it is faster and applies only to a reconnect storm.
const ATTACH_INTERVAL: Duration = Duration::from_millis(50);
const ATTACH_BURST: u32 = 32;

pub(crate) type RenewalResult = Result<Option<i64>, Failure>;

type PendingRenewals = Vec<PendingRenewal>;

struct PendingRenewal {
    id: LeaseId,
    /// See [`Leases::lease_renew_for`].
    key: Option<Bytes>,
    answer: oneshot::Sender<Result<Renewed, Failure>>,
}

/// One renewal's part of the answer to its batch.
struct Renewed {
    ttl_seconds: Option<i64>,
    key_revision: Option<i64>,
    index: u64,
}

/// Keep-alives that wait for the next batch. Their number is limited by the calls that make them.
pub struct Renewals {
    /// `None` once the task that proposes them has ended.
    waiting: Mutex<Option<Waiting>>,
    /// The next batch is due sooner than before.
    sooner: Notify,
    pace: Mutex<Pace>,
    attach_pace: Mutex<Pace>,
}

#[derive(Default)]
struct Waiting {
    renewals: PendingRenewals,
    /// Set if all of them may wait until then.
    tick: Option<Instant>,
}

impl Default for Renewals {
    fn default() -> Renewals {
        let now = Instant::now();
        Renewals {
            waiting: Mutex::new(Some(Waiting::default())),
            sooner: Notify::new(),
            pace: Mutex::new(Pace::new(TICK_INTERVAL, BURST, now)),
            attach_pace: Mutex::new(Pace::new(ATTACH_INTERVAL, ATTACH_BURST, now)),
        }
    }
}

impl Renewals {
    fn take(&self) -> PendingRenewals {
        locked(&self.waiting).as_mut().map(std::mem::take).unwrap_or_default().renewals
    }

    /// Returns when a renewal must not wait any longer. Cancel-safe.
    async fn until_due(&self) {
        loop {
            let tick = match &*locked(&self.waiting) {
                Some(Waiting { renewals, tick: None }) if !renewals.is_empty() => return,
                waiting => waiting.as_ref().and_then(|it| it.tick),
            };
            tokio::select! {
                biased;
                Some(()) = OptionFuture::from(tick.map(tokio::time::sleep_until)) => return,
                () = self.sooner.notified() => {}
            }
        }
    }
}

/// A renewal in flight. If it is dropped, the lease may still be renewed.
pub struct Renewal(oneshot::Receiver<Result<Renewed, Failure>>);

impl Future for Renewal {
    type Output = RenewalResult;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<RenewalResult> {
        let renewed = self.0.poll_unpin(context);
        renewed.map(|renewed| Ok(renewed.map_err(|_| Failure::Stopping)??.ttl_seconds))
    }
}

impl Leases {
    /// Renews lease `id` for its full TTL, which counts from this call at the earliest. Returns the granted TTL in
    /// seconds, or `None` if the lease does not exist. This member may not have applied the renewal yet.
    ///
    /// # Errors
    ///
    /// [`Failure::TimedOut`] after the server's call timeout. The lease may have been renewed.
    pub fn lease_renew(&self, id: LeaseId) -> Renewal {
        self.queue_renewal(id, None, None)
    }

    /// Like [`Leases::lease_renew`], but it may wait for others until `tick`, which [`Leases::renewal_tick`] has returned.
    pub fn lease_renew_by(&self, id: LeaseId, tick: Option<Instant>) -> Renewal {
        self.queue_renewal(id, None, tick)
    }

    /// Records a renewal of the stream with this `cadence`. Returns the tick for which it should wait, if any.
    pub fn renewal_tick(&self, cadence: &mut Cadence) -> Option<Instant> {
        let now = Instant::now();
        cadence.on_renewal(now).then(|| locked(&self.renewals.pace).admit(now))?
    }

    /// The tick for which an Attach should wait, if any, so that the sessions of a lost member share entries.
    pub fn attach_tick(&self) -> Option<Instant> {
        locked(&self.renewals.attach_pace).admit(Instant::now())
    }

    /// Like [`Leases::lease_renew`], for the holder of `key`. On return, this member has applied every change of `key`
    /// that preceded the renewal. So a lagging member waits only if the key has changed.
    pub async fn lease_renew_for(&self, id: LeaseId, key: &Bytes) -> RenewalResult {
        let Renewal(renewed) = self.queue_renewal(id, Some(key.clone()), None);
        let renewed = renewed.await.map_err(|_| Failure::Stopping)??;
        if mutant::is("renewed-overtakes-loss") {
            return Ok(renewed.ttl_seconds);
        }
        if renewed.key_revision != self.key_revision(key) {
            self.replica.wait_applied_with_timeout(renewed.index).await?;
        }
        Ok(renewed.ttl_seconds)
    }

    fn queue_renewal(&self, id: LeaseId, key: Option<Bytes>, tick: Option<Instant>) -> Renewal {
        let (answer, renewal) = oneshot::channel();
        // If the renewal task has ended, `answer` is dropped and the renewal fails with `Failure::Stopping`.
        if let Some(waiting) = &mut *locked(&self.renewals.waiting) {
            // `None` is less than any tick.
            if waiting.renewals.is_empty() || tick < waiting.tick {
                waiting.tick = tick;
                self.renewals.sooner.notify_one();
            }
            waiting.renewals.push(PendingRenewal { id, key, answer });
        }
        Renewal(renewal)
    }

    /// Sends the waiting renewals in batches. Runs as long as the member.
    pub(crate) async fn run_lease_renewal(self: Arc<Self>) {
        // Once this task has ended, the waiting renewals and all later ones fail.
        let _closing = DropGuard::new(&self.renewals.waiting, |waiting| *locked(waiting) = None);
        let mut in_flight = FuturesUnordered::new();
        let mut overdue_at = Instant::now();
        loop {
            let is_busy = !in_flight.is_empty();
            let next_batch = async {
                if is_busy {
                    tokio::time::sleep_until(overdue_at).await;
                }
                self.renewals.until_due().await;
            };
            tokio::select! {
                biased;
                Some(()) = in_flight.next() => continue,
                () = next_batch => overdue_at = Instant::now() + BATCH_INTERVAL,
            }
            let mut waiting = self.renewals.take();
            waiting.retain(|renewal| !renewal.answer.is_closed());
            while !waiting.is_empty() {
                let rest = waiting.split_off(batch_length(&waiting));
                in_flight.push(self.renew_and_answer(waiting));
                waiting = rest;
            }
        }
    }

    async fn renew_and_answer(&self, mut waiting: PendingRenewals) {
        waiting.sort_unstable_by_key(|renewal| renewal.id);
        let mut ids: Vec<LeaseId> = waiting.iter().map(|renewal| renewal.id).collect();
        ids.dedup();
        let keys = waiting.iter().filter_map(|renewal| renewal.key.as_deref()).map(ByteBuf::from);
        let batch = RenewalBatch { ids, keys: keys.collect() };
        let result = self.replica.with_timeout(self.renew_batch(&batch)).await;
        answer_in_parts(waiting, &batch.ids, result).await;
    }
}

/// `waiting` is sorted by lease, and `ids` has each of its leases once.
async fn answer_in_parts(
    waiting: PendingRenewals,
    ids: &[LeaseId],
    result: Result<RenewedBatch, Failure>,
) {
    let part_length = waiting.len().div_ceil(MAX_PARTS).max(MIN_ANSWERS_PER_PART);
    let (mut lease, mut keys) = (0, 0);
    for (answered, PendingRenewal { id, key, answer }) in waiting.into_iter().enumerate() {
        if answered > 0 && answered.is_multiple_of(part_length) {
            tokio::task::yield_now().await;
        }
        lease += usize::from(ids[lease] != id);
        keys += usize::from(key.is_some());
        let renewed = result.as_ref().map_err(Clone::clone).map(|renewed| Renewed {
            ttl_seconds: renewed.ttl_seconds[lease],
            key_revision: key.and_then(|_| renewed.key_revisions[keys - 1]),
            index: renewed.index,
        });
        // Fails if the caller has stopped waiting.
        let _ = answer.send(renewed);
    }
}

/// How many of `waiting` form the next batch. At least one.
fn batch_length(waiting: &[PendingRenewal]) -> usize {
    let mut bytes = 0;
    let fits = |renewal: &&PendingRenewal| {
        bytes += renewal.key.as_ref().map_or(0, Bytes::len);
        bytes <= KEY_BYTES_PER_BATCH
    };
    waiting.iter().take(RENEWALS_PER_BATCH).take_while(fits).count().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_renewal_gets_its_own_answer_within_a_few_turns() {
        for (leases, expected_parts) in [(1, 1), (16, 1), (17, 2), (5_000, MAX_PARTS)] {
            let ids = Vec::from_iter((1..=leases).map(LeaseId));
            let (mut waiting, mut renewals) = (Vec::new(), Vec::new());
            for id in ids.iter().flat_map(|id| [*id; 2]) {
                let (answer, renewal) = oneshot::channel();
                waiting.push(PendingRenewal { id, key: None, answer });
                renewals.push((id, Renewal(renewal)));
            }
            let ttl_seconds = ids.iter().map(|id| Some(id.0)).collect();
            let renewed = RenewedBatch { ttl_seconds, key_revisions: Vec::new(), index: 1 };
            let mut answering = std::pin::pin!(answer_in_parts(waiting, &ids, Ok(renewed)));
            let mut parts = 1;
            while futures::poll!(&mut answering).is_pending() {
                parts += 1;
            }
            assert_eq!(parts, expected_parts);
            for (id, renewal) in renewals {
                assert_eq!(renewal.await.unwrap(), Some(id.0));
            }
        }
    }
}
