//! The machine in exact orders of events, and under random faults.

mod checks;
mod obstacles;
mod orders;
mod preference;
mod random;
mod scene;
mod search;

use std::time::Duration;

use super::{Grace, Machine, Settings, Wish};
use crate::pb::holdfast::session_request::Want;
use crate::pb::holdfast::session_response::{Attached, Granted, Held, Queued, Response};

const TTL: Duration = Duration::from_secs(60);

/// Pings are due after 15 s and late after 10 s. Work is cancelled 45 s after the last renewal.
fn settings() -> Settings {
    Settings {
        endpoints: vec!["a".into(), "b".into(), "c".into()],
        owner: "test".into(),
        ttl: TTL,
        grace: Duration::from_secs(12),
        timeout: Duration::from_secs(5),
        watchdog: None,
        ping_interval: None,
        waiting_ping_interval: None,
        answer_timeout: None,
    }
}

fn machine(settings: Settings) -> Machine {
    let grace = settings.grace;
    Machine::new(settings, Grace::new(move |_| grace))
}

fn lock(name: &'static str) -> Wish {
    let want = Want { name: name.into(), weight: 1, limit: 1, ..Want::default() };
    Wish { wants: vec![want], ..Wish::default() }
}

fn attached(lease: i64, epoch: u64) -> Response {
    Response::Attached(Attached {
        lease,
        epoch,
        ttl_seconds: TTL.as_secs() as i64,
        granted: Vec::new(),
    })
}

fn granted(id: u64, token: i64) -> Response {
    let place = Held { name: "x".into(), weight: 1, limit: 1, floor: token, ..Held::default() };
    Response::Granted(Granted { id, token, revision: token, places: vec![place], obstacle: None })
}

fn queued(id: u64, token: i64) -> Response {
    Response::Queued(Queued { id, token, obstacle: None })
}
