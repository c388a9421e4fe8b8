//! The machine against a model of the cluster, with racing attempts, late and lost messages, pauses and forced releases.
//!
//! While faults last, a request that holds by the machine must hold in the model, and no Leave may precede the end of
//! its work. Afterwards every waiter must be granted, and no place may remain.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use super::{TTL, attached, granted, lock, machine, queued, settings};
use crate::error::Error;
use crate::machine::{Event, Machine, Order, Ticket, Update, Wish};
use crate::pb::holdfast::Reason;
use crate::pb::holdfast::session_request::{Enter, Request};
use crate::pb::holdfast::session_response::{Busy, Left, Lost, Renewed, Response};

const SEEDS: u64 = 150;
const STEPS: usize = 600;

#[derive(Default)]
struct Cluster {
    revision: i64,
    /// The epoch and the end of each session, by its lease.
    sessions: BTreeMap<i64, (u64, Duration)>,
    places: Vec<Place>,
    /// By attempt. Abandoned ones still deliver their requests.
    streams: BTreeMap<u64, Stream>,
}

struct Place {
    lease: i64,
    id: u64,
    name: Bytes,
    token: i64,
    holds: bool,
}

#[derive(Default)]
struct Stream {
    /// Its lease and epoch.
    session: Option<(i64, u64)>,
    requests: VecDeque<Request>,
    responses: VecDeque<Result<Response, Reason>>,
}

impl Cluster {
    fn notify(&mut self, lease: i64, response: Result<Response, Reason>) {
        let current = Some((lease, self.sessions[&lease].0));
        for stream in self.streams.values_mut().filter(|stream| stream.session == current) {
            stream.responses.push_back(response.clone());
        }
    }

    /// Ends expired sessions, and grants what is first in its queue.
    fn settle(&mut self, now: Duration) {
        for (lease, _) in self.sessions.clone().into_iter().filter(|(_, (_, end))| *end <= now) {
            self.notify(lease, Err(Reason::SessionEnded));
            self.sessions.remove(&lease);
            self.places.retain(|place| place.lease != lease);
        }
        let mut names = BTreeSet::new();
        for index in 0..self.places.len() {
            let place = &mut self.places[index];
            if names.insert(place.name.clone()) && !std::mem::replace(&mut place.holds, true) {
                let (lease, response) = (place.lease, place.report());
                self.notify(lease, Ok(response));
            }
        }
    }

    fn serve(&mut self, attempt: u64, now: Duration) {
        let stream = self.streams.get_mut(&attempt).unwrap();
        let Some(request) = stream.requests.pop_front() else { return };
        self.revision += 1;
        let (lease, epoch) = match &request {
            Request::Open(_) => {
                self.sessions.insert(self.revision, (0, now));
                (self.revision, 1)
            }
            Request::Attach(attach) => (attach.lease, attach.epoch),
            _ => stream.session.expect("only Open or Attach comes before Attached"),
        };
        let is_first = stream.session.is_none();
        let session = match self.sessions.get_mut(&lease) {
            None => return stream.responses.push_back(Err(Reason::SessionEnded)),
            Some((stored, _)) if epoch < *stored + u64::from(is_first) => {
                return stream.responses.push_back(Err(Reason::Superseded));
            }
            Some(session) => session,
        };
        match request {
            Request::Open(_) | Request::Attach(_) => {
                (*session, stream.session) = ((epoch, now + TTL), Some((lease, epoch)));
                let known = if let Request::Attach(it) = &request { &it.granted[..] } else { &[] };
                let own = self.places.iter().filter(|place| place.lease == lease);
                let (same, news): (Vec<_>, _) =
                    own.partition(|it| it.holds && known.contains(&it.id));
                stream.responses.extend(news.into_iter().map(Place::report).map(Ok));
                let mut answer = attached(lease, epoch);
                if let Response::Attached(answer) = &mut answer {
                    answer.granted = same.iter().map(|place| place.id).collect();
                }
                stream.responses.push_back(Ok(answer));
            }
            Request::Ping(ping) => {
                session.1 = now + TTL;
                stream.responses.push_back(Ok(Response::Renewed(Renewed { ping_id: ping.id })));
            }
            Request::Enter(enter) => self.enter(lease, enter),
            Request::Leave(leave) => {
                self.places.retain(|place| (place.lease, place.id) != (lease, leave.id));
                stream.responses.push_back(Ok(Response::Left(Left { id: leave.id })));
            }
            Request::Relax(_) | Request::Explain(_) | Request::Close(_) => {
                unreachable!("the model's callers do none of these")
            }
        }
        self.settle(now);
    }

    fn enter(&mut self, lease: i64, Enter { id, mut wants, only_if_free, .. }: Enter) {
        let name = wants.remove(0).name;
        let holds = self.places.iter().all(|place| place.name != name);
        if only_if_free && !holds {
            return self.notify(lease, Ok(Response::Busy(Busy { id, ..Busy::default() })));
        }
        let place = Place { lease, id, name, token: self.revision, holds };
        self.notify(lease, Ok(place.report()));
        self.places.push(place);
    }
}

impl Place {
    fn report(&self) -> Response {
        let Place { id, token, .. } = *self;
        if self.holds { granted(id, token) } else { queued(id, token) }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Caller {
    Waiting,
    Working { id: u64, token: i64, is_cancelled: bool },
}

struct World {
    random: StdRng,
    now: Duration,
    machine: Machine,
    cluster: Cluster,
    /// The attempts that are not connected yet.
    dialling: BTreeSet<u64>,
    /// Those that have a stream, and whose messages the client reads.
    open: BTreeSet<u64>,
    /// Those whose check runs.
    checked: BTreeSet<u64>,
    /// How often an attempt has begun beside another.
    races: usize,
    callers: BTreeMap<Ticket, Caller>,
    ids: BTreeSet<u64>,
    forced: BTreeSet<i64>,
    grants: usize,
    losses: usize,
}

impl World {
    fn step(&mut self, event: Event) {
        let orders = self.machine.step(self.now, event);
        self.perform(orders);
    }

    fn connect(&mut self, attempt: u64) {
        self.step(Event::Connected(attempt));
    }

    fn begin(&mut self, attempt: u64) {
        self.races += usize::from(!self.open.is_empty());
        self.open.insert(attempt);
        self.cluster.streams.insert(attempt, Stream::default());
    }

    fn perform(&mut self, orders: Vec<Order>) {
        for order in orders {
            match order {
                Order::Dial { attempt, .. } => _ = self.dialling.insert(attempt),
                Order::Send(attempt, first @ (Request::Open(_) | Request::Attach(_))) => {
                    assert!(self.dialling.remove(&attempt), "attempt {attempt} was not dialled");
                    self.begin(attempt);
                    self.send(attempt, first);
                }
                Order::Drop { attempt, .. } => {
                    let was_running = self.dialling.remove(&attempt) || self.open.remove(&attempt);
                    assert!(was_running, "attempt {attempt} is dropped twice");
                    self.checked.remove(&attempt);
                }
                Order::Check(attempt) => {
                    assert!(self.dialling.contains(&attempt) || self.open.contains(&attempt));
                    assert!(self.checked.is_empty(), "two checks run at once");
                    self.checked.insert(attempt);
                }
                Order::Send(attempt, request) => self.send(attempt, request),
                Order::Update(ticket, update) => self.update(ticket, update),
            }
        }
        // One attempt for each address, a late stream, and the stale attempts that the hedging delays leave time for.
        assert!(self.dialling.len() + self.open.len() <= 3 + 1 + 6);
        self.check();
    }

    fn check(&self) {
        assert!(self.machine.deadline().is_none_or(|at| at > self.now), "the machine would spin");
        for caller in self.callers.values() {
            if let Caller::Working { token, is_cancelled: false, .. } = *caller {
                let holds = self.cluster.places.iter().any(|it| it.token == token && it.holds);
                assert!(holds || self.forced.contains(&token), "token {token} works unprotected");
            }
        }
    }

    fn send(&mut self, attempt: u64, request: Request) {
        assert!(self.open.contains(&attempt), "attempt {attempt} was dropped");
        match &request {
            Request::Enter(enter) => assert!(self.ids.insert(enter.id), "an id is used twice"),
            Request::Leave(leave) => {
                let works =
                    |it: &Caller| matches!(it, Caller::Working { id, .. } if *id == leave.id);
                assert!(!self.callers.values().any(works), "Leave precedes the end of the work");
            }
            _ => {}
        }
        self.cluster.streams.get_mut(&attempt).unwrap().requests.push_back(request);
    }

    fn update(&mut self, ticket: Ticket, update: Update) {
        match (update, self.callers.get_mut(&ticket)) {
            (Update::Granted { granted, .. }, Some(caller @ Caller::Waiting)) => {
                *caller =
                    Caller::Working { id: granted.id, token: granted.token, is_cancelled: false };
                self.grants += 1;
            }
            (
                Update::Failed(Error::Busy(_) | Error::Unavailable(_) | Error::Lost(_)),
                Some(Caller::Waiting),
            ) => {
                self.callers.remove(&ticket);
            }
            (Update::Lost(_), Some(Caller::Working { is_cancelled: cancelled @ false, .. })) => {
                *cancelled = true;
                self.losses += 1;
            }
            (_, None) => {}
            (update, _) => panic!("ticket {ticket} cannot get {update:?} now"),
        }
    }

    fn deliver(&mut self, attempt: u64) {
        match self.cluster.streams.get_mut(&attempt).unwrap().responses.pop_front() {
            Some(Ok(response)) => self.step(Event::Received(attempt, response)),
            Some(Err(reason)) => self.step(Event::Failed(attempt, Error::refusal(reason, ""))),
            None => {}
        }
    }

    /// The machine sees the new time only with its next event, as after a pause.
    fn pass(&mut self, time: Duration) {
        self.now += time;
        self.cluster.settle(self.now);
    }

    fn leave(&mut self, ticket: Ticket) {
        self.callers.remove(&ticket);
        self.step(Event::Leave(ticket));
    }

    fn act(&mut self, ticket: Ticket) {
        let random = &mut self.random;
        match random.random_range(0..100) {
            0..8 => {
                let wait = [None, None, Some(0), Some(3)][random.random_range(0..4)];
                let name = ["x", "y", "z"][random.random_range(0..3)];
                let wish = Wish { wait: wait.map(Duration::from_secs), ..lock(name) };
                self.callers.insert(ticket, Caller::Waiting);
                self.step(Event::Enter(ticket, wish));
            }
            8..14 => {
                if let Some(&ticket) = self.callers.keys().choose(random) {
                    self.leave(ticket);
                }
            }
            14..48 => {
                let streams = self.cluster.streams.iter().filter(|(_, it)| !it.requests.is_empty());
                if let Some((&attempt, _)) = streams.choose(random) {
                    self.cluster.serve(attempt, self.now);
                }
            }
            48..52 => {
                if let Some(&attempt) = self.dialling.iter().choose(random) {
                    self.connect(attempt);
                }
            }
            52..55 if self.machine.is_searching() => {
                self.pass(self.machine.deadline().unwrap_or_default().saturating_sub(self.now));
                self.step(Event::Tick);
            }
            55..57 if !self.checked.is_empty() => {
                let winner = random.random_bool(0.5).then(|| random.random_range(0..3));
                let attempt = self.checked.pop_first().unwrap();
                self.step(Event::Checked(attempt, winner));
            }
            52..88 => {
                if let Some(&attempt) = self.open.iter().choose(random) {
                    self.deliver(attempt);
                }
            }
            88..90 => {
                if let Some(&attempt) = self.open.union(&self.dialling).choose(random) {
                    self.step(Event::Failed(attempt, Error::Unavailable(String::new())));
                }
            }
            90 if random.random_bool(0.3) => {
                if let Some(&attempt) = self.open.first() {
                    self.step(Event::Stopping(attempt));
                }
            }
            90 if !self.cluster.places.is_empty() => {
                let index = random.random_range(0..self.cluster.places.len());
                let Place { lease, id, token, .. } = self.cluster.places.remove(index);
                self.forced.insert(token);
                self.cluster.notify(lease, Ok(Response::Lost(Lost { id, ..Lost::default() })));
                self.cluster.settle(self.now);
            }
            91 => {
                let pause = Duration::from_secs(random.random_range(10..80));
                self.pass(pause);
            }
            _ => {
                let time = Duration::from_millis(random.random_range(0..4000));
                self.pass(time);
                self.step(Event::Tick);
            }
        }
    }

    /// Delivers everything, and lets each holder finish.
    fn heal(&mut self) {
        for _ in 0..STEPS {
            self.pass(Duration::from_millis(100));
            self.step(Event::Tick);
            let streams = self.cluster.streams.iter().filter(|(_, it)| !it.requests.is_empty());
            for attempt in streams.map(|(attempt, _)| *attempt).collect::<Vec<_>>() {
                self.cluster.serve(attempt, self.now);
            }
            self.dialling.clone().into_iter().for_each(|attempt| self.connect(attempt));
            self.open.clone().into_iter().for_each(|attempt| self.deliver(attempt));
            if let Some((&ticket, _)) = self.callers.iter().find(|(_, it)| **it != Caller::Waiting)
            {
                self.leave(ticket);
            }
        }
    }
}

#[test]
fn holders_are_safe_under_faults_and_nothing_remains_afterwards() {
    let (mut grants, mut losses, mut races) = (0, 0, 0);
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let mut world = World {
            random: StdRng::seed_from_u64(seed),
            now: Duration::ZERO,
            machine: machine(settings()),
            cluster: Cluster::default(),
            dialling: BTreeSet::new(),
            open: BTreeSet::new(),
            checked: BTreeSet::new(),
            races: 0,
            callers: BTreeMap::new(),
            ids: BTreeSet::new(),
            forced: BTreeSet::new(),
            grants: 0,
            losses: 0,
        };
        (0..STEPS).for_each(|step| world.act(step as Ticket));
        world.heal();
        assert!(world.callers.is_empty(), "a waiter was never granted");
        assert!(world.cluster.places.is_empty(), "a place was never left");
        assert!(world.machine.requests.is_cleared(), "{:?}", world.machine.requests);
        (grants, losses) = (grants + world.grants, losses + world.losses);
        races += world.races;
    }
    assert!(grants > 1000 && losses > 100, "only {grants} grants and {losses} losses");
    assert!(races > 100, "only {races} attempts have raced");
}
