//! Runs the [`Machine`]: gives it the time and the messages of the stream, and performs its actions.
//!
//! Guards and the session's task both step the machine, under one mutex that also covers reading the clock. So a
//! guard never has to wait for the task to see that its time is over. A forked child never touches that mutex.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::Uri;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};

use crate::calls::Calls;
use crate::dial::Connector;
use crate::error::Error;
use crate::events::{Events, Reporter};
use crate::fallback::Fallback;
use crate::flight::locked;
use crate::keys::Published;
use crate::link::{LOGIN_EXPIRED, Link};
use crate::login::Login;
use crate::machine::{Action, Event, Machine, Settings, Status, Ticket, Update, Wish};
use crate::pb::holdfast::session_response::Response;
use crate::pb::holdfast::{Reason, SessionRequest};
use crate::route::Route;
use crate::state::SharedState;

/// Timers stand still while the system is suspended, so the task reads the clock at least this often.
const MAX_SLEEP: Duration = Duration::from_millis(250);

/// The trailer by which a member asks for the next Attach on the same connection.
const ATTACH_HERE: &str = "holdfast-attach-here";

pub(crate) type Clock = Arc<dyn Fn() -> Duration + Send + Sync>;

/// The checked settings.
#[derive(Clone)]
pub(crate) struct Setup {
    pub settings: Settings,
    pub urls: Vec<Uri>,
    pub connector: Connector,
    /// That of endpoints without one.
    pub scheme: &'static str,
    /// The user and its password.
    pub login: Option<(String, String)>,
    pub clock: Clock,
    pub runtime: Option<Handle>,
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
    pub fallback: Fallback,
    pub route: Route,
    pub calls: Mutex<Calls>,
    pub published: Published,
    pub events: Events,
    is_closing: watch::Sender<bool>,
    /// Unlike the id of the process, this is read without a system call.
    forks: forkguard::Guard,
    core: Mutex<Core>,
    wake: Notify,
}

struct Core {
    machine: Machine,
    reporter: Reporter,
    /// That of the user who has opened the session.
    login: Option<Login>,
    last_ticket: Ticket,
    requests: BTreeMap<Ticket, SharedState>,
    /// The stream's messages. The machine bounds them: one Ping, and a few for each request.
    outgoing: Option<mpsc::UnboundedSender<SessionRequest>>,
    /// What the task must do with its stream.
    change: Option<Change>,
    /// The connection of the last stream with its endpoint, after [`Event::Moved`].
    kept: Option<(usize, Link)>,
    /// When the task wakes by itself.
    wake_at: Duration,
}

enum Change {
    Connect { attempt: u64, endpoint: usize, requests: mpsc::UnboundedReceiver<SessionRequest> },
    Disconnect,
}

impl Session {
    pub fn new(setup: Setup, runtime: Handle) -> Arc<Session> {
        let core = Core {
            machine: Machine::new(setup.settings.clone()),
            reporter: Reporter::default(),
            login: None,
            last_ticket: 0,
            requests: BTreeMap::new(),
            outgoing: None,
            change: None,
            kept: None,
            wake_at: Duration::ZERO,
        };
        Arc::new(Session {
            current: Mutex::new((setup.clone(), setup.login.clone().map(Login::new))),
            setup,
            runtime,
            status: watch::Sender::default(),
            link: watch::Sender::default(),
            fallback: Fallback::default(),
            route: Route::default(),
            calls: Mutex::default(),
            published: Published::default(),
            events: Events::default(),
            is_closing: watch::Sender::default(),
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
        let mut core = self.core();
        core.machine.set_endpoints(endpoints.clone());
        locked(&self.calls).shared = None;
        let setup = &mut locked(&self.current).0;
        (setup.settings.endpoints, setup.urls) = (endpoints, urls);
    }

    pub fn set_login(&self, user: String, password: String) {
        let (setup, login) = &mut *locked(&self.current);
        setup.login = Some((user.clone(), password.clone()));
        match login {
            Some(same) if same.user == user => same.set_password(password),
            other => *other = Some(Login::new((user, password))),
        }
    }

    /// Whether holders or an attached session keep the client from following a new cluster.
    pub fn is_bound(&self) -> bool {
        let machine = &self.core().machine;
        machine.has_holders() || machine.status().endpoint.is_some()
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

    pub fn enter(&self, wish: Wish) -> (Ticket, SharedState) {
        let (mut core, state) = (self.core(), SharedState::default());
        core.last_ticket += 1;
        let ticket = core.last_ticket;
        core.requests.insert(ticket, state.clone());
        self.step(&mut core, Event::Enter(ticket, wish));
        (ticket, state)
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

    fn step(&self, core: &mut Core, event: Event) {
        let mut actions = core.machine.handle((self.setup.clock)(), event);
        // Before the updates, so that a caller finds the renewal on which its grant rests.
        if *self.status.borrow() != *core.machine.status() {
            let before = self.status.send_replace(core.machine.status().clone());
            core.reporter.status(&self.events, &before, core.machine.status());
        }
        for action in actions.drain(..) {
            self.perform(core, action);
        }
        core.machine.reuse(actions);
        let is_due_sooner = core.machine.deadline().is_some_and(|at| at < core.wake_at);
        if core.change.is_some() || is_due_sooner || core.machine.status().closed.is_some() {
            self.wake.notify_one();
        }
    }

    fn perform(&self, core: &mut Core, action: Action) {
        match action {
            Action::Connect { attempt, endpoint } => {
                let (sender, requests) = mpsc::unbounded_channel();
                core.outgoing = Some(sender);
                core.change = Some(Change::Connect { attempt, endpoint, requests });
            }
            Action::Disconnect => {
                (core.outgoing, core.change) = (None, Some(Change::Disconnect));
                if let Some(link) =
                    self.link.send_replace(None).filter(|_| core.machine.was_silent())
                {
                    self.abandon(&link.connection);
                }
            }
            Action::Send(request) => {
                // If the stream has ended, its failure is the next event.
                let request = SessionRequest { request: Some(request) };
                _ = core.outgoing.as_ref().map(|outgoing| outgoing.send(request));
            }
            Action::Update(ticket, update) => {
                let is_last = matches!(update, Update::Failed(_) | Update::Left(_));
                if let Some(state) = core.requests.get(&ticket) {
                    state.modify(|state| {
                        core.reporter.update(&self.events, state, &update);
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
        // At most one. This polls it only when it was woken, and not for every look at the clock.
        let mut stream = FuturesUnordered::new();
        loop {
            let (change, sleep) = {
                let mut core = self.core();
                self.step(&mut core, Event::Tick);
                if core.machine.status().closed.is_some() {
                    locked(&self.calls).shared = None;
                    return;
                }
                let now = (self.setup.clock)();
                core.wake_at =
                    core.machine.deadline().unwrap_or(Duration::MAX).min(now + MAX_SLEEP);
                (core.change.take(), core.wake_at.saturating_sub(now))
            };
            match change {
                Some(Change::Connect { attempt, endpoint, requests }) => {
                    stream.clear();
                    stream.push(self.stream(attempt, endpoint, requests));
                }
                Some(Change::Disconnect) => stream.clear(),
                None => {}
            }
            tokio::select! {
                biased;
                () = self.wake.notified() => {}
                () = tokio::time::sleep(sleep) => {}
                Some(()) = stream.next() => {}
            }
        }
    }

    async fn new_link(self: &Arc<Self>, endpoint: usize) -> Result<Link, tonic::Status> {
        let (urls, limit) = (self.urls(), self.core().machine.connect_timeout());
        let late = |_| tonic::Status::unavailable(format!("no answer within {limit:.1?}"));
        let connection = tokio::time::timeout(limit, self.connect(&urls[endpoint % urls.len()]));
        let (connection, login) = (connection.await.map_err(late)??, self.login());
        let mut core = self.core();
        core.machine.set_cluster(self.route.home());
        if core.machine.status().lease.is_none() || core.login.is_none() {
            core.login = login;
        }
        Ok(Link { connection, login: core.login.clone() })
    }

    /// The error of a stream. If the application has replaced the session's user, a refusal ends the session.
    fn failure(&self, status: &tonic::Status) -> Error {
        let user = self.login().map(|login| login.user);
        match Error::from_status(status) {
            Error::Unauthenticated(text) | Error::Denied(text)
                if self
                    .core()
                    .login
                    .as_ref()
                    .is_some_and(|own| Some(&own.user) != user.as_ref()) =>
            {
                Error::refusal(Reason::SessionEnded, &text)
            }
            error => error,
        }
    }

    /// Connects, and passes on the member's messages until the stream ends.
    async fn stream(
        self: &Arc<Self>,
        attempt: u64,
        endpoint: usize,
        requests: mpsc::UnboundedReceiver<SessionRequest>,
    ) {
        let mut link =
            self.core().kept.take().filter(|(at, _)| *at == endpoint).map(|(_, link)| link);
        let is_new = link.is_none();
        let ended = async {
            let link = match &mut link {
                Some(kept) => kept,
                none => none.insert(self.new_link(endpoint).await?),
            };
            let mut responses = self.fallback.open(link, requests).await?;
            while let Some(message) = responses.next().await {
                // A message of a later release is empty here.
                let Some(response) = message?.response else { continue };
                let is_attached = matches!(response, Response::Attached(_));
                let mut core = self.core();
                self.step(&mut core, Event::Received(attempt, response));
                if is_attached && core.change.is_none() {
                    self.link.send_replace(Some(link.clone()));
                    locked(&self.calls).endpoint = endpoint;
                }
            }
            Ok::<(), tonic::Status>(())
        };
        let event = match ended.await {
            // An expired login is no reason to leave a member that answers: the next one may be silent.
            Err(status)
                if status.metadata().contains_key(ATTACH_HERE)
                    || is_new && status.message() == LOGIN_EXPIRED =>
            {
                self.core().kept = link.map(|link| (endpoint, link));
                Event::Moved(attempt, Error::from_status(&status))
            }
            Err(status) => Event::Failed(attempt, self.failure(&status)),
            Ok(()) => {
                let error = Error::Unavailable("the member has ended the stream".to_owned());
                Event::Failed(attempt, error)
            }
        };
        self.handle(event);
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::DuplexStream;
    use tokio::time::Instant;

    use super::*;
    use crate::Config;

    #[tokio::test(start_paused = true)]
    async fn the_time_for_making_a_connection_does_not_grow_with_that_for_answers() {
        let (began, (dialled, mut attempts)) = (Instant::now(), mpsc::unbounded_channel());
        let hangs = move |_| {
            dialled.send(began.elapsed()).unwrap();
            std::future::pending::<std::io::Result<DuplexStream>>()
        };
        let config = Config::default().connector(hangs).clock(move || began.elapsed());
        let config = config.runtime(Handle::current()).timeout(Duration::from_secs(60));
        config.connect().await.expect_err("no member accepts");
        let times = Vec::from_iter(std::iter::from_fn(|| attempts.try_recv().ok()));
        let longest = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
        assert_eq!(longest.as_secs(), 4, "{times:?}");
    }
}
