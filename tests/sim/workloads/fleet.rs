//! Many sessions of the real client library, in pairs that share a lock: one holds it, and the other waits.
//!
//! A session that loses its lock asks for it again. It has *returned* when it holds the lock and is attached after the
//! outage. It then releases the lock, so that its partner can return too, and stays open until all have returned.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use holdfast_client::internal::patient;
use holdfast_client::{Client, Error, Held as Guard, Kind};
use holdfast_harness::data;
use holdfast_rules::{Call, Held, Request, Response, Share};
use holdfast_workloads::Recorder;
use tokio::time::sleep;

use super::session::{Shared, config, now};
use crate::client::text;
use crate::handshakes::Handshakes;
use crate::record::Record;

/// The time between the starts of two sessions.
const START_INTERVAL: Duration = Duration::from_millis(10);

/// The state of a fleet, which the scenario reads while it runs.
#[derive(Default)]
pub struct Fleet {
    pub handshakes: Handshakes,
    /// Whether each client has an order of its own, and so a preferred member.
    pub has_own_orders: Cell<bool>,
    /// Set when the outage has ended.
    pub is_healed: Cell<bool>,
    /// The grants so far.
    pub grants: Cell<usize>,
    /// The TTL of the session of each lost lock.
    pub losses: RefCell<Vec<Duration>>,
    pub returned: Cell<usize>,
    pub is_closed: Cell<bool>,
    clients: RefCell<Vec<Client>>,
}

impl Fleet {
    /// Runs a pair of sessions for each of `ttls`, until all have returned.
    pub async fn run(self: Rc<Self>, record: Rc<Record>, members: usize, ttls: Vec<Duration>) {
        let mut programs = Vec::new();
        for (number, ttl) in ttls.into_iter().flat_map(|ttl| [ttl; 2]).enumerate() {
            let handshakes = self.handshakes.clone();
            let connector = move |url| handshakes.clone().connect(number, url);
            let config = config(number, members).connector(connector).ttl(ttl);
            let config = config.listed_order(!self.has_own_orders.get());
            let client = config.build().expect("the settings are valid");
            self.clients.borrow_mut().push(client.clone());
            let recorder = Shared(record.clone());
            let program = Program { fleet: self.clone(), recorder, client, number, ttl };
            programs.push(tokio::task::spawn_local(program.run()));
            sleep(START_INTERVAL).await;
        }
        for ended in join_all(programs).await {
            if let Err(error) = ended.expect("no program panics") {
                record.violation(format!("a correct request failed: {error}"));
            }
        }
        let clients = self.clients.take();
        for closed in join_all(clients.iter().map(Client::close)).await {
            if let Err(error) = closed {
                record.violation(format!("a session could not be closed: {error}"));
            }
        }
        self.is_closed.set(true);
    }

    /// The number of sessions that are attached to a member.
    pub fn attached(&self) -> usize {
        self.endpoints().iter().flatten().count()
    }

    /// Where each session is attached.
    pub fn endpoints(&self) -> Vec<Option<String>> {
        let clients = self.clients.borrow();
        clients.iter().map(|client| client.status().borrow().endpoint.clone()).collect()
    }
}

/// The user of one session. The rules for sessions check what it records, such as that no two guards overlap.
struct Program {
    fleet: Rc<Fleet>,
    recorder: Shared,
    client: Client,
    number: usize,
    ttl: Duration,
}

impl Program {
    async fn run(self) -> Result<(), Error> {
        for request in 0.. {
            let value = data::text((self.number, request));
            let guard = self.acquire(&value).await?;
            let has_returned = self.hold(&guard).await;
            self.note(Request::Leave { value }, Response::Unknown, now());
            if has_returned {
                break;
            }
            self.fleet.losses.borrow_mut().push(self.ttl);
        }
        self.fleet.returned.update(|count| count + 1);
        Ok(())
    }

    async fn acquire(&self, value: &str) -> Result<Guard, Error> {
        let name = format!("fleet-{}", data::name(self.number / 2));
        let request = Request::Enter {
            wants: vec![(name.clone(), Share::EXCLUSIVE)],
            value: value.to_owned(),
            only_if_free: false,
            ttl_seconds: self.ttl.as_secs().cast_signed(),
        };
        let (response, began, ended) = (Response::Unknown, now(), Duration::MAX);
        let index = self.recorder.push(Call { member: None, request, response, began, ended });
        // A long wait would read its queue only if logs are on, and so change a run that is replayed with them.
        let guard = patient(self.client.lock(name), Kind::Lock).value(value).acquire().await?;
        let places = vec![Held { key: key(&guard), slot: guard.slot(), floor: guard.floor() }];
        let (token, revision) = (guard.token(), guard.revision());
        self.recorder.finish(index, Response::Entered { token, revision, places });
        self.fleet.grants.update(|count| count + 1);
        Ok(guard)
    }

    /// Holds until the lock is lost or the session has returned, and returns whether it has.
    async fn hold(&self, guard: &Guard) -> bool {
        let (began, mut status) = (now(), self.client.status());
        let returned = status.wait_for(|it| self.fleet.is_healed.get() && it.endpoint.is_some());
        tokio::select! {
            biased;
            _ = guard.lost() => {}
            returned = returned => drop(returned.expect("the client has the sender")),
        }
        let is_valid = guard.valid();
        let response = if is_valid { Response::Unknown } else { Response::Lost };
        self.note(Request::Valid { key: key(guard), share: Share::EXCLUSIVE }, response, began);
        is_valid
    }

    fn note(&self, request: Request, response: Response, began: Duration) {
        self.recorder.push(Call { member: None, request, response, began, ended: now() });
    }
}

fn key(guard: &Guard) -> String {
    text(&guard.places()[0].key)
}
