//! Runs the [`Machine`]: gives it the time and the messages of its streams, and performs its orders.
//!
//! Guards and the session's task both step the machine, under one mutex that also covers reading the clock. So a
//! guard never has to wait for the task to see that its time is over. A forked child never touches that mutex.

mod checks;
mod drain;
mod line;
mod losses;
mod preference;
mod reap;
mod rotation;
mod waits;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::StreamExt;
use futures::future::Abortable;
use futures::stream::{AbortHandle, AbortRegistration, FuturesUnordered};
use http::Uri;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};

use self::checks::Checked;
use self::drain::outlasts_drain;
use self::line::{Attempt, Lines, Requests};
use self::waits::Waits;
use crate::calls::{Calls, revoke};
use crate::dial::Connector;
use crate::error::Error;
use crate::events::{Events, Reporter};
use crate::flight::locked;
use crate::hook::Hook;
use crate::keys::Published;
use crate::link::Link;
use crate::login::Login;
use crate::machine::{
    Closed, Event, Grace, Machine, Order, Settings, Status, Ticket, Update, Wish,
};
use crate::password::Password;
use crate::pb::holdfast::SessionRequest;
use crate::pb::holdfast::session_request::Request;
use crate::route::{Route, UNRESOLVED};
use crate::state::SharedState;
use crate::work::Origin;
use crate::worker::Worker;
use crate::writer::Writer;

/// Timers stand still while the system is suspended, so the task reads the clock at least this often.
const MAX_SLEEP: Duration = Duration::from_millis(250);

pub(crate) type Clock = Arc<dyn Fn() -> Duration + Send + Sync>;

/// The checked settings.
#[derive(Clone)]
pub(crate) struct Setup {
    pub settings: Settings,
    pub grace: Grace,
    /// Whether the application has left the TTL to the cluster.
    pub has_default_ttl: bool,
    pub urls: Vec<Uri>,
    pub connector: Connector,
    /// That of endpoints without one.
    pub scheme: &'static str,
    /// The user and its password.
    pub login: Option<(String, Password)>,
    /// The login of a command, whose other calls use the same token.
    pub shared_login: Option<Login>,
    pub has_listed_order: bool,
    pub clock: Clock,
    pub runtime: Option<Handle>,
    /// If not, calls run on the runtime of the session.
    pub has_worker: bool,
    pub hook: Option<Hook>,
}

pub(crate) struct Session {
    /// As at the start.
    pub setup: Setup,
    /// With the present endpoints and credentials.
    current: Mutex<(Setup, Option<Login>)>,
    pub runtime: Handle,
    pub status: watch::Sender<Status>,
    /// The connection on which the session is attached.
    pub link: watch::Sender<Option<Link>>,
    pub route: Route,
    pub calls: Mutex<Calls>,
    pub writer: Writer,
    /// Started by its first use, and dropped when the client is closed.
    pub worker: Mutex<Option<Arc<Worker>>>,
    pub published: Published,
    pub events: Events,
    /// When a failure of the hook was last logged.
    pub hook_warned_at: Mutex<Option<Duration>>,
    /// It is set under the mutex of `core`, so no request slips in.
    is_draining: watch::Sender<bool>,
    is_closing: watch::Sender<bool>,
    /// Whether losses wait for their report, or for its answer.
    is_reporting: watch::Sender<bool>,
    /// Whether the last calls after a close are over.
    has_ended: watch::Sender<bool>,
    /// Unlike the id of the process, this is read without a system call.
    forks: forkguard::Guard,
    core: Mutex<Core>,
    wake: Notify,
}

struct Core {
    machine: Machine,
    reporter: Reporter,
    lines: Lines,
    /// The connection on which the session is attached, or was closed.
    report_link: Option<Link>,
    last_ticket: Ticket,
    requests: BTreeMap<Ticket, SharedState>,
    waits: Waits,
    /// The machine's attempts, among them the session's stream.
    running: BTreeMap<u64, Running>,
    /// Those that the task has yet to start.
    unstarted: Vec<(Attempt, Requests, AbortRegistration)>,
    /// When the task wakes by itself.
    wake_at: Duration,
}

struct Running {
    /// The machine bounds these messages: one Ping, and a few for each request.
    outgoing: mpsc::UnboundedSender<SessionRequest>,
    abort: AbortHandle,
    address: Option<SocketAddr>,
    checked: Arc<Checked>,
}

impl Core {
    /// When the task has something to do, unless an event comes first.
    fn deadline(&self) -> Option<Duration> {
        self.machine.deadline().into_iter().chain(self.waits.deadline()).min()
    }

    fn send(&self, attempt: u64, request: Request) {
        // If the stream has ended, its failure is the next event.
        _ = self.running[&attempt].outgoing.send(SessionRequest { request: Some(request) });
    }
}

impl Session {
    pub fn new(mut setup: Setup, runtime: Handle) -> Arc<Session> {
        let route =
            Route::new(setup.connector.clone(), setup.has_listed_order, setup.clock.clone());
        (setup.settings.endpoints, setup.urls) =
            route.arrange(setup.settings.endpoints, setup.urls);
        let own = setup.login.clone().map(|(user, password)| Login::with_password(user, password));
        let login = setup.shared_login.take().or(own);
        if let Some(login) = &login {
            login.set_patience(setup.settings.ttl);
        }
        let core = Core {
            machine: Machine::new(setup.settings.clone(), setup.grace.clone()),
            reporter: Reporter::default(),
            lines: Lines::default(),
            report_link: None,
            last_ticket: 0,
            requests: BTreeMap::new(),
            waits: Waits::default(),
            running: BTreeMap::new(),
            unstarted: Vec::new(),
            wake_at: Duration::ZERO,
        };
        Arc::new(Session {
            current: Mutex::new((setup.clone(), login)),
            route,
            setup,
            runtime,
            status: watch::Sender::default(),
            link: watch::Sender::default(),
            worker: Mutex::default(),
            calls: Mutex::default(),
            writer: Writer::default(),
            published: Published::default(),
            events: Events::default(),
            hook_warned_at: Mutex::default(),
            is_draining: watch::Sender::default(),
            is_closing: watch::Sender::default(),
            is_reporting: watch::Sender::default(),
            has_ended: watch::Sender::default(),
            forks: forkguard::Guard::default(),
            core: Mutex::new(core),
            wake: Notify::new(),
        })
    }

    /// Whether this process is a forked child of the one that has the session.
    pub fn is_inherited(&self) -> bool {
        // A guard reports each fork only once.
        self.forks.clone().detected_fork()
    }

    /// The latest TTL that the cluster has granted, or else the one to ask for.
    pub fn ttl(&self) -> Duration {
        self.core().machine.ttl()
    }

    pub fn grace(&self) -> Duration {
        self.setup.grace.for_ttl(self.ttl())
    }

    pub fn urls(&self) -> Vec<Uri> {
        locked(&self.current).0.urls.clone()
    }

    pub fn login(&self) -> Option<Login> {
        locked(&self.current).1.clone()
    }

    /// The settings for a forked child, which must not wait for a thread that it does not have.
    pub fn inherited_setup(&self) -> Setup {
        self.current.try_lock().map_or_else(|_| self.setup.clone(), |current| current.0.clone())
    }

    pub fn set_endpoints(&self, endpoints: Vec<String>, urls: Vec<Uri>) {
        let (endpoints, urls) = self.route.arrange(endpoints, urls);
        let mut core = self.core();
        core.machine.set_endpoints(endpoints.clone());
        locked(&self.calls).shared = None;
        let setup = &mut locked(&self.current).0;
        (setup.settings.endpoints, setup.urls) = (endpoints, urls);
    }

    pub fn set_login(&self, user: String, password: String) {
        let (setup, login) = &mut *locked(&self.current);
        setup.login = Some((user.clone(), password.clone().into()));
        match login {
            Some(same) if same.user == user => same.set_password(password),
            other => *other = Some(Login::new((user, password))),
        }
    }

    /// Ends all holds and then runs `follow`, with no step between them. Does nothing if the session is attached.
    pub fn give_up_cluster(&self, follow: impl FnOnce()) {
        let mut core = self.core();
        if core.machine.status().endpoint.is_none() {
            core.lines.kept = None;
            self.route.close_unused();
            self.step_search(&mut core, Event::ClusterReplaced);
            follow();
        }
    }

    pub fn note_address(&self, attempt: u64, address: SocketAddr) {
        if let Some(running) = self.core().running.get_mut(&attempt) {
            running.address = Some(address);
        }
    }

    /// The addresses that attempts occupy. That of the session's stream is not among them.
    pub fn addresses_of_attempts(&self) -> Vec<SocketAddr> {
        let core = self.core();
        core.machine.occupying().filter_map(|it| core.running.get(&it.id)?.address).collect()
    }

    /// Whether a request has places, which keeps a closing session open.
    pub fn has_places(&self) -> bool {
        self.core().machine.has_places()
    }

    pub fn close(&self) {
        self.is_closing.send_replace(true);
        self.handle(Event::Close);
    }

    pub fn is_closing(&self) -> bool {
        *self.is_closing.borrow()
    }

    pub fn closing(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut is_closing = self.is_closing.subscribe();
        async move { _ = is_closing.wait_for(|it| *it).await }
    }

    /// Waits until the session is attached. The receiver changes when it leaves that connection.
    pub async fn attached(&self) -> Result<(Link, watch::Receiver<Option<Link>>), Error> {
        self.handle(Event::Start);
        let (mut links, mut status) = (self.link.subscribe(), self.status.subscribe());
        loop {
            let link = links.borrow_and_update().clone();
            if let Some(link) = link {
                return Ok((link, links));
            }
            let (is_closed, refusal) = {
                let status = status.borrow_and_update();
                (status.closed.is_some(), status.refusal.clone())
            };
            if let Some(error) = is_closed.then_some(Error::Closed).or(refusal) {
                return Err(error);
            }
            tokio::select! {
                biased;
                _ = links.changed() => {}
                _ = status.changed() => {}
            }
        }
    }

    pub fn enter(&self, mut wish: Wish, origin: Origin) -> (Ticket, SharedState) {
        let state = SharedState::default();
        state.modify(|state| {
            (state.role, state.is_nested) = (origin.role, origin.enclosing.has_job);
            (state.label, state.site) = (wish.label.clone(), Some(origin.site));
        });
        let mut core = self.core();
        core.last_ticket += 1;
        let ticket = core.last_ticket;
        if self.is_draining() && !outlasts_drain(&state.borrow()) {
            state.modify(|state| state.apply(Update::Failed(Error::Closed)));
            return (ticket, state);
        }
        core.requests.insert(ticket, state.clone());
        core.waits.add(ticket, origin, (self.setup.clock)(), &mut wish);
        self.step(&mut core, Event::Enter(ticket, wish));
        (ticket, state)
    }

    pub fn has_noted_exit(&self) -> bool {
        self.core().machine.has_noted_exit
    }

    pub fn handle(&self, event: Event) {
        self.handle_after(|| (), event);
    }

    /// Runs `prepare` and then the step, with no other step between them. Does nothing in a forked child.
    pub fn handle_after(&self, prepare: impl FnOnce(), event: Event) {
        if !self.is_inherited() {
            let mut core = self.core();
            prepare();
            self.step(&mut core, event);
        }
    }

    fn core(&self) -> MutexGuard<'_, Core> {
        locked(&self.core)
    }

    /// A step whose event may start or continue a search. A lookup may have found more addresses since the last one.
    fn step_search(&self, core: &mut Core, event: Event) {
        self.describe_addresses(core);
        self.step(core, event);
    }

    fn describe_addresses(&self, core: &mut Core) {
        let (urls, addresses) = (self.urls(), &self.route.dialer.addresses);
        let avoided = (0..urls.len()).filter(|at| addresses.is_avoided(&urls[*at], UNRESOLVED));
        core.machine.set_avoided(avoided.collect());
        core.machine.set_addresses(self.count_addresses());
    }

    fn step(&self, core: &mut Core, event: Event) {
        let lease = |core: &Core| core.machine.status().lease.map(|lease| lease.id);
        let lease_before = lease(core);
        let mut orders = core.machine.step((self.setup.clock)(), event);
        // Before the status, so that a close waits for the report.
        if !core.machine.unreported.is_empty() {
            self.is_reporting.send_replace(true);
        }
        // Before the updates, so that a caller finds the renewal on which its grant rests.
        if *self.status.borrow() != *core.machine.status() {
            let before = self.status.send_replace(core.machine.status().clone());
            core.reporter.status(&self.events, &before, core.machine.status());
            if core.machine.status().endpoint.is_none() {
                self.link.send_if_modified(|link| link.take().is_some());
            }
        }
        for order in orders.drain(..) {
            self.perform(core, order);
        }
        core.machine.reuse(orders);
        if lease(core) != lease_before {
            reap::note(lease_before, lease(core), &self.events);
        }
        let is_due_sooner = core.deadline().is_some_and(|at| at < core.wake_at);
        if !core.unstarted.is_empty() || is_due_sooner || core.machine.status().closed.is_some() {
            self.wake.notify_one();
        }
    }

    fn perform(&self, core: &mut Core, order: Order) {
        match order {
            Order::Dial { attempt: id, endpoint, need, is_for_preferred } => {
                let (outgoing, requests) = mpsc::unbounded_channel();
                let (abort, registration) = AbortHandle::new_pair();
                let checked = Arc::new(Checked::default());
                let attempt =
                    Attempt { id, endpoint, need, is_for_preferred, checked: checked.clone() };
                core.running.insert(id, Running { outgoing, abort, address: None, checked });
                core.unstarted.push((attempt, requests, registration));
            }
            Order::Send(attempt, request) => core.send(attempt, request),
            Order::Check(attempt) => core.running[&attempt].checked.is_ordered.notify_one(),
            Order::Drop { attempt, is_silent } => {
                core.running.remove(&attempt).expect("it was dialled").abort.abort();
                if let Some((_, left)) = core.lines.present.take_if(|(id, _)| *id == attempt) {
                    self.link.send_replace(None);
                    if core.machine.status().closed != Some(Ok(Closed::Revoked)) {
                        core.report_link = None;
                    }
                    if is_silent {
                        self.abandon(&left);
                    }
                }
            }
            Order::Update(ticket, update) => {
                let is_last = matches!(update, Update::Failed(_) | Update::Left(_));
                if is_last || matches!(update, Update::Granted { .. }) {
                    core.waits.remove(ticket);
                }
                if let Some(state) = core.requests.get(&ticket) {
                    state.modify(|state| {
                        let now = core.machine.now();
                        core.reporter.update(&self.events, state, &update, now);
                        match update {
                            Update::Granted { .. } => state.granted_at = now,
                            Update::Lost(_) => state.grace_until = core.machine.grace_until(),
                            _ => {}
                        }
                        state.apply(update);
                    });
                }
                if is_last {
                    core.requests.remove(&ticket);
                }
            }
        }
    }

    /// The session's task. It ends when the client is closed.
    pub async fn run(self: Arc<Self>) {
        // This polls them only when they were woken, and not for every look at the clock.
        let mut attempts = FuturesUnordered::new();
        let mut rotation = FuturesUnordered::from_iter([self.follow_password_file()]);
        let mut lookups = FuturesUnordered::from_iter([self.follow_first_name()]);
        let mut reporting = FuturesUnordered::from_iter([self.report_losses()]);
        loop {
            let (unstarted, sleep) = {
                let mut core = self.core();
                if core.machine.is_searching() {
                    self.describe_addresses(&mut core);
                }
                self.step(&mut core, Event::Tick);
                if core.machine.status().closed.is_some() {
                    core.lines = Lines::default();
                    self.route.end_inquiry();
                    self.route.close_unused();
                    break;
                }
                let now = (self.setup.clock)();
                self.advance_waits(&mut core, now);
                core.wake_at = core.deadline().unwrap_or(Duration::MAX).min(now + MAX_SLEEP);
                (std::mem::take(&mut core.unstarted), core.wake_at.saturating_sub(now))
            };
            for (attempt, requests, registration) in unstarted {
                attempts.push(Abortable::new(self.run_attempt(attempt, requests), registration));
            }
            tokio::select! {
                biased;
                () = self.wake.notified() => {}
                () = tokio::time::sleep(sleep) => {}
                Some(_) = attempts.next() => {}
                Some(()) = rotation.next() => {}
                Some(()) = lookups.next() => {}
                Some(()) = reporting.next() => {}
            }
        }
        drop((attempts, rotation, lookups));
        tokio::join!(biased; self.finish_calls(), self.finish_reports(reporting.next()));
        self.has_ended.send_replace(true);
    }

    /// Revokes the writer's lease, if possible where the session has just been closed, and ends the thread of the calls.
    async fn finish_calls(&self) {
        let of_session = self.core().report_link.clone().map(|link| link.connection);
        let of_calls = locked(&self.calls).shared.take().map(|(connection, _)| connection);
        let is_reachable = matches!(self.status.borrow().closed, Some(Ok(_)));
        if let Some(connection) = of_session.or(of_calls).filter(|_| is_reachable) {
            Box::pin(revoke(&self.writer, &Link { connection, login: self.login() })).await;
        }
        *locked(&self.worker) = None;
    }

    /// Waits until a client that is closed has made its last calls, or its runtime has ended.
    pub async fn ended(&self) {
        let mut has_ended = self.has_ended.subscribe();
        _ = self.spawn(async move { drop(has_ended.wait_for(|it| *it).await) }).join().await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::DuplexStream;
    use tokio::time::Instant;

    use super::*;
    use crate::Config;

    #[tokio::test(start_paused = true)]
    async fn attempts_at_a_silent_address_overlap_and_slow_down() {
        let (began, (dialled, mut attempts)) = (Instant::now(), mpsc::unbounded_channel());
        let hangs = move |_| {
            dialled.send(began.elapsed()).unwrap();
            std::future::pending::<std::io::Result<DuplexStream>>()
        };
        let config = Config::default().connector(hangs).clock(move || began.elapsed());
        let config = config.runtime(Handle::current()).timeout(Duration::from_secs(60));
        let client = config.build().unwrap();
        // The census of a new client has a limit of its own.
        client.session().unwrap().route.follow("1-1");
        client.ready().await.expect_err("no member accepts");
        let times = Vec::from_iter(std::iter::from_fn(|| attempts.try_recv().ok()));
        // The second and the third are those of a check.
        let expected = [0, 1_000, 1_500, 2_000, 4_000, 8_000, 16_000, 26_000, 36_000, 46_000];
        assert_eq!(times, expected.map(Duration::from_millis));
    }
}
