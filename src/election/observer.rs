//! The observers of an election share one [`Tracker`], so a member has its candidates once, and only a change of the leader or
//! its value wakes the observers.
//!
//! ```text
//! watch --> Tracker --> the recent states --> each observer, at its own pace
//! ```
//!
//! An observer that needs older states, because it resumes or reads slowly, has a tracker of its own until it has caught up.
//!
//! The user of the first observer pays for the shared tracker. If the client budget takes it from that user, the observers
//! of other users continue with a new one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::Stream;
use tokio::sync::watch;

use crate::leader::{ElectionState, Step, Tracker};
use holdfast_base::sync::{locked, until_true};
use holdfast_fairness::budget::{Account, Charge};
use holdfast_fairness::fair;
use holdfast_fairness::payer::Payer;
use holdfast_node::Node;
use holdfast_raft::replica::Failure;

/// The most recent states that are kept, and the most bytes of their keys and values. The newest state is always kept.
const MAX_RECENT: usize = 64;
const MAX_RECENT_BYTES: usize = 64 << 10;
/// The memory of an observer, apart from its name.
const OBSERVER_BYTES: usize = 256;

/// The elections that have observers on this member.
#[derive(Default)]
pub struct Observed(Mutex<BTreeMap<Bytes, watch::Sender<Recent>>>);

/// The last states of an election. They are numbered from 1, because several can have one revision.
struct Recent {
    states: VecDeque<ElectionState>,
    first_number: u64,
    /// No state after this revision is missing.
    since: i64,
    size_bytes: usize,
    /// Who pays for the tracker.
    payer: Payer,
    /// Why no further state follows.
    failure: Option<Failure>,
}

impl Recent {
    fn next_number(&self) -> u64 {
        self.first_number + self.states.len() as u64
    }

    fn push(&mut self, state: ElectionState) {
        self.size_bytes += state.size_bytes();
        self.states.push_back(state);
        while self.states.len() > MAX_RECENT
            || self.states.len() > 1 && self.size_bytes > MAX_RECENT_BYTES
        {
            let oldest = self.states.pop_front().expect("there are several");
            self.size_bytes -= oldest.size_bytes();
            (self.first_number, self.since) = (self.first_number + 1, oldest.revision);
        }
    }
}

impl Observed {
    /// The recent states of `name`. They miss nothing after a revision that is read afterwards.
    fn subscribe(
        self: &Arc<Self>,
        node: &Arc<Node>,
        name: &Bytes,
        payer: Payer,
    ) -> watch::Receiver<Recent> {
        let mut all = locked(&self.0);
        if let Some(sender) = all.get(name) {
            return sender.subscribe();
        }
        // The tracker may outlast the connection of its first observer.
        let account = Account::open(node.memory_guard.client_budget(), None, Arc::default());
        account.set_payer(payer.clone());
        let (states, since) = (VecDeque::new(), node.store().revision());
        let recent = Recent { states, first_number: 1, since, size_bytes: 0, payer, failure: None };
        let (sender, receiver) = watch::channel(recent);
        // The name may be part of a large request.
        let name = Bytes::copy_from_slice(name);
        all.insert(name.clone(), sender.clone());
        node.background().spawn(self.clone().serve(node.clone(), name, sender, account));
        receiver
    }

    /// Publishes the states of `name` until it has no observer.
    async fn serve(
        self: Arc<Self>,
        node: Arc<Node>,
        name: Bytes,
        recent: watch::Sender<Recent>,
        account: Arc<Account>,
    ) {
        let is_unobserved = || {
            let mut all = locked(&self.0);
            recent.is_closed() && all.remove(&name).is_some()
        };
        let mut stopping = node.replica.stopping();
        let failure = tokio::select! {
            biased;
            () = until_true(&mut stopping) => Failure::Stopping,
            () = std::future::poll_fn(|it| account.poll_closed(it)) => Failure::TooManyRequests,
            () = async { while !is_unobserved() { recent.closed().await } } => return,
            Err(failure) = Box::pin(publish(&node, &name, &recent, account.charge())) => failure,
        };
        locked(&self.0).remove(&name);
        recent.send_modify(|recent| recent.failure = Some(failure));
    }
}

async fn publish(
    node: &Node,
    name: &Bytes,
    recent: &watch::Sender<Recent>,
    charge: Charge,
) -> Result<(), Failure> {
    let (since, mut memory) = (recent.borrow().since, charge.sibling());
    let mut tracker = Tracker::after(node, name, since, charge).await?;
    loop {
        if let Step::State(state) = tracker.next(node).await? {
            recent.send_modify(|recent| recent.push(state));
            let size_bytes = recent.borrow().size_bytes;
            memory.resize(size_bytes);
            // Otherwise a burst would leave all observers behind.
            tokio::task::yield_now().await;
        }
    }
}

/// Follows an election: returns the current state first, then each proclamation, each new leader and each vacancy.
pub struct Observer {
    observed: Arc<Observed>,
    node: Arc<Node>,
    name: Bytes,
    payer: Payer,
    recent: watch::Receiver<Recent>,
    /// The state to return before all others.
    first: Option<ElectionState>,
    /// That of the next recent state.
    number: u64,
    /// The recent states up to this revision are no news.
    joined_at: i64,
    /// All states up to this revision were returned.
    revision: i64,
    catching_up: Option<Box<Tracker>>,
    charge: Charge,
}

impl Observer {
    /// Continues after `revision`, on any member. Starts with the current state if `revision` is unreadable or zero.
    ///
    /// # Errors
    ///
    /// If this member cannot confirm that it is up to date, or the account of `charge` may have no more.
    pub async fn begin(
        observed: &Arc<Observed>,
        node: &Arc<Node>,
        name: Bytes,
        mut revision: i64,
        mut charge: Charge,
    ) -> Result<Observer, Failure> {
        node.reader.read_barrier().await?;
        if !charge.grow_lasting(OBSERVER_BYTES + name.len()) {
            return Err(Failure::TooManyRequests);
        }
        let payer = fair::current().map(|flow| flow.payer()).unwrap_or_default();
        let recent = observed.subscribe(node, &name, payer.clone());
        let (mut first, mut number) = (None, 0);
        if !(node.store().compacted().max(1)..=node.store().revision()).contains(&revision) {
            number = recent.borrow().next_number();
            revision = first.insert(ElectionState::present(node, &name)).revision;
        }
        Ok(Observer {
            observed: observed.clone(),
            node: node.clone(),
            name,
            payer,
            recent,
            first,
            number,
            joined_at: revision,
            revision,
            catching_up: None,
            charge,
        })
    }

    /// All states from now on. The stream ends after a failure.
    pub fn follow(self) -> impl Stream<Item = Result<ElectionState, Failure>> + Send {
        futures::stream::unfold(Some(Box::new(self)), |observer| async move {
            let mut observer = observer?;
            let state = observer.next().await;
            let rest = state.is_ok().then_some(observer);
            Some((state, rest))
        })
    }

    async fn next(&mut self) -> Result<ElectionState, Failure> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        loop {
            if let Some(tracker) = &mut self.catching_up {
                match Box::pin(tracker.next(&self.node)).await? {
                    Step::State(state) => return Ok(state),
                    Step::Progress(revision) => {
                        (self.catching_up, self.joined_at, self.revision) =
                            (None, revision, revision);
                    }
                }
            }
            match self.next_recent()? {
                Next::State(state) => return Ok(state),
                Next::Later => self.recent.changed().await.or(Err(Failure::Stopping))?,
                Next::Evicted => {
                    self.recent =
                        self.observed.subscribe(&self.node, &self.name, self.payer.clone());
                    // It joins as one that resumes.
                    self.number = 0;
                }
                Next::Missed => {
                    self.number = self.recent.borrow().next_number();
                    let Observer { node, name, revision, charge, .. } = self;
                    let tracker = Box::pin(Tracker::after(node, name, *revision, charge.sibling()));
                    self.catching_up = Some(Box::new(tracker.await?.with_progress()));
                }
            }
        }
    }

    fn next_recent(&mut self) -> Result<Next, Failure> {
        let recent = self.recent.borrow_and_update();
        match &recent.failure {
            Some(Failure::TooManyRequests) if recent.payer != self.payer => {
                return Ok(Next::Evicted);
            }
            Some(failure) => return Err(failure.clone()),
            None => {}
        }
        if self.number < recent.first_number {
            if self.revision < recent.since {
                return Ok(Next::Missed);
            }
            (self.number, self.joined_at) = (recent.first_number, self.revision);
        }
        for state in recent.states.range((self.number - recent.first_number) as usize..) {
            self.number += 1;
            if state.is_after(self.joined_at) {
                self.revision = state.revision;
                return Ok(Next::State(state.clone()));
            }
        }
        Ok(Next::Later)
    }
}

/// What the recent states have for an observer.
enum Next {
    State(ElectionState),
    Later,
    Missed,
    /// Another user has lost the tracker.
    Evicted,
}
