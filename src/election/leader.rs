//! Reads the leader of an election and observes leader changes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;

use holdfast_base::sync::until_true;
use holdfast_fairness::budget::Charge;
use holdfast_lock::locks::is_attached;
use holdfast_mvcc::{Range, RangeReply, Record};
use holdfast_node::Node;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Candidacy, names_request, queue_name, queue_range};
use holdfast_watch::{Delivery, WatchSpec, WatchStream};

/// The leader of election `name`, which is the first key of its queue unless that is shared, and the revision of the store.
pub async fn leader(node: &Node, name: &[u8]) -> Result<(Option<Record>, i64), Failure> {
    node.reader.read_barrier().await?;
    let queue = node.queue_position(name, None);
    Ok((
        queue.first.filter(|first| first.is_exclusive()).map(|first| first.record),
        queue.view.revision(),
    ))
}

/// A candidate in both maps, apart from the name in its key.
const CANDIDATE_BYTES: usize = 224;

/// The candidates of one election, ordered by age.
struct Candidates {
    name: Bytes,
    /// Keyed by create revision and then key, because one transaction may create several keys.
    by_create_revision: BTreeMap<(i64, Bytes), (Record, Candidacy)>,
    /// The create revision of each key.
    create_revisions: BTreeMap<Bytes, i64>,
}

impl Candidates {
    /// The candidates at `revision` or, for zero, now; and the revision of the store. `None` if they are unreadable.
    async fn at(
        node: &Node,
        name: &Bytes,
        revision: i64,
    ) -> Result<Option<(Candidates, i64)>, Failure> {
        match node
            .replica
            .long_range(node.replica.view(), Range { revision, ..Range::all(queue_range(name)) })
            .await
        {
            Ok((reply, now)) => {
                Ok(Candidates::from_range(node, name.clone(), reply).map(|it| (it, now)))
            }
            Err(Failure::Rejected(_)) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    fn from_range(node: &Node, name: Bytes, reply: RangeReply) -> Option<Candidates> {
        let (by_create_revision, create_revisions) = Default::default();
        let mut candidates = Candidates { name, by_create_revision, create_revisions };
        reply.records.iter().try_for_each(|record| candidates.apply(node, record))?;
        Some(candidates)
    }

    fn memory_bytes(&self) -> usize {
        self.create_revisions.len() * (CANDIDATE_BYTES + self.name.len())
    }

    fn first(&self) -> Option<&(Record, Candidacy)> {
        self.by_create_revision.values().next()
    }

    fn leader(&self) -> Option<&Record> {
        self.first().filter(|(_, it)| *it == Candidacy::Exclusive).map(|(record, _)| record)
    }

    /// Fails if this member no longer has the role of the record.
    fn apply(&mut self, node: &Node, record: &Record) -> Option<()> {
        if queue_name(record.key()) != Some(&self.name[..]) {
            return Some(());
        }
        let create_revision = record.create_revision();
        // The most frequent change: the leader proclaims a value, and its key is known.
        let known = self
            .create_revisions
            .get_key_value(record.key())
            .map(|(key, created)| (*created, key.clone()));
        if let Some(place) =
            known.filter(|(known, _)| *known == create_revision && !record.is_tombstone())
        {
            // Only a place of a session can become shared.
            let candidacy = match names_request(record.key(), record.lease()) {
                true => node.candidacy(record)?,
                false => self.by_create_revision[&place].1,
            };
            self.by_create_revision.insert(place, (record.clone(), candidacy));
            return Some(());
        }
        self.remove(record.key());
        let candidacy =
            if record.is_tombstone() { Candidacy::Data } else { node.candidacy(record)? };
        if candidacy != Candidacy::Data {
            let key = Bytes::copy_from_slice(record.key());
            self.create_revisions.insert(key.clone(), create_revision);
            self.by_create_revision.insert((create_revision, key), (record.clone(), candidacy));
        }
        Some(())
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some((key, create_revision)) = self.create_revisions.remove_entry(key) {
            self.by_create_revision.remove(&(create_revision, key));
        }
    }
}

/// Follows an election: returns the current state first, then each proclamation, each new leader and each
/// vacancy.
pub struct Observer {
    candidates: Candidates,
    watch: WatchStream,
    /// States that have not been returned yet.
    pending: VecDeque<ElectionState>,
    /// For the candidates.
    charge: Charge,
}

/// The state of an election at a revision.
#[derive(Debug, Clone)]
pub struct ElectionState {
    /// `None` if there is no leader.
    pub leader: Option<Record>,
    /// Whether the leader has changed. Also true if the previous leader is unknown.
    pub is_new: bool,
    pub revision: i64,
}

impl Observer {
    /// Starts with the current state.
    pub async fn begin(node: &Node, name: Bytes) -> Result<Observer, Failure> {
        Observer::begin_after(node, name, 0).await
    }

    /// Continues after `revision`, on any member. Starts with the current state if `revision` is unreadable
    /// or zero.
    pub async fn begin_after(node: &Node, name: Bytes, revision: i64) -> Result<Observer, Failure> {
        node.reader.read_barrier().await?;
        let known = match revision {
            1.. => Candidates::at(node, &name, revision).await?,
            _ => None,
        };
        let mut pending = VecDeque::new();
        let (candidates, revision) = match known {
            Some((candidates, _)) => (candidates, revision),
            None => {
                let (candidates, revision) = loop {
                    // This fails only if a compaction has just overtaken the read.
                    if let Some(present) = Candidates::at(node, &name, 0).await? {
                        break present;
                    }
                };
                let leader = candidates.leader().cloned();
                pending.push_back(ElectionState { leader, is_new: true, revision });
                (candidates, revision)
            }
        };
        let mut watch = node.hub().stream(Duration::from_secs(600));
        let spec = WatchSpec::new(queue_range(&name), revision + 1);
        watch.create(spec).map_err(|_| Failure::TooManyRequests)?;
        Ok(Observer { candidates, watch, pending, charge: Charge::default() })
    }

    /// Charges the observer's memory to the account of `charge`, unless that may have no more.
    pub fn within(mut self, mut charge: Charge) -> Result<Observer, Failure> {
        if !charge.grow_lasting(self.candidates.memory_bytes()) {
            return Err(Failure::TooManyRequests);
        }
        self.watch.charge_to(charge.sibling());
        Ok(Observer { charge, ..self })
    }

    /// All states from now on. The stream ends after a failure.
    pub fn follow(
        self,
        node: Arc<Node>,
    ) -> impl Stream<Item = Result<ElectionState, Failure>> + Send {
        let mut stopping = node.replica.stopping();
        // Reuse one shutdown future: creating one per response would double the cost of a response.
        let stopped = Box::pin(async move { until_true(&mut stopping).await });
        futures::stream::unfold(Some(Box::new((self, node, stopped))), |state| async move {
            let mut state = state?;
            let (observer, node, stopped) = &mut *state;
            let election = tokio::select! {
                biased;
                () = stopped => Err(Failure::Stopping),
                election = observer.next_or_restart(node) => election,
            };
            let more = election.is_ok();
            Some((election, more.then_some(state)))
        })
    }

    async fn next_or_restart(&mut self, node: &Node) -> Result<ElectionState, Failure> {
        loop {
            match self.next(node).await {
                Some(election) => return Ok(election),
                // The history that it needed is compacted. Continue with the current state.
                None => {
                    let restarted = Observer::begin(node, self.candidates.name.clone()).await?;
                    self.charge.resize(0);
                    *self = restarted.within(self.charge.sibling())?;
                }
            }
        }
    }

    /// The next state; `None` if the history that it needs is compacted or forgotten.
    async fn next(&mut self, node: &Node) -> Option<ElectionState> {
        loop {
            if let Some(election) = self.pending.pop_front() {
                return Some(election);
            }
            // If the key at the head of the queue is detached from its lease, it can leave the queue without being
            // deleted, so no watch event reports it.
            let detached = self
                .candidates
                .first()
                .map(|(first, _)| first)
                .filter(|first| !is_attached(first))
                .cloned();
            let delivery = tokio::select! {
                biased;
                delivery = self.watch.next() => delivery,
                () = wait_until_dequeued(node, detached.as_ref()) => {
                    self.candidates.remove(detached.as_ref().map_or(&[], Record::key));
                    let leader = self.candidates.leader().cloned();
                    return Some(ElectionState { leader, is_new: true, revision: node.store().revision() });
                }
            };
            match delivery {
                Delivery::Events { events, .. } => {
                    let main = |event: &holdfast_mvcc::Event| event.record.mod_revision().main;
                    for events in events.chunk_by(|a, b| main(a) == main(b)) {
                        let before = self.candidates.leader().cloned();
                        for event in events {
                            self.candidates.apply(node, &event.record)?;
                        }
                        let leader = self.candidates.leader().cloned();
                        let written = |it: &Option<Record>| it.as_ref().map(Record::mod_revision);
                        if written(&leader) == written(&before) {
                            continue;
                        }
                        let is_new = term(&leader) != term(&before);
                        self.pending.push_back(ElectionState {
                            leader,
                            is_new,
                            revision: main(&events[0]),
                        });
                    }
                    self.charge.resize(self.candidates.memory_bytes());
                }
                Delivery::Compacted { .. } => return None,
                Delivery::Progress { .. } => {}
            }
        }
    }
}

/// Identifies the term of a leader, which all its proclamations share.
fn term(leader: &Option<Record>) -> Option<(i64, &[u8])> {
    leader.as_ref().map(|leader| (leader.create_revision(), leader.key()))
}

/// Waits until the key leaves its queue without being deleted. Never returns if `record` is `None`.
async fn wait_until_dequeued(node: &Node, record: Option<&Record>) {
    let Some(record) = record else { return std::future::pending().await };
    let mut waiter = node.waiters().listen(Bytes::copy_from_slice(record.key()));
    loop {
        waiter.key_status.borrow_and_update();
        let now = node.replica.view().get(record.key());
        let exists = now.is_some_and(|it| it.create_revision() == record.create_revision());
        if exists && !node.is_place(record) {
            return;
        }
        if waiter.key_status.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}
