//! Drives the machine of a client through exact orders of events. Each step returns its orders as short texts.

use std::time::Duration;

use super::{attached, granted, lock, machine, queued};
use crate::error::Error;
use crate::machine::{Event, Machine, Order, Settings, Update, Wish};
use crate::pb::holdfast::Reason;
use crate::pb::holdfast::session_request::{Relax, Request};
use crate::pb::holdfast::session_response::refused::Command;
use crate::pb::holdfast::session_response::{self as answer, Response};

pub struct Scene {
    pub machine: Machine,
    pub now: Duration,
    /// The latest.
    pub attempt: u64,
    /// Whether the test connects the attempts. Otherwise each is connected at once.
    pub is_manual: bool,
    /// Whether the test sees checks. Otherwise the first one of each attempt never ends.
    pub shows_checks: bool,
    pub last_sent: Option<Request>,
}

impl Scene {
    pub fn new(machine: Machine) -> Scene {
        Scene {
            machine,
            now: Duration::ZERO,
            attempt: 0,
            is_manual: false,
            shows_checks: false,
            last_sent: None,
        }
    }

    /// A session that was opened at time 0.
    pub fn open(settings: Settings) -> Scene {
        let mut scene = Scene::new(machine(settings));
        assert_eq!(scene.step(Event::Start), "connect 0, open");
        assert_eq!(scene.receive(attached(7, 1)), "");
        scene
    }

    /// Ticket 1 holds `x` with id 1.
    pub fn holding(settings: Settings) -> Scene {
        let mut scene = Scene::open(settings);
        assert_eq!(scene.step(Event::Enter(1, lock("x"))), "enter 1");
        assert_eq!(scene.receive(granted(1, 5)), "1 granted");
        scene
    }

    /// Ticket 1 waits for `x` with id 1.
    pub fn waiting(settings: Settings, wish: Wish) -> Scene {
        let mut scene = Scene::open(settings);
        assert_eq!(scene.step(Event::Enter(1, wish)), "enter 1");
        assert_eq!(scene.receive(queued(1, 5)), "");
        scene
    }

    pub fn step(&mut self, event: Event) -> String {
        let orders = self.machine.step(self.now, event);
        self.perform(orders)
    }

    pub fn connect(&mut self, attempt: u64) -> String {
        self.step(Event::Connected(attempt))
    }

    fn perform(&mut self, orders: Vec<Order>) -> String {
        let mut texts = Vec::new();
        let mut dialled = None;
        for order in orders {
            texts.push(match order {
                Order::Dial { attempt, endpoint, .. } => {
                    dialled = Some(attempt);
                    self.attempt = attempt;
                    format!("connect {endpoint}")
                }
                Order::Drop { attempt, .. } if self.is_manual => format!("drop {attempt}"),
                Order::Drop { .. } => "disconnect".to_owned(),
                Order::Send(_, request) => {
                    self.last_sent = Some(request.clone());
                    describe_request(request)
                }
                Order::Check(attempt) if self.shows_checks => format!("check {attempt}"),
                Order::Check(_) => continue,
                Order::Update(ticket, update) => format!("{ticket} {}", describe(update)),
            });
        }
        if let Some(attempt) = dialled.filter(|_| !self.is_manual) {
            texts.push(self.connect(attempt));
        }
        texts.join(", ")
    }

    /// Takes the step that is due next.
    pub fn advance(&mut self) -> String {
        self.now = self.deadline().expect("nothing is due");
        self.tick()
    }

    /// When the next step is due. A check that the test does not see begins with another step.
    pub fn deadline(&self) -> Option<Duration> {
        let each = [
            self.machine.connection_deadline(),
            self.machine.search.deadline(),
            self.machine.requests_deadline(),
        ];
        if self.shows_checks { self.machine.deadline() } else { each.into_iter().flatten().min() }
    }

    pub fn at(&mut self, seconds: f64) -> &mut Scene {
        self.now = Duration::from_secs_f64(seconds);
        self
    }

    pub fn tick(&mut self) -> String {
        self.step(Event::Tick)
    }

    pub fn receive(&mut self, response: Response) -> String {
        self.step(Event::Received(self.attempt, response))
    }

    pub fn fail(&mut self, reason: Reason) -> String {
        self.step(Event::Failed(self.attempt, Error::refusal(reason, "failed")))
    }

    pub fn refuse(&mut self, id: u64, command: Command, reason: Reason) -> String {
        let (command, reason) = (command.into(), reason.into());
        self.receive(Response::Refused(answer::Refused {
            id,
            command,
            reason,
            message: "no".into(),
        }))
    }

    pub fn relax(&mut self, weight: u32, limit: u32) -> String {
        self.step(Event::Relax(1, Relax { id: 0, name: "x".into(), weight, limit }))
    }
}

fn describe_request(request: Request) -> String {
    match request {
        Request::Open(_) => "open".to_owned(),
        Request::Attach(it) => format!("attach {}", it.epoch),
        Request::Ping(it) => format!("ping {}", it.id),
        Request::Enter(it) => format!("enter {}", it.id),
        Request::Leave(it) => format!("leave {}", it.id),
        Request::Relax(it) => format!("relax {}", it.limit),
        Request::Explain(it) => format!("explain {}", it.id),
        Request::Close(_) => "close".to_owned(),
    }
}

fn describe(update: Update) -> String {
    match update {
        Update::Granted { .. } => "granted".to_owned(),
        Update::Failed(Error::Busy(_)) => "busy".to_owned(),
        Update::Failed(Error::Unavailable(text)) => format!("unavailable ({text})"),
        Update::Failed(Error::Closed) => "closed".to_owned(),
        Update::Failed(error) => format!("failed {:?}", error.reason()),
        Update::Obstacle(it) => format!("behind {}", it.position),
        Update::Blocking(_) => "blocking".to_owned(),
        Update::Asked(_) => "asked".to_owned(),
        Update::Lost(loss) => format!("lost {:?}", loss.cause),
        Update::Relaxed(Ok(places)) => format!("relaxed {}", places[0].limit),
        Update::Relaxed(Err(_)) => "not relaxed".to_owned(),
        Update::Left(Ok(())) => "left".to_owned(),
        Update::Left(Err(Error::Lost(loss))) => format!("left {:?}", loss.cause),
        Update::Left(Err(_)) => "not left".to_owned(),
    }
}

pub fn renewed(ping_id: u64) -> Response {
    Response::Renewed(answer::Renewed { ping_id })
}
