//! The stream of a session, on the leader: proposes the client's commands, and reports from the applied state.
//!
//! The stream keeps nothing that a later one needs. So it ends after any doubt (an unknown outcome, a change of leader),
//! and the client attaches again with a higher epoch.
//!
//! Invariant: a loss that was applied before a renewal is sent before the answer to that renewal.
//!
//! - [`messages`]: what is sent and received;
//! - [`orders`]: when a command may be proposed;
//! - [`proposed`]: the commands in the log;
//! - [`reports`]: which message follows from the state of a request.

pub mod messages;
mod orders;
mod proposed;
mod reports;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use tokio::sync::mpsc;

use self::messages::{Begin, FromClient, Order, ToClient};
use self::orders::Orders;
use self::proposed::Proposed;
use self::reports::Reports;
use super::locks::NotGranted;
use crate::machine::{
    AuthRejection, Command, Enter, Rejection, Reply, RequestSummary, SessionAction, SessionCommand,
    SessionRejection,
};
use crate::mutant;
use crate::node::{Applied, Caller, ChangedRequests, Credentials, Failure, Node, until_true};
use crate::types::LeaseId;

/// While this many messages wait for the client, the stream takes no commands and renews nothing.
const MAX_UNSENT: usize = 64;
/// An idle stream keeps room for this many orders and messages.
const IDLE_CAPACITY: usize = 4;
/// How much cluster time a client that has closed its stream has to attach again, before its waiters get no turn.
const ABSENT_AFTER: Duration = Duration::from_secs(3);
/// The pause before a Leave is proposed again that an alarm or a limit has refused.
const LEAVE_PAUSE: Duration = Duration::from_millis(200);

/// The client of a stream.
#[derive(Clone, Copy)]
pub struct Client<'a> {
    pub credentials: Credentials<'a>,
    pub address: &'a str,
}

/// Serves a stream while this member leads. `from_client` ends early if the connection to a forwarding member breaks.
///
/// # Errors
///
/// Why the client has to attach again, or cannot: the session is over only after [`SessionRejection::Ended`].
pub async fn serve(
    node: &Node,
    client: Client<'_>,
    begin: Begin,
    from_client: impl Stream<Item = FromClient> + Unpin,
    to_client: mpsc::Sender<Vec<ToClient>>,
) -> Result<(), Failure> {
    let role = node.role();
    let mut stopping = node.stopping();
    let serve = async {
        if !node.wait_until_leading(role.term).await {
            return Err(Failure::NoLeader);
        }
        // The rare steps are boxed, so that an idle stream does not keep room for them.
        let mut stream = Box::pin(SessionStream::begin(node, client, begin)).await?;
        let end = stream.run(from_client, to_client).await?;
        if end == End::ClientGone && stream.reports.has_waiter() {
            Box::pin(stream.detach_later()).await?;
        }
        Ok(())
    };
    tokio::select! {
        biased;
        result = serve => result,
        () = node.other_leader_than(role) => Err(Failure::NoLeader),
        () = until_true(&mut stopping) => Err(Failure::Stopping),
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
    Order(Order, Result<Applied, Failure>),
    Renewal { ping: u64, ttl_seconds: Result<Option<i64>, Failure> },
    Delivery { id: u64, recorded: Result<Applied, Failure> },
}

struct SessionStream<'a> {
    node: &'a Node,
    client: Client<'a>,
    lease: LeaseId,
    epoch: u64,
    term: u64,
    changes: ChangedRequests<'a>,
    orders: Orders,
    reports: Reports,
    proposed: Proposed<'a>,
    /// Everything else that the stream waits for.
    in_flight: FuturesUnordered<BoxFuture<'a, Done>>,
    /// Requests whose state is to be read.
    changed: BTreeSet<u64>,
    /// Attached or Renewed, with the requests that have to be read before it is sent.
    confirmation: Option<(ToClient, BTreeSet<u64>)>,
    is_renewing: bool,
    /// The latest Ping that waits for the renewal before it.
    ping: Option<u64>,
    unsent: Vec<ToClient>,
}

impl<'a> SessionStream<'a> {
    async fn begin(
        node: &'a Node,
        client: Client<'a>,
        begin: Begin,
    ) -> Result<SessionStream<'a>, Failure> {
        let term = node.role().term;
        let address = client.address.to_owned();
        let mut known = Vec::new();
        let (lease, epoch, action) = match begin {
            Begin::Open { owner, ttl_seconds } => {
                let ttl_seconds = ttl_seconds.max(node.limits().min_lease_ttl_seconds);
                (
                    node.new_lease_id(),
                    1,
                    SessionAction::Open { ttl_seconds, owner, client: address },
                )
            }
            Begin::Attach { lease, epoch, granted } => {
                known = granted;
                (lease, epoch, SessionAction::Attach { client: address })
            }
        };
        let changes = node.changed_requests(lease);
        let caller = node.caller(client.credentials).await?;
        let command = Command::Session(SessionCommand { lease, epoch, action });
        let ttl_seconds = match node.propose_for(caller, command).await?.reply {
            Reply::LeaseGranted { ttl_seconds, .. } => ttl_seconds,
            Reply::LeaseRenewed(ttls) => ttls[0].expect("a session has a lease"),
            other => unreachable!("a session began with {other:?}"),
        };
        let ttl_seconds = if mutant::is("ttl-overstated") { 2 * ttl_seconds } else { ttl_seconds };
        let requests = node.requests(lease);
        let is_granted = |it: &RequestSummary| it.only_holds && known.binary_search(&it.id).is_ok();
        let reports = Reports::resume(&requests, is_granted);
        let granted = requests.iter().filter(|it| is_granted(it)).map(|it| it.id).collect();
        let ids: BTreeSet<u64> =
            requests.iter().filter(|it| !is_granted(it)).map(|it| it.id).collect();
        Ok(SessionStream {
            node,
            client,
            lease,
            epoch,
            term,
            changes,
            orders: Orders::default(),
            reports,
            proposed: Proposed::default(),
            in_flight: FuturesUnordered::new(),
            // Read again after Attached, for the requests to release.
            changed: ids.clone(),
            confirmation: Some((ToClient::Attached { lease, epoch, ttl_seconds, granted }, ids)),
            is_renewing: false,
            ping: None,
            unsent: Vec::new(),
        })
    }

    /// After Close or the client's end, the orders before that are still carried out.
    async fn run(
        &mut self,
        mut from_client: impl Stream<Item = FromClient> + Unpin,
        to_client: mpsc::Sender<Vec<ToClient>>,
    ) -> Result<End, Failure> {
        let mut end = None;
        while end.is_none() || !self.orders.is_empty() {
            self.start_orders()?;
            self.report()?;
            tokio::select! {
                biased;
                () = self.changes.session_changed() => self.check_session()?,
                room = to_client.reserve(), if !self.unsent.is_empty() => {
                    // Without room the client is gone, which the other direction reports.
                    let messages = self.unsent.drain(..self.unsent.len().min(MAX_UNSENT)).collect();
                    if self.unsent.is_empty() {
                        self.unsent.shrink_to(IDLE_CAPACITY);
                    }
                    _ = room.map(|room| room.send(messages));
                }
                Some(answer) = self.proposed.next() => {
                    let mut next = Some(answer);
                    while let Some((order, applied)) = next {
                        self.on_proposed(order, applied)?;
                        next = self.proposed.next_ready();
                    }
                }
                Some(done) = self.in_flight.next() => self.on_done(done)?,
                () = self.changes.any(), if !mutant::is("session-renewed-overtakes-loss") => {
                    self.changed.extend(self.changes.take());
                }
                message = from_client.next(), if end.is_none() && self.has_room() => {
                    // What has arrived together is proposed together.
                    let mut next = Some(message);
                    while let Some(message) = next {
                        let Some(message) = message else { return Ok(End::Interrupted) };
                        end = self.receive(message);
                        let reads = end.is_none() && self.has_room();
                        next = reads.then(|| from_client.next().now_or_never()).flatten();
                    }
                }
            }
        }
        self.report()?;
        // Acknowledgements that no longer matter must not hold up other writes.
        self.in_flight.clear();
        if end == Some(End::Closed) {
            let close = self.command(SessionAction::Close);
            Box::pin(self.node.propose_for(self.caller()?, close)).await?;
            self.unsent.push(ToClient::Closed);
        }
        if !self.unsent.is_empty() {
            let flush = to_client.send(std::mem::take(&mut self.unsent));
            // A client that reads nothing misses only answers.
            let _ = tokio::time::timeout(self.node.limits().call_timeout, flush).await;
        }
        Ok(end.unwrap_or(End::Interrupted))
    }

    fn has_room(&self) -> bool {
        !self.orders.is_full() && self.unsent.len() < MAX_UNSENT
    }

    fn receive(&mut self, message: FromClient) -> Option<End> {
        match message {
            FromClient::Ping(ping) => self.ping = Some(ping),
            FromClient::Order(order) => self.orders.push(order),
            FromClient::Invalid { id, kind, text } => {
                self.unsent.push(ToClient::Invalid { id, kind, text });
            }
            FromClient::Close => return Some(End::Closed),
            FromClient::Gone => return Some(End::ClientGone),
        }
        None
    }

    fn command_for(&self, order: &Order) -> Command {
        self.command(match order.clone() {
            Order::Enter(enter) => SessionAction::Enter(enter),
            Order::Leave { id } => SessionAction::Leave { id },
            Order::Relax(relax) => SessionAction::Relax(relax),
        })
    }

    fn command(&self, action: SessionAction) -> Command {
        Command::Session(SessionCommand { lease: self.lease, epoch: self.epoch, action })
    }

    /// A token can expire while the stream lasts, so it is checked for each command.
    fn caller(&self) -> Result<Caller, Failure> {
        self.node.caller_now(self.client.credentials)
    }

    fn check_session(&self) -> Result<(), Failure> {
        match self.node.session_epoch(self.lease) {
            Some(epoch) if epoch == self.epoch || mutant::is("epoch-unchecked") => Ok(()),
            Some(_) => Err(Rejection::from(SessionRejection::Superseded).into()),
            None => Err(Rejection::from(SessionRejection::Ended).into()),
        }
    }

    fn start_orders(&mut self) -> Result<(), Failure> {
        let (node, lease) = (self.node, self.lease);
        if !self.is_renewing
            && self.confirmation.is_none()
            && let Some(ping) = self.ping.take()
        {
            self.is_renewing = true;
            let renewal = node.lease_renew(lease);
            self.in_flight
                .push(renewal.map(move |ttl_seconds| Done::Renewal { ping, ttl_seconds }).boxed());
        }
        while let Some(order) =
            self.orders.start(|id, want| node.request_has_name(lease, id, &want.name))
        {
            let principal = self.caller()?.principal().cloned();
            match node.propose_at_once(principal, self.command_for(&order)) {
                Some(call) => self.proposed.push(order, call),
                None => self.propose_patiently(order)?,
            }
        }
        Ok(())
    }

    /// Proposes an order that may have to wait or be repeated.
    fn propose_patiently(&mut self, order: Order) -> Result<(), Failure> {
        let (node, caller, command) = (self.node, self.caller()?, self.command_for(&order));
        self.in_flight.push(Box::pin(async move {
            let applied = match order {
                Order::Leave { .. } => propose_leave(node, caller, command).await,
                _ => node.propose_for(caller, command).await,
            };
            Done::Order(order, applied)
        }));
        Ok(())
    }

    fn on_proposed(
        &mut self,
        order: Order,
        applied: Result<Applied, Failure>,
    ) -> Result<(), Failure> {
        match applied {
            // Rights or alarms have changed since it was proposed.
            Err(Failure::Rejected(
                Rejection::Auth(AuthRejection::OldRevision) | Rejection::Corrupt,
            )) => self.propose_patiently(order),
            applied => self.on_done(Done::Order(order, applied)),
        }
    }

    fn on_done(&mut self, done: Done) -> Result<(), Failure> {
        match done {
            Done::Order(order, applied) => {
                self.orders.finish(&order);
                self.on_answer(order, applied)?;
            }
            Done::Renewal { ping, ttl_seconds } => {
                ttl_seconds?.ok_or(Rejection::from(SessionRejection::Ended))?;
                // In another term, a new leader may have answered for entries that are not applied here yet.
                if self.node.role().term != self.term {
                    return Err(Failure::NoLeader);
                }
                self.is_renewing = false;
                self.changed.extend(self.changes.take());
                let overtakes = mutant::is("session-renewed-overtakes-loss");
                let before = if overtakes { BTreeSet::new() } else { self.changed.clone() };
                self.confirmation = Some((ToClient::Renewed { ping }, before));
            }
            Done::Delivery { id, recorded } => {
                recorded?;
                self.reports.delivery_recorded(id);
                self.changed.insert(id);
            }
        }
        Ok(())
    }

    fn on_answer(
        &mut self,
        order: Order,
        applied: Result<Applied, Failure>,
    ) -> Result<(), Failure> {
        let (id, kind) = (order.id(), order.kind());
        let message = match (order, applied) {
            (Order::Leave { .. }, Ok(_)) => {
                self.reports.remove(id);
                ToClient::Left { id }
            }
            (Order::Relax(relax), Ok(_)) => ToClient::Relaxed(relax),
            (Order::Enter(enter), Ok(Applied { reply: Reply::Busy, .. })) => self.busy(&enter),
            (Order::Enter(_), Ok(Applied { revision, .. })) => {
                self.reports.add(id, revision);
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
        while self.unsent.len() < MAX_UNSENT {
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
            let state = self.node.request_state(self.lease, id);
            if state.is_none() {
                // The end of the lease, or a Leave on a newer stream, is no loss of this request alone.
                self.check_session()?;
            }
            self.unsent.extend(self.reports.standing(self.node, id, state.as_ref()));
            let asked = state.filter(|_| may_ask).and_then(|state| self.reports.asked(id, &state));
            if let Some((message, record)) = asked {
                self.unsent.push(message);
                let recorded = self.node.propose(None, record);
                self.in_flight
                    .push(recorded.map(move |recorded| Done::Delivery { id, recorded }).boxed());
            }
        }
        Ok(())
    }

    /// Marks the session as absent, unless it is attached again in time. Time without a quorum does not count.
    async fn detach_later(self) -> Result<(), Failure> {
        let now = || self.node.role().leading.map(|it| it.now(self.node.clock().as_ref()));
        let due = now().ok_or(Failure::NoLeader)?.plus(ABSENT_AFTER);
        while let Some(now) = now().filter(|now| *now < due) {
            tokio::select! {
                biased;
                () = self.changes.session_changed() => self.check_session()?,
                () = tokio::time::sleep(due.since(now).max(ABSENT_AFTER / 30)) => {}
            }
        }
        self.node.propose(None, self.command(SessionAction::Detach)).await.map(drop)
    }
}

/// A client forgets a request once it has sent Leave, so a Leave must not be refused while its places exist.
async fn propose_leave(node: &Node, caller: Caller, command: Command) -> Result<Applied, Failure> {
    loop {
        match node.propose_for(caller.clone(), command.clone()).await {
            Err(Failure::Rejected(Rejection::Corrupt) | Failure::TooManyRequests) => {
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
