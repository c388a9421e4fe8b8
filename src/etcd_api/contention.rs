//! Makes clients take turns when their optimistic writes to one key conflict.
//!
//! An optimistic change reads a key and writes it only if it is unchanged. If several clients do this at the
//! same time, one of them succeeds and the others retry. All of them read the same version again, and all but
//! one fail again. So nine clients need eight attempts per change, and some clients need dozens.
//!
//! To avoid this, clients that compete for a key take turns after the first conflict. Each client reads the key
//! after the previous client has written it:
//!
//! ```text
//! client 1   read v7  write v8
//! client 2   read v7  write (lost)  waits  read v8  write v9
//! client 3   read v7  write (lost)  waits  ...............  read v9  write v10
//! ```
//!
//! Correctness does not depend on the turns. A client that does not write within [`TURN_DURATION`] loses its turn,
//! and a client that has waited for [`MAX_TURN_WAIT`] reads without one. Reads by clients that do not write the key
//! never wait, and no read waits unless there has been a conflict.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use holdfast_base::sync::locked;
use holdfast_base::types::KeyRange;
use holdfast_mvcc::{Txn, TxnOp};

/// The time from a client's read to its write, including the network.
const TURN_DURATION: Duration = Duration::from_millis(5);
/// The maximum time that a read waits for its turn.
const MAX_TURN_WAIT: Duration = Duration::from_millis(100);
/// How long a key stays contested after the last conflict.
const FORGET_AFTER: Duration = Duration::from_secs(1);

/// The maximum number of contested keys. Clients of further keys compete without turns.
const MAX_KEYS: usize = 1_000;
const MAX_CLIENTS: usize = 1_000;

#[derive(Default)]
pub struct Contention {
    keys: Mutex<HashMap<Bytes, ContestedKey>>,
    /// The number of contested keys. It is nearly always zero, and then no call takes the lock.
    contested: AtomicUsize,
}

struct ContestedKey {
    /// Held by the client whose turn it is. Waiting clients get it in the order of their requests.
    turn_lock: Arc<tokio::sync::Mutex<()>>,
    /// The client that has read the key in its turn and has not written it yet.
    reader: Option<(SocketAddr, Turn)>,
    /// How many reads are expected from each client: one after each of its writes.
    expected_reads: HashMap<SocketAddr, usize>,
    forget_at: Instant,
}

/// Holds the key's lock during a turn. The client's write or the timeout takes the guard out.
type Turn = Arc<Mutex<Option<OwnedMutexGuard<()>>>>;

/// An optimistic write in progress. Dropping it ends its client's turn.
pub struct GuardedWrite<'a> {
    contention: &'a Contention,
    key: Bytes,
    client: SocketAddr,
    _turn: Option<OwnedMutexGuard<()>>,
}

impl Contention {
    /// Call this before proposing `txn` for `client`. `None` if it is not an optimistic change of one key.
    pub fn begin(&self, txn: &Txn, client: Option<SocketAddr>) -> Option<GuardedWrite<'_>> {
        let (key, client) = (guarded_key(txn)?.clone(), client?);
        let turn = self.any_contested().then(|| self.take_turn(&key, client)).flatten();
        Some(GuardedWrite { contention: self, key, client, _turn: turn })
    }

    /// Whether any key is contested. If not, [`Contention::turn`] need not be called.
    pub fn any_contested(&self) -> bool {
        self.contested.load(Ordering::Relaxed) > 0
    }

    /// Call this before `client` reads the current value of `key`. Waits for the client's turn if it competes
    /// for the key.
    pub async fn turn(&self, key: &Bytes, client: SocketAddr) {
        let Some(turn_lock) = self.join(key, client) else { return };
        let Ok(turn) = tokio::time::timeout(MAX_TURN_WAIT, turn_lock.lock_owned()).await else {
            return;
        };
        let turn: Turn = Arc::new(Mutex::new(Some(turn)));
        if let Some(contested) = locked(&self.keys).get_mut(key) {
            contested.reader = Some((client, turn.clone()));
        }
        tokio::spawn(async move {
            tokio::time::sleep(TURN_DURATION).await;
            drop(end(&turn));
        });
    }

    /// Returns the lock of `key` if `client` is expected to read it again.
    fn join(&self, key: &Bytes, client: SocketAddr) -> Option<Arc<tokio::sync::Mutex<()>>> {
        let mut keys = locked(&self.keys);
        let contested = keys.get_mut(key)?;
        let expected_reads = contested.expected_reads.get_mut(&client)?;
        *expected_reads -= 1;
        if *expected_reads == 0 {
            contested.expected_reads.remove(&client);
        }
        if contested.turn_lock.try_lock().is_err() {
            contested.forget_at = Instant::now() + FORGET_AFTER;
        }
        Some(contested.turn_lock.clone())
    }

    fn take_turn(&self, key: &Bytes, client: SocketAddr) -> Option<OwnedMutexGuard<()>> {
        let mut keys = locked(&self.keys);
        let reader = &mut keys.get_mut(key)?.reader;
        let (_, turn) = reader.take_if(|(reader, _)| *reader == client)?;
        end(&turn)
    }

    /// Records that a write of `client` has ended.
    fn record_write(&self, key: &Bytes, client: SocketAddr, had_conflict: bool) {
        if !had_conflict && !self.any_contested() {
            return;
        }
        let mut keys = locked(&self.keys);
        let now = Instant::now();
        keys.retain(|_, contested| contested.forget_at > now);
        if had_conflict && !keys.contains_key(key) && keys.len() < MAX_KEYS {
            // A copy, so that the map does not keep the whole request in memory.
            keys.insert(Bytes::copy_from_slice(key), ContestedKey::new(now));
        }
        if let Some(contested) = keys.get_mut(key) {
            if had_conflict {
                contested.forget_at = now + FORGET_AFTER;
            }
            let clients = contested.expected_reads.len();
            if clients < MAX_CLIENTS || contested.expected_reads.contains_key(&client) {
                *contested.expected_reads.entry(client).or_default() += 1;
            }
        }
        self.contested.store(keys.len(), Ordering::Relaxed);
    }
}

impl ContestedKey {
    fn new(now: Instant) -> ContestedKey {
        ContestedKey {
            turn_lock: Arc::default(),
            reader: None,
            expected_reads: HashMap::new(),
            forget_at: now + FORGET_AFTER,
        }
    }
}

impl GuardedWrite<'_> {
    /// Ends the write after it was applied. `had_conflict` means that its comparison failed.
    pub fn end(self, had_conflict: bool) {
        self.contention.record_write(&self.key, self.client, had_conflict);
    }
}

fn end(turn: &Turn) -> Option<OwnedMutexGuard<()>> {
    locked(turn).take()
}

/// The key of a compare-and-swap transaction. `None` if `txn` has a failure branch: that branch usually reads the
/// current value, so the client needs no separate read.
fn guarded_key(txn: &Txn) -> Option<&Bytes> {
    let KeyRange::One(key) = &txn.compares.first()?.range else { return None };
    let writes = |op: &TxnOp| matches!(op, TxnOp::Put(put) if put.key == *key);
    (txn.failure.is_empty() && txn.success.iter().any(writes)).then_some(key)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;
    use holdfast_mvcc::{Compare, CompareResult, CompareTarget, Put};

    fn client(number: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], number))
    }

    fn change(key: &Bytes) -> Txn {
        let (range, result) = (KeyRange::One(key.clone()), CompareResult::Equal);
        let compare = Compare { range, result, target: CompareTarget::Mod(7) };
        let put = Put { key: key.clone(), value: None, lease: None, prev_kv: false };
        Txn { compares: vec![compare], success: vec![TxnOp::Put(put)], failure: Vec::new() }
    }

    /// Creates a state in which the clients `lost` have failed to change the key.
    fn contested(key: &Bytes, lost: &[u16]) -> Contention {
        let contention = Contention::default();
        for number in lost {
            contention.begin(&change(key), Some(client(*number))).expect("a change").end(true);
        }
        contention
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_lost_read_the_key_one_after_the_other() {
        let key = Bytes::from("hot");
        let contention = contested(&key, &[1, 2, 3]);
        contention.turn(&key, client(1)).await;
        let mut second = pin!(contention.turn(&key, client(2)));
        let mut third = pin!(contention.turn(&key, client(3)));
        assert!(futures::poll!(&mut second).is_pending());
        assert!(futures::poll!(&mut third).is_pending());

        let write = contention.begin(&change(&key), Some(client(1))).expect("a change");
        tokio::time::sleep(10 * TURN_DURATION).await;
        assert!(futures::poll!(&mut second).is_pending(), "the write is in flight");
        write.end(false);
        assert!(futures::poll!(&mut second).is_ready());
        assert!(futures::poll!(&mut third).is_pending());
        // The second client never writes.
        tokio::time::sleep(2 * TURN_DURATION).await;
        assert!(futures::poll!(&mut third).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn other_reads_do_not_wait_and_waiting_for_a_turn_times_out() {
        let key = Bytes::from("hot");
        let started_at = Instant::now();
        let contention = contested(&key, &[1, 2]);
        contention.turn(&key, client(1)).await;
        let _write = contention.begin(&change(&key), Some(client(1)));
        contention.turn(&key, client(9)).await;
        contention.turn(&"cold".into(), client(2)).await;
        assert_eq!(started_at.elapsed(), Duration::ZERO);
        contention.turn(&key, client(2)).await;
        assert!(started_at.elapsed() >= MAX_TURN_WAIT);
    }

    #[tokio::test(start_paused = true)]
    async fn an_uncontested_key_is_forgotten() {
        let key = Bytes::from("hot");
        let contention = contested(&key, &[1]);
        assert!(contention.any_contested());
        tokio::time::sleep(2 * FORGET_AFTER).await;
        contention.begin(&change(&key), Some(client(1))).expect("a change").end(false);
        assert!(!contention.any_contested());
    }

    #[test]
    fn only_writes_that_a_client_repeats_after_a_read_count() {
        let key = Bytes::from("hot");
        let change = change(&key);
        assert_eq!(guarded_key(&change), Some(&key));
        let unguarded = Txn { compares: Vec::new(), ..change.clone() };
        let reads = Txn { failure: change.success.clone(), ..change.clone() };
        let elsewhere = Txn { success: Vec::new(), ..change };
        for txn in [unguarded, reads, elsewhere] {
            assert_eq!(guarded_key(&txn), None, "{txn:?}");
        }
    }
}
