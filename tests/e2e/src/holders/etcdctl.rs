//! Clients that run `etcdctl lock` on the shared names.

use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_rules::{Request, Response, Wait};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use super::{ACQUIRE_TIMEOUT, LockClients, QUEUES, Run, TIMEOUT};
use crate::etcdctl::{Etcdctl, text};

/// The time between two commands of a client. Starting one takes as much CPU as hundreds of calls.
const PAUSE_MS: std::ops::Range<u64> = 100..500;
/// With a password it logs in for each stream, which would take most of the members' time.
const LOGIN_PAUSE_MS: std::ops::Range<u64> = 1_000..3_000;

const KIND: &str = "etcdctl lock";

impl LockClients {
    /// Adds `clients` clients that run `etcdctl lock`.
    pub fn add_etcdctl(&mut self, clients: usize) {
        self.run.expect_grant(KIND);
        for client in 0..clients {
            let run = self.run.clone();
            self.clients.spawn_blocking(move || run.lock_by_etcdctl(client));
        }
    }
}

impl Run {
    fn lock_by_etcdctl(self: Arc<Self>, client: usize) {
        let mut random =
            StdRng::seed_from_u64(self.seed.wrapping_mul(11).wrapping_add(client as u64));
        let etcdctl = Etcdctl::of(&self.endpoints);
        let pause_ms = if self.endpoints[0].login().is_some() { LOGIN_PAUSE_MS } else { PAUSE_MS };
        while !self.stopped() {
            let name = format!("{QUEUES}{}", super::lock_name(random.random_range(0..self.names)));
            let began = Instant::now();
            // Its default of 2 s includes the login, which can take longer on a busy machine.
            let command = etcdctl.spawn(&["lock", "--dial-timeout=20s", "--write-out=json", &name]);
            let response = command.line_within(ACQUIRE_TIMEOUT).map(|line| granted(&line));
            if response.is_some() {
                self.count_grant(KIND);
            }
            // What it prints is a read of its key. How soon it notices its turn is up to its own retries.
            let request = Request::Acquire { name, key: None, value: None, wait: Wait::Never };
            self.push(request, response.unwrap_or(Response::Unknown), began);
            command.interrupt_within(TIMEOUT);
            std::thread::sleep(Duration::from_millis(random.random_range(pause_ms.clone())));
        }
    }
}

fn granted(line: &str) -> Response {
    let read: Value = serde_json::from_str(line).unwrap_or_else(|e| panic!("{e} in {line:?}"));
    let pair = &read["kvs"][0];
    let (token, revision) = (pair["create_revision"].as_i64(), read["header"]["revision"].as_i64());
    Response::Granted { key: text(&pair["key"]), token, revision }
}
