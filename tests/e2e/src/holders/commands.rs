//! Clients that run `holdfast lock` and `holdfast elect` on the shared names.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_rules::{Request, Response, Wait};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{LockClients, PAUSE_AFTER_ERROR, QUEUES, Run};
use crate::addresses::Addresses;
use crate::lock_command::LockCommand;

/// How long a command waits for its turn: the same as other clients.
const WAIT: &str = "20s";

const HOLD_MS: std::ops::Range<u64> = 20..300;

const KIND: &str = "holdfast lock";

impl LockClients {
    /// Adds `clients` clients that run the commands of `program`.
    pub fn add_commands(&mut self, cluster: &Addresses, program: &Path, clients: usize) {
        self.run.expect_grant(KIND);
        for client in 0..clients {
            let (run, cluster, program) = (self.run.clone(), cluster.clone(), program.to_owned());
            self.clients.spawn(run.lock_by_command(cluster, program, client));
        }
    }
}

impl Run {
    async fn lock_by_command(self: Arc<Self>, cluster: Addresses, program: PathBuf, client: usize) {
        let mut random =
            StdRng::seed_from_u64(self.seed.wrapping_mul(5).wrapping_add(client as u64));
        while !self.stopped() {
            let name = super::lock_name(random.random_range(0..self.names));
            let hold = Duration::from_millis(random.random_range(HOLD_MS));
            let (run, cluster, program) = (self.clone(), cluster.clone(), program.clone());
            let held = move || run.hold_by_command(&cluster, &program, client, &name, hold);
            if !tokio::task::spawn_blocking(held).await.expect("the task does not panic") {
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
            }
        }
    }

    /// Runs one command, and returns whether it was granted the lock.
    fn hold_by_command(
        &self,
        cluster: &Addresses,
        program: &Path,
        client: usize,
        name: &str,
        hold: Duration,
    ) -> bool {
        let queue = format!("{QUEUES}{name}");
        let arguments = match client % 2 {
            0 => vec!["lock", &queue, "--wait", WAIT],
            _ => vec!["elect", &queue, "candidate", "--wait", WAIT],
        };
        let began = Instant::now();
        let mut command = LockCommand::start(program, cluster, &arguments);
        let Some((key, token)) = command.granted() else {
            command.release();
            self.push(
                Request::Acquire {
                    name: format!("{QUEUES}{name}"),
                    key: None,
                    value: None,
                    wait: Wait::OnServer,
                },
                Response::Unknown,
                began,
            );
            return false;
        };
        let granted = Response::Granted { key: key.clone(), token: Some(token), revision: None };
        self.push(
            Request::Acquire {
                name: format!("{QUEUES}{name}"),
                key: Some(key.clone()),
                value: None,
                wait: Wait::OnServer,
            },
            granted,
            began,
        );
        self.count_grant(KIND);
        std::thread::sleep(hold);
        let leaves = Instant::now();
        // Ignore the exit code: the rules find a lost lock in the history.
        command.release();
        self.push(Request::Release { key }, Response::Unknown, leaves);
        true
    }
}
