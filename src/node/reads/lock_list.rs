//! Reads a page of locks in short steps, so that entries are applied in the meantime.
//!
//! The applier records which of the queues that were already read have changed, and each step reads those again. So
//! the page shows all queues as they are in its last step. Only the deadlines of leases may be from an earlier step.
//!
//! One page of several steps is read at a time, so the cost for an apply does not grow with the number of clients.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::DropGuard;
use std::sync::Mutex;

use bytes::Bytes;

use super::queries::QueueFront;
use crate::Node;
use holdfast_base::sync::locked;
use holdfast_state_machine::{Effect, Machine, Outcome, Reply, RequestKind, queue_name};

/// The maximum of new locks that one step reads, and of queues that it visits to find them.
const LOCKS_PER_STEP: usize = 128;
const QUEUES_PER_STEP: usize = 256;

/// Selects a page of locks.
#[derive(Clone)]
pub struct LockQuery {
    pub prefix: Bytes,
    /// The page begins after this name.
    pub after: Option<Bytes>,
    /// If set, only locks whose first place is of this kind.
    pub kind: Option<RequestKind>,
    /// At least one.
    pub max_locks: usize,
    /// How many queues are visited at most. Keys of applications can look like queues.
    pub max_queues: usize,
    /// How many keys of each queue are returned.
    pub max_keys: usize,
}

#[derive(Default)]
pub struct LockPage {
    pub locks: BTreeMap<Bytes, QueueFront>,
    /// The name to continue after, if more locks may match.
    pub next: Option<Bytes>,
    pub revision: i64,
}

/// The page that is being read, shared between its reader and the applier.
#[derive(Default)]
pub(crate) struct LockLister {
    turn: tokio::sync::Mutex<()>,
    /// Locked after the machine.
    scan: Mutex<Option<Scan>>,
}

impl LockLister {
    /// Records the queues that a command has changed.
    pub fn on_outcome(&self, outcome: &Outcome) {
        if let Some(scan) = &mut *locked(&self.scan) {
            scan.on_outcome(outcome);
        }
    }

    /// Restarts the page after a change that has no outcome for each queue: a snapshot or a new cluster version.
    pub fn restart(&self) {
        if let Some(scan) = &mut *locked(&self.scan) {
            *scan = Scan::new(scan.query.clone());
        }
    }
}

impl Node {
    /// A page of locks from this member's state.
    pub async fn lock_page(&self, query: LockQuery) -> LockPage {
        // A short page does not wait for long ones.
        if let Some(page) = Scan::new(query.clone()).step(&self.replica.machine()) {
            return page;
        }
        let lister = &self.lock_lister;
        let _turn = lister.turn.lock().await;
        // Ends the scan even if the call is cancelled.
        let _guard = DropGuard::new(lister, |lister| {
            let _scan = locked(&lister.scan).take();
        });
        let mut began = self.replica.clock.monotonic();
        loop {
            self.replica.give_way(began).await;
            began = self.replica.clock.monotonic();
            let machine = self.replica.machine();
            let mut scan = locked(&lister.scan);
            let scan = scan.get_or_insert_with(|| Scan::new(query.clone()));
            if let Some(page) = scan.step(&machine) {
                return page;
            }
        }
    }

    /// The names of all locks that match `query`. `None` if they exceed its limits.
    ///
    /// Waits for no other reader, and follows no changes: it finds each lock that exists for the whole time.
    pub async fn lock_names(&self, query: LockQuery) -> Option<Vec<Bytes>> {
        let mut scan = Scan::new(query);
        loop {
            if let Some(page) = scan.step(&self.replica.machine()) {
                return page.next.is_none().then(|| page.locks.into_keys().collect());
            }
            tokio::task::yield_now().await;
        }
    }
}

struct Scan {
    query: LockQuery,
    /// Its `next` is the last queue that was visited.
    page: LockPage,
    /// How many more queues may be visited.
    queues_left: usize,
    /// Visited queues that have changed since the last step. No more than the keys that were written since.
    changed: BTreeSet<Bytes>,
}

impl Scan {
    fn new(query: LockQuery) -> Scan {
        let page = LockPage { next: query.after.clone(), ..LockPage::default() };
        Scan { page, queues_left: query.max_queues, changed: BTreeSet::new(), query }
    }

    fn on_outcome(&mut self, outcome: &Outcome) {
        let written = outcome.events.iter().map(|event| event.record.key());
        let affected = outcome.effects.iter().filter_map(|effect| match effect {
            Effect::QueueHead { key, .. }
            | Effect::PlaceChanged { key }
            | Effect::Released { key, .. }
            | Effect::QueueLeft { key, .. } => Some(&key[..]),
            Effect::LeaseHeld { .. }
            | Effect::LeaseEnded { .. }
            | Effect::RequestChanged { .. } => None,
        });
        // A call that finds its place already queued may change the client's address.
        let joined = match &outcome.reply {
            Ok(Reply::Enqueued(queued)) => Some(&queued.key[..]),
            _ => None,
        };
        let was_visited = |name: &&[u8]| {
            name.starts_with(&self.query.prefix)
                && self.query.after.as_deref() < Some(name)
                && Some(*name) <= self.page.next.as_deref()
        };
        let names =
            written.chain(affected).chain(joined).filter_map(queue_name).filter(was_visited);
        self.changed.extend(names.map(Bytes::copy_from_slice));
    }

    /// Reads the changed queues and some new ones. Returns the page once it is complete.
    fn step(&mut self, machine: &Machine) -> Option<LockPage> {
        let Scan { query, page, queues_left, changed } = self;
        let max_locks = LOCKS_PER_STEP.min(query.max_locks - page.locks.len());
        let max_queues = QUEUES_PER_STEP.min(*queues_left);
        let (found, next) = machine.queue_names_of(
            query.kind,
            &query.prefix,
            page.next.as_deref(),
            max_locks,
            max_queues,
        );
        *queues_left -= max_queues;
        page.next = next;
        let (still_locks, released): (Vec<_>, Vec<_>) = std::mem::take(changed)
            .into_iter()
            .partition(|name| machine.is_lock_of(query.kind, name));
        for name in released {
            page.locks.remove(&name);
        }
        for name in found.into_iter().chain(still_locks) {
            let front = QueueFront::read(machine, &name, query.max_keys);
            page.locks.insert(name, front);
        }
        while page.locks.len() > query.max_locks {
            page.locks.pop_last();
            page.next = page.locks.keys().next_back().cloned();
        }
        page.revision = machine.store().revision();
        let is_complete =
            page.next.is_none() || page.locks.len() == query.max_locks || *queues_left == 0;
        if !is_complete {
            return None;
        }
        // What a holder still waits for changes with other queues, which may not be on this page.
        for (name, front) in &mut page.locks {
            if front.keys.iter().any(|key| !key.missing_names.is_empty()) {
                *front = QueueFront::read(machine, name, query.max_keys);
            }
        }
        Some(std::mem::take(page))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::random::Random;
    use holdfast_base::types::LeaseId;
    use holdfast_state_machine::testing::{Member, delete, grant, one, put, put_on};
    use holdfast_state_machine::{ClusterVersion, Command};

    const LEASES: u64 = 9;

    /// Joins or leaves a queue, detaches a key from its lease, or ends a lease.
    fn change(random: &mut Random, names: u64) -> Command {
        let lease = 1 + random.below(LEASES) as i64;
        let key = format!("{}{}/{lease}", random.pick(&["a", "b", "b", "c"]), random.below(names));
        match random.below(400) {
            0 => Command::revoke(LeaseId(lease)),
            1..20 => grant(lease, 60),
            20..100 => Command::delete(delete(one(&key))),
            100..200 => Command::put(put(&key, "detached")),
            _ => Command::put(put_on(&key, "", lease)),
        }
    }

    #[test]
    fn a_page_shows_the_queues_of_its_last_step() {
        let mut interrupted = 0;
        for seed in 1..=12 {
            let (mut random, mut member) = (Random::new(seed), Member::new());
            member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
            for _ in 0..3_000 {
                member.apply(change(&mut random, 400));
            }
            let after = random.pick(&[None, Some("a"), Some("b13")]).map(Bytes::from);
            let max_locks = random.pick(&[130, 160, 1_000]);
            let mut scan = Scan::new(LockQuery {
                kind: None,
                prefix: "b".into(),
                after: after.clone(),
                max_locks,
                max_queues: 10_000,
                max_keys: 3,
            });
            let page = loop {
                if let Some(page) = scan.step(&member.machine) {
                    break page;
                }
                interrupted += 1;
                for _ in 0..400 {
                    scan.on_outcome(&member.apply(change(&mut random, 400)));
                }
            };
            let machine = &member.machine;
            let all_after = |after| machine.queue_names(b"b", after, usize::MAX, usize::MAX).0;
            let all = all_after(after.as_deref());
            let (listed, rest) = all.split_at(all.len().min(max_locks));
            assert!(page.locks.keys().eq(listed), "seed {seed}");
            let later = page.next.as_deref().map(|next| all_after(Some(next)));
            assert_eq!(later.unwrap_or_default(), rest, "seed {seed}");
            assert_eq!(page.revision, machine.store().revision());
            for (name, front) in page.locks {
                assert_eq!((front.keys, front.length), machine.queue(&name, 3), "seed {seed}");
            }
        }
        assert!(interrupted >= 6, "pages take several steps");
    }
}
