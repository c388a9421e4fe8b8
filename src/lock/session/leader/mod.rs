//! The stream of a session, on the leader: proposes the client's commands, and reports from the applied state.
//!
//! The stream keeps nothing that a later one needs. So it ends after any doubt, and the client attaches again with a higher
//! epoch. Its commands enter the log in one term only, so the next leader can also resume it with the same epoch.
//!
//! Invariant: a loss that was applied before a renewal is sent before the answer to that renewal.
//!
//! - [`messages`]: what is sent and received;
//! - [`attachment`]: how a stream begins, and who may use it;
//! - [`closing`]: the last release and the end of the session, in one commit;
//! - [`orders`]: when a command may be proposed;
//! - [`reports`]: which message follows from the state of a request;
//! - [`obstacles`]: who keeps a request waiting, and whom it keeps waiting;
//! - [`loss`]: why a request has lost its place;
//! - [`unsent`]: the messages that wait for the client.

mod attachment;
mod closing;
pub mod loss;
pub mod messages;
mod obstacles;
mod orders;
mod reports;
mod unsent;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::attachment::Attachment;
use self::messages::{Begin, FromClient, Order, OrderKind, ToClient};
use self::orders::Orders;
use self::reports::Reports;
pub use self::unsent::Messages;
use self::unsent::Unsent;
use crate::inspect::locks::NotGranted;
use holdfast_base::mutant;
use holdfast_fairness::budget::{Charge, Level};
use holdfast_fairness::fair;
use holdfast_node::{Applied, Cadence, ChangedRequests, Credentials, Node};
use holdfast_raft::replica::Failure;
use holdfast_raft::replica::role::Role;
use holdfast_state_machine::{
    AuthRejection, Enter, Rejection, Reply, RequestSummary, SessionAction, SessionRejection,
    UNREPORTED_GRANTS_SINCE,
};

/// A stream is read until its open orders and unsent messages have this size. That is about an Enter for each
/// place of a session, so a Ping behind them is answered. The smaller size applies while the client budget is short.
const MAX_BYTES: usize = 4 << 20;
const MAX_BYTES_IF_SHORT: usize = 512 << 10;
/// Orders that are proposed together have at most about this many names, and this size. Other clients' turns wait for that.
const SERIES_NAMES: usize = 64;
const SERIES_BYTES: usize = 32 << 10;
/// After about this many messages, orders or answers, other tasks run.
const WORK_PER_STEP: usize = 256;
/// The orders of a client that is gone are carried out for this long. After that only its releases are.
const LAST_ORDERS: Duration = Duration::from_millis(500);
/// An idle stream keeps room for this many orders and messages.
const IDLE_CAPACITY: usize = 4;
/// How much cluster time a client that has closed its stream has to attach again, before its waiters get no turn.
pub(crate) const ABSENT_AFTER: Duration = Duration::from_secs(3);
/// A renewal looks for the waiters of at most this many holds. The next one continues after them.
const HOLDS_PER_RENEWAL: usize = 256;
/// The pause before a Leave is proposed again that an alarm or a limit has refused.
const LEAVE_PAUSE: Duration = Duration::from_millis(200);

/// The client of a stream.
#[derive(Clone, Copy)]
pub struct Client<'a> {
    pub credentials: Credentials<'a>,
    pub address: &'a str,
    /// An empty charge to its connection.
    pub memory: &'a Charge,
    /// The term in which its stream is served.
    pub term: u64,
}

/// Serves a stream while this member leads. The caller ends it when the member stops. `from_client` ends
/// early if a message cannot be read.
///
/// # Errors
///
/// Why the client has to attach again, or cannot: the session is over only after [`SessionRejection::Ended`].
pub async fn serve(
    node: &Node,
    client: Client<'_>,
    begin: Begin,
    from_client: impl Stream<Item = FromClient> + Unpin,
    to_client: mpsc::Sender<Messages<ToClient>>,
) -> Result<(), Failure> {
    let role =
        Role { term: client.term, leader: Some(node.identity().member_id), ..Role::default() };
    if !Box::pin(node.replica.wait_until_leading(role.term)).await {
        return Err(Failure::NoLeader);
    }
    tokio::select! {
        biased;
        result = async {
            // The rare steps are boxed, so that an idle stream does not keep room for them.
            let mut stream = Box::pin(SessionStream::begin(node, client, begin)).await?;
            let end = stream.run(from_client, to_client).await?;
            if end == End::ClientGone && stream.reports.has_waiter() {
                Box::pin(stream.detach_later()).await?;
            }
            Ok(())
        } => result,
        () = node.replica.other_leader_than(role) => Err(Failure::NoLeader),
    }
}

#[derive(Debug, PartialEq, Eq)]
enum End {
    Closed,
    ClientGone,
    /// Nothing is known about the client.
    Interrupted,
}

/// The outcome of something that the stream has proposed.
enum Done {
    Order(u64, Result<Applied, Failure>),
    Series(Vec<u64>, Result<Vec<Result<Applied, Failure>>, Failure>),
    Renewal { ping: u64, ttl_seconds: Result<Option<i64>, Failure> },
    Login(Result<Applied, Failure>),
    Delivery { id: u64, recorded: Result<Applied, Failure> },
}

struct SessionStream<'a> {
    node: &'a Node,
    session: Attachment<'a>,
    changes: ChangedRequests<'a>,
    orders: Orders,
    reports: Reports,
    in_flight: FuturesUnordered<BoxFuture<'a, Done>>,
    /// Ends when the latest Enter is in the log, or refused.
    last_enter: Option<oneshot::Receiver<()>>,
    /// The unanswered Enters that have asked for their obstacles.
    explained: BTreeSet<u64>,
    /// The id at which the next renewal begins to look for waiters.
    next_hold: u64,
    /// Requests whose state is to be read.
    changed: BTreeSet<u64>,
    /// Attached or Renewed, with the requests that have to be read before it is sent.
    confirmation: Option<(ToClient, BTreeSet<u64>)>,
    /// Since the last pause.
    work: usize,
    gone_at: Option<Instant>,
    is_renewing: bool,
    cadence: Cadence,
    /// The latest Ping that waits for the renewal before it.
    ping: Option<u64>,
    /// The request and the code of the latest [`FromClient::Exit`].
    exit: Option<(u64, u8)>,
    unsent: Unsent,
    /// For `orders` and `unsent`.
    memory: Charge,
}

impl<'a> SessionStream<'a> {
    async fn begin(
        node: &'a Node,
        client: Client<'a>,
        begin: Begin,
    ) -> Result<SessionStream<'a>, Failure> {
        let mut session = Attachment::new(node, client, &begin);
        let Attachment { lease, epoch, .. } = session;
        let changes = node.changed_requests(lease);
        let ttl_seconds = session.begin(&begin).await?;
        let cadence = match begin {
            Begin::Resume { .. } => Cadence::default(),
            Begin::Open { .. } | Begin::Attach { .. } => Cadence::since(Instant::now()),
        };
        let known = match begin {
            Begin::Open { .. } => Vec::new(),
            Begin::Attach { granted, .. } | Begin::Resume { granted, .. } => granted,
        };
        let requests = node.requests(lease);
        let is_granted = |it: &RequestSummary| it.only_holds && known.binary_search(&it.id).is_ok();
        let mut reports = Reports::resume(&requests, is_granted);
        let granted = requests.iter().filter(|it| is_granted(it)).map(|it| it.id).collect();
        let mut ids: BTreeSet<u64> =
            requests.iter().filter(|it| !is_granted(it)).map(|it| it.id).collect();
        // A client enters a waiter again if it is just missing. So it must learn that an operator has removed it.
        for (id, token) in node.replica.machine().forced_requests(lease) {
            if !reports.contains(id) {
                reports.add(id, token, false);
                ids.insert(id);
            }
        }
        Ok(SessionStream {
            node,
            session,
            changes,
            orders: Orders::default(),
            reports,
            in_flight: FuturesUnordered::new(),
            last_enter: None,
            explained: BTreeSet::new(),
            next_hold: 0,
            // Read again after Attached, for the requests to release.
            changed: ids.clone(),
            confirmation: Some((ToClient::Attached { lease, epoch, ttl_seconds, granted }, ids)),
            work: 0,
            gone_at: None,
            is_renewing: false,
            cadence,
            ping: None,
            exit: None,
            unsent: Unsent::default(),
            memory: client.memory.sibling(),
        })
    }

    /// After Close or the client's end, the orders before that are still carried out, but see [`LAST_ORDERS`].
    async fn run(
        &mut self,
        mut from_client: impl Stream<Item = FromClient> + Unpin,
        to_client: mpsc::Sender<Messages<ToClient>>,
    ) -> Result<End, Failure> {
        let (mut end, mut is_closed) = (None, false);
        while end.is_none() || !self.orders.is_empty() {
            if self.work >= WORK_PER_STEP {
                self.work = 0;
                fair::end_step().await;
            }
            let has_more = self.start_orders()?;
            self.report()?;
            self.renew()?;
            self.memory.resize(self.size_bytes());
            let has_room = self.has_room();
            tokio::select! {
                biased;
                () = self.changes.session_changed() => self.session.check_epoch()?,
                room = to_client.reserve(), if !self.unsent.is_empty() => {
                    // Without room the client is gone, which the other direction reports.
                    let messages = self.unsent.take(self.memory.sibling());
                    _ = room.map(|room| room.send(messages));
                }
                Some(done) = self.in_flight.next() => {
                    // What was applied together is answered together.
                    let mut next = Some(done);
                    while let Some(done) = next {
                        self.on_done(done)?;
                        next = self.in_flight.next().now_or_never().flatten();
                    }
                    self.take_changes();
                }
                () = self.changes.any() => {
                    self.changed.extend(self.changes.take());
                }
                message = from_client.next(), if end.is_none() && has_room => {
                    // What has arrived together is proposed together.
                    let mut next = Some(message);
                    while let Some(message) = next {
                        let Some(message) = message else { return Ok(End::Interrupted) };
                        let precedes_close =
                            self.exit.is_none() && matches!(message, FromClient::Exit { .. });
                        end = self.receive(message);
                        self.work += 1;
                        let reads = end.is_none() && self.work < WORK_PER_STEP && self.has_room();
                        next = match precedes_close {
                            true => Some(from_client.next().await),
                            false => reads.then(|| from_client.next().now_or_never()).flatten(),
                        };
                    }
                    if end == Some(End::Closed) {
                        is_closed = Box::pin(self.leave_and_close()).await?;
                    }
                }
                Some(_) = OptionFuture::from(self.last_enter.as_mut()) => self.last_enter = None,
                () = std::future::ready(()), if has_more => {}
            }
        }
        if !is_closed {
            self.report()?;
        }
        // Acknowledgements that no longer matter must not hold up other writes.
        self.in_flight.clear();
        if end == Some(End::Closed) && !is_closed {
            Box::pin(propose(self.session, SessionAction::Close, None)).await?;
            self.unsent.push(ToClient::Closed { has_noted_exit: false });
        }
        let flush = async {
            while !self.unsent.is_empty() {
                // Fails if the client is gone.
                let _ = to_client.send(self.unsent.take(self.memory.sibling())).await;
            }
        };
        // A client that reads nothing misses only answers.
        let _ = Box::pin(tokio::time::timeout(self.node.limits().call_timeout, flush)).await;
        Ok(end.unwrap_or(End::Interrupted))
    }

    fn size_bytes(&self) -> usize {
        self.orders.size_bytes() + self.unsent.size_bytes()
    }

    fn has_room(&mut self) -> bool {
        let bytes = self.size_bytes();
        bytes < MAX_BYTES_IF_SHORT || bytes < MAX_BYTES && self.memory.grow_within(Level::Half, 0)
    }

    fn receive(&mut self, message: FromClient) -> Option<End> {
        match message {
            FromClient::Ping(ping) => self.ping = Some(ping),
            FromClient::Order(order) => {
                self.orders.push(order, |id| self.node.request_names(self.session.lease, id))
            }
            FromClient::ExplainedEnter(enter) => {
                self.explained.insert(enter.id);
                return self.receive(FromClient::Order(Order::Enter(enter)));
            }
            FromClient::Explain(id) => {
                if let Some(obstacle) = obstacles::present(self.node, self.session.lease, id) {
                    self.unsent.push(ToClient::Explained { id, obstacle });
                }
            }
            FromClient::Exit { id, code } => {
                self.exit = Some((id, code));
                return self.receive(FromClient::Order(Order::Leave { id }));
            }
            FromClient::Invalid { id, kind, text } => {
                self.unsent.push(ToClient::Invalid { id, kind, text });
            }
            FromClient::Close => return Some(End::Closed),
            FromClient::Gone => {
                self.gone_at = Some(Instant::now());
                return Some(End::ClientGone);
            }
        }
        None
    }

    fn action(&self, order: u64) -> SessionAction {
        match self.orders.get(order).clone() {
            Order::Enter(enter) => SessionAction::Enter(enter),
            Order::Leave { id } => SessionAction::Leave { id },
            Order::Relax(relax) => SessionAction::Relax(relax),
        }
    }

    /// Begins the next renewal when the previous one is answered. So a client that does not read is not renewed.
    fn renew(&mut self) -> Result<(), Failure> {
        if !self.is_renewing
            && self.confirmation.is_none()
            && let Some(ping) = self.ping.take()
        {
            self.session.renewer()?;
            // The stream may be older than the cluster version that remembers logins.
            if let Some(action) = self.session.new_login() {
                self.in_flight.push(propose(self.session, action, None).map(Done::Login).boxed());
            }
            self.is_renewing = true;
            let tick = self.node.leases.renewal_tick(&mut self.cadence);
            let renewal = self.node.leases.lease_renew_by(self.session.lease, tick);
            self.in_flight
                .push(renewal.map(move |ttl_seconds| Done::Renewal { ping, ttl_seconds }).boxed());
        }
        Ok(())
    }

    /// Returns whether further ones may be ready.
    fn start_orders(&mut self) -> Result<bool, Failure> {
        let is_abandoned = self.gone_at.is_some_and(|at| at.elapsed() > LAST_ORDERS);
        // Releases are a series of their own, because they need less room.
        let (mut ready, mut names, mut bytes) = ([Vec::new(), Vec::new()], [0, 0], 0);
        // Enters gather while an earlier one waits for room in the log. Otherwise each would wait for a turn of its own.
        self.last_enter.take_if(|it| it.try_recv().is_err());
        let mut may_enter = self.last_enter.is_none();
        if mutant::is("turn-for-each-request") {
            may_enter = true;
        }
        let mut has_started = false;
        while names.iter().all(|names| *names < SERIES_NAMES)
            && bytes < SERIES_BYTES
            && self.unsent.has_room()
            && let Some(order) = self.orders.start(may_enter)
        {
            has_started = true;
            self.work += 1;
            if is_abandoned
                && !matches!(self.orders.get(order), Order::Leave { id } if self.reports.contains(*id))
            {
                self.orders.finish(order);
                continue;
            }
            let (kind, count) = match self.orders.get(order) {
                // The result of a job has released the request, or it was lost. Ids are not reused, so this needs no commit.
                &Order::Leave { id } if !self.reports.contains(id) => {
                    let gone = Rejection::from(SessionRejection::UnknownId);
                    self.on_done(Done::Order(order, Err(gone.into())))?;
                    continue;
                }
                Order::Leave { .. } => (0, 1),
                Order::Enter(enter) => (1, enter.wants.len()),
                Order::Relax(_) => {
                    self.propose_alone(order);
                    continue;
                }
            };
            ready[kind].push(order);
            names[kind] += count;
            bytes += self.orders.get(order).size_bytes();
        }
        let [releases, enters] = &ready;
        let (urgent, others) =
            releases.split_at(releases.len().min(fair::MAX_OVERDRAFTS.0 as usize));
        [urgent, others, enters].into_iter().try_for_each(|orders| self.propose_series(orders))?;
        Ok(has_started)
    }

    fn propose_series(&mut self, orders: &[u64]) -> Result<(), Failure> {
        let several = orders.iter().filter(|_| orders.len() > 1);
        let commands =
            Vec::from_iter(several.map(|order| self.session.command(self.action(*order))));
        if commands.is_empty() || !self.node.proposer.accepts_series(&commands) {
            orders.iter().for_each(|order| self.propose_alone(*order));
            return Ok(());
        }
        let principal = self.session.caller_for(&self.action(orders[0]))?.principal().cloned();
        let (node, term, turn, orders) =
            (self.node, self.session.client.term, self.turn(orders[0]), orders.to_vec());
        self.in_flight.push(Box::pin(async move {
            Done::Series(
                orders,
                node.proposer.propose_series(term, principal, commands, turn.await).await,
            )
        }));
        Ok(())
    }

    /// Unlike a series, this can wait for space or be repeated.
    fn propose_alone(&mut self, order: u64) {
        let (session, action, turn) = (self.session, self.action(order), self.turn(order));
        self.in_flight.push(Box::pin(async move {
            Done::Order(order, propose(session, action, turn.await).await)
        }));
    }

    /// An Enter waits until the earlier ones are in the log, or a smaller proposal could overtake a larger one.
    fn turn(&mut self, order: u64) -> impl Future<Output = Option<oneshot::Sender<()>>> + use<> {
        let (turn, ended) =
            matches!(self.orders.get(order), Order::Enter(_)).then(oneshot::channel).unzip();
        OptionFuture::from(ended.and_then(|it| self.last_enter.replace(it))).map(|_| turn)
    }

    fn on_done(&mut self, done: Done) -> Result<(), Failure> {
        self.work += 1;
        match done {
            Done::Order(order, applied) => {
                let order = self.orders.finish(order);
                self.on_answer(order, applied)?;
            }
            Done::Series(orders, applied) => {
                let mut results = match applied {
                    Err(Failure::TooManyRequests) => Vec::new().into_iter(),
                    applied => applied?.into_iter(),
                };
                for order in orders {
                    match results.next() {
                        // It was not proposed, or rights or alarms have changed since.
                        None
                        | Some(Err(Failure::Rejected(
                            Rejection::Auth(AuthRejection::OldRevision) | Rejection::Corrupt,
                        ))) => self.propose_alone(order),
                        Some(applied) => self.on_done(Done::Order(order, applied))?,
                    }
                }
            }
            Done::Renewal { ping, ttl_seconds } => {
                ttl_seconds?.ok_or(Rejection::from(SessionRejection::Ended))?;
                // In another term, a new leader may have answered for entries that are not applied here yet.
                if self.node.replica.role().term != self.session.client.term {
                    return Err(Failure::NoLeader);
                }
                self.is_renewing = false;
                self.report_blocking();
                self.changed.extend(self.changes.take());
                let mut before = self.changed.clone();
                if mutant::is("session-renewed-overtakes-loss") {
                    before.clear();
                }
                self.confirmation = Some((ToClient::Renewed { ping }, before));
            }
            Done::Login(stored) => _ = stored?,
            Done::Delivery { id, recorded } => {
                recorded?;
                self.reports.delivery_recorded(id);
                self.changed.insert(id);
            }
        }
        Ok(())
    }

    /// Reports the holds that have kept others waiting for long.
    fn report_blocking(&mut self) {
        let (lease, first) = (self.session.lease, std::mem::take(&mut self.next_hold));
        let holds = {
            let machine = self.node.replica.machine();
            let contended = machine.contended_requests(lease);
            let holds = contended.filter(|id| *id >= first && self.reports.may_be_blocking(*id));
            Vec::from_iter(holds.take(HOLDS_PER_RENEWAL + 1))
        };
        for (checked, id) in holds.into_iter().enumerate() {
            if checked == HOLDS_PER_RENEWAL || !self.unsent.has_room() {
                self.next_hold = id;
                return;
            }
            if let Some(blocking) = obstacles::caused(self.node, lease, id) {
                self.reports.blocking_sent(id);
                self.unsent.push(ToClient::Blocking { id, blocking });
            }
        }
    }

    /// Takes the changes together with the answers. Otherwise each request would be read again for its own command.
    fn take_changes(&mut self) {
        if mutant::is("session-renewed-overtakes-loss") {
            return;
        }
        let changed = self.changes.take().into_iter();
        self.changed.extend(changed.filter(|id| self.reports.contains(*id)));
    }

    fn on_answer(
        &mut self,
        order: Order,
        applied: Result<Applied, Failure>,
    ) -> Result<(), Failure> {
        let (id, kind) = (order.id(), order.kind());
        let is_explained = kind == OrderKind::Enter && self.explained.remove(&id);
        let message = match (order, applied) {
            (Order::Leave { .. }, Ok(_)) => {
                self.reports.remove(id);
                ToClient::Left { id }
            }
            (Order::Relax(relax), Ok(_)) => ToClient::Relaxed(relax),
            (Order::Enter(enter), Ok(Applied { reply: Reply::Busy, .. })) => self.busy(&enter),
            (Order::Enter(_), Ok(Applied { revision, .. })) => {
                self.reports.add(id, revision, is_explained);
                self.changed.insert(id);
                return Ok(());
            }
            (order, Err(failure)) if is_refusal(&order, &failure) => {
                if let Order::Leave { .. } = order {
                    self.reports.remove(id);
                }
                ToClient::Refused { id, kind, failure }
            }
            (_, Err(failure)) => return Err(failure),
        };
        self.unsent.push(message);
        Ok(())
    }

    fn busy(&self, enter: &Enter) -> ToClient {
        // All may have become free since.
        let want = enter.wants.iter().find(|want| self.node.is_busy_for(want));
        let name = want.unwrap_or(&enter.wants[0]).name.clone();
        let queue = Box::new(NotGranted::read_local(self.node, &name, None));
        ToClient::Busy { id: enter.id, name, queue }
    }

    /// Reads changed requests while there is room for messages. Those that a confirmation waits for go first.
    fn report(&mut self) -> Result<(), Failure> {
        while self.unsent.has_room() {
            let (id, may_ask) = match self.confirmation.take() {
                Some((message, mut before)) => match before.pop_first() {
                    Some(id) => {
                        self.confirmation = Some((message, before));
                        (id, false)
                    }
                    None => {
                        self.unsent.push(message);
                        continue;
                    }
                },
                None => match self.changed.pop_first() {
                    Some(id) => (id, true),
                    None => break,
                },
            };
            // Its places are deleted before the Leave is answered, which is no loss.
            if !self.reports.contains(id) || self.orders.is_leaving(id) {
                continue;
            }
            let state = self.node.request_state(self.session.lease, id);
            if state.is_none() {
                // The end of the lease, or a Leave on a newer stream, is no loss of this request alone.
                self.session.check_epoch()?;
            }
            let has_expired = state.is_none() && self.changes.take_expiry(id);
            let request = (self.session.lease, id);
            if let Some(message) =
                self.reports.standing(self.node, request, state.as_ref(), has_expired)
            {
                self.unsent.push(message);
            }
            let asked = state.filter(|_| may_ask).and_then(|state| self.reports.asked(id, &state));
            if let Some((message, record)) = asked {
                self.unsent.push(message);
                let recorded = self.node.proposer.propose(None, record);
                self.in_flight
                    .push(recorded.map(move |recorded| Done::Delivery { id, recorded }).boxed());
            }
        }
        Ok(())
    }

    /// Marks the session as absent, unless it is attached again in time. Time without a quorum does not count.
    async fn detach_later(self) -> Result<(), Failure> {
        let now = || self.node.replica.role().leading.map(|it| it.now(self.node.clock().as_ref()));
        let due = now().ok_or(Failure::NoLeader)?.plus(ABSENT_AFTER);
        while let Some(now) = now().filter(|now| *now < due) {
            tokio::select! {
                biased;
                () = self.changes.session_changed() => self.session.check_epoch()?,
                () = tokio::time::sleep(due.since(now).max(ABSENT_AFTER / 30)) => {}
            }
        }
        let can_free = self.node.replica.supports(UNREPORTED_GRANTS_SINCE);
        let unreported = if can_free { self.reports.queued() } else { Vec::new() };
        let detach = self.session.command(SessionAction::Detach { unreported });
        self.node.proposer.propose(None, detach).await.map(drop)
    }
}

async fn propose(
    session: Attachment<'_>,
    action: SessionAction,
    mut turn: Option<oneshot::Sender<()>>,
) -> Result<Applied, Failure> {
    loop {
        let (principal, command) =
            (session.caller_for(&action)?.principal().cloned(), session.command(action.clone()));
        match session
            .node
            .proposer
            .propose_in_term(session.client.term, principal, command, turn.take())
            .await
        {
            // Users or roles have changed meanwhile.
            Err(Failure::Rejected(Rejection::Auth(AuthRejection::OldRevision))) => {}
            // A client forgets a request once it has sent Leave, so that must not be refused while its places exist.
            Err(Failure::Rejected(Rejection::Corrupt) | Failure::TooManyRequests)
                if matches!(action, SessionAction::Leave { .. }) =>
            {
                tokio::time::sleep(LEAVE_PAUSE).await;
            }
            result => return result,
        }
    }
}

/// Whether `failure` is certain, and concerns this order alone. Any other ends the stream.
fn is_refusal(order: &Order, failure: &Failure) -> bool {
    match failure {
        Failure::Rejected(Rejection::Session(rejection)) => {
            !matches!(rejection, SessionRejection::Ended | SessionRejection::Superseded)
        }
        _ if matches!(order, Order::Leave { .. }) => false,
        Failure::Rejected(rejection) => matches!(
            rejection,
            Rejection::NoSpace
                | Rejection::Corrupt
                | Rejection::Auth(AuthRejection::PermissionDenied)
        ),
        Failure::TooManyRequests | Failure::RequestTooLarge | Failure::DiskFull => true,
        _ => false,
    }
}
