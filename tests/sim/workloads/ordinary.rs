//! Programs on the real client library with its default times. They increment counters under locks, and never retry.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use holdfast_client::internal::patient;
use holdfast_client::{Client, Config, Error, Kind, Txn};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::login::{PASSWORD, USER};
use super::session::{config, now};
use crate::record::Record;

pub const ORDINARY_PREFIX: &str = "fenced/ordinary/";
/// The lock of each program, and whether it fences its calls. Each begins at another member than the one before it.
const PROGRAMS: [(&str, bool); 5] =
    [("a", true), ("a", true), ("a", false), ("b", true), ("c", false)];
const MAX_PAUSE: Duration = Duration::from_millis(300);
/// Between two programs that connect, increment once, and close.
const MAX_NEWCOMER_PAUSE: Duration = Duration::from_secs(2);

/// The state of the programs, which the scenario reads.
#[derive(Default)]
pub struct Ordinary {
    pub waits: RefCell<Vec<Wait>>,
    /// By key, the increments that have succeeded.
    pub increments: RefCell<BTreeMap<String, usize>>,
    pub is_stopping: Cell<bool>,
    pub has_ended: Cell<bool>,
    /// By lock, when its latest release has returned.
    freed_at: RefCell<BTreeMap<&'static str, Duration>>,
}

/// The time of one call. That of `acquire` begins only when the holder before it has finished.
#[derive(Debug, Clone, Copy)]
pub struct Wait {
    pub call: &'static str,
    pub began: Duration,
    pub ended: Duration,
}

impl Ordinary {
    /// Runs all programs until they are stopped, or one of their calls fails.
    pub async fn run(self: Rc<Self>, record: Rc<Record>, members: usize, seed: u64) {
        let config = |number| match record.has_logins.get() {
            true => config(number, members).login(USER, PASSWORD),
            false => config(number, members),
        };
        let random = |number| StdRng::seed_from_u64(seed.wrapping_add(number as u64));
        let report = |ended: Result<(), String>| ended.unwrap_or_else(|it| record.violation(it));
        let lasting = PROGRAMS.into_iter().enumerate().map(async |(number, (name, is_fenced))| {
            report(self.run_lasting(config(number), name, is_fenced, random(number)).await);
        });
        let newcomers = async { report(self.run_newcomers(config, random(PROGRAMS.len())).await) };
        tokio::join!(biased; join_all(lasting), newcomers);
        self.has_ended.set(true);
    }

    async fn run_lasting(
        &self,
        config: Config,
        name: &'static str,
        is_fenced: bool,
        mut random: StdRng,
    ) -> Result<(), String> {
        let client = self.timed("connect", config.connect()).await?;
        while !self.is_stopping.get() {
            self.increment(&client, name, is_fenced).await?;
            sleep(MAX_PAUSE.mul_f64(random.random())).await;
        }
        self.timed("close", client.close()).await.map(drop)
    }

    async fn run_newcomers(
        &self,
        config: impl Fn(usize) -> Config,
        mut random: StdRng,
    ) -> Result<(), String> {
        while !self.is_stopping.get() {
            let client = self.timed("connect", config(random.random_range(0..3)).connect()).await?;
            self.increment(&client, "new", random.random()).await?;
            self.timed("close", client.close()).await?;
            sleep(MAX_NEWCOMER_PAUSE.mul_f64(random.random())).await;
        }
        Ok(())
    }

    async fn increment(
        &self,
        client: &Client,
        name: &'static str,
        is_fenced: bool,
    ) -> Result<(), String> {
        let (lock, asked_at) = (format!("{ORDINARY_PREFIX}{name}"), now());
        let key = format!("{lock}.count");
        let held = patient(client.lock(lock), Kind::Lock)
            .acquire()
            .await
            .map_err(|it| failed("acquire", &it))?;
        let began = self.freed_at.borrow().get(name).map_or(asked_at, |at| asked_at.max(*at));
        self.waits.borrow_mut().push(Wait { call: "acquire", began, ended: now() });
        let found = match is_fenced {
            true => self.timed("read", held.get(&key)).await?,
            false => self.timed("read", client.get(&key)).await?,
        };
        let count =
            found.as_deref().map_or(0, |it| String::from_utf8_lossy(it).parse().expect("a count"));
        let next = (count + 1_usize).to_string();
        if is_fenced {
            self.timed("write", held.put(&key, next)).await?;
        } else {
            // A repetition that was judged again would find its own write, and fail its condition.
            let txn = match found {
                Some(found) => Txn::default().expect(&key, found),
                None => Txn::default().expect_absent(&key),
            };
            if !self.timed("write", client.transact(txn.put(&key, next))).await? {
                return Err(format!("{key} has changed from {count} under its lock"));
            }
        }
        *self.increments.borrow_mut().entry(key).or_default() += 1;
        // The successor may be granted before this release returns.
        self.freed_at.borrow_mut().insert(name, now());
        self.timed("release", held.release()).await?;
        self.freed_at.borrow_mut().insert(name, now());
        Ok(())
    }

    async fn timed<T>(
        &self,
        call: &'static str,
        running: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, String> {
        let began = now();
        let output = running.await.map_err(|error| failed(call, &error))?;
        self.waits.borrow_mut().push(Wait { call, began, ended: now() });
        Ok(output)
    }
}

fn failed(call: &str, error: &Error) -> String {
    format!("an ordinary {call} has failed: {error}")
}
