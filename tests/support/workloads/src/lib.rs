//! Programs that use the Rust client in all its modes, and record what it reports for [`holdfast_rules::sessions`].
//!
//! The tasks of a program share one session. Each repeats, as its seed decides:
//!
//! ```text
//! request one or two names -> try, wait, or give up -> work -> perhaps relax, and work -> leave -> perhaps a late write
//! ```
//!
//! Work writes to the fenced database and to Holdfast, and reads the guard's validity meanwhile.

use std::pin::pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use holdfast_client::{Client, Config, Error, Held as Guard, Reason};
use holdfast_harness::data;
use holdfast_rules::{Call, Database, Held, Request, Response, Share};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{sleep, timeout};

/// The tasks of one program.
const TASKS: u64 = 4;
/// One task of each program holds a semaphore of its own for seconds, so that renewals and faults fall into its holds.
const LONG_SHARE: Share = Share { weight: 1, limit: 2 };
const LONG_ROUNDS: u32 = 12;
const BETWEEN_ROUNDS: Duration = Duration::from_millis(300);
/// Longer than any fault, so that a request that is never granted breaks a rule before it gives up.
const LONG_WAIT: Duration = Duration::from_secs(60);
const SHORT_WAIT: Duration = Duration::from_millis(100);
const WORK: Duration = Duration::from_millis(80);
/// The interval between two reads of a guard's validity.
const VALIDITY_INTERVAL: Duration = Duration::from_millis(20);
/// Short, so that guards stay valid almost as long as their lease certainly lasts.
const GRACE: Duration = Duration::from_millis(50);

/// The record of a run.
pub trait Recorder {
    /// The time since the start of the run.
    fn now(&self) -> Duration;
    /// Adds a call, and returns its index.
    fn push(&self, call: Call) -> usize;
    /// Ends the call at `index` now.
    fn finish(&self, index: usize, response: Response);
    fn is_stopping(&self) -> bool;
}

/// What differs between environments.
pub struct Settings {
    /// The locks. One that is listed twice is chosen twice as often.
    pub names: Vec<String>,
    /// The semaphore that is held for long.
    pub long_name: String,
    /// The prefix of the keys of fenced writes.
    pub fenced_prefix: &'static str,
    pub ttl_seconds: u32,
    /// The longest pause of a task between two requests.
    pub pause: Duration,
}

/// What all programs of a run share.
pub struct Programs<R> {
    recorder: R,
    settings: Settings,
    database: Mutex<Database>,
    /// Makes values unique.
    values: AtomicU64,
}

/// Whether the process of a program may be killed, which drops its future.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Process {
    Lasting,
    Mortal,
}

#[derive(Clone, Copy)]
struct Task<'a> {
    client: &'a Client,
    process: Process,
    holds_long: bool,
}

/// A granted request.
struct Grant {
    token: i64,
    places: Vec<Held>,
}

impl<R: Recorder> Programs<R> {
    pub fn new(recorder: R, settings: Settings) -> Programs<R> {
        Programs { recorder, settings, database: Mutex::default(), values: AtomicU64::new(0) }
    }

    /// Runs one program until the run stops, and returns its client with the session still open.
    pub async fn run(&self, config: Config, process: Process, seed: u64) -> Client {
        self.run_on(self.client(config), process, seed).await
    }

    /// The client of a program, which has not connected yet.
    pub fn client(&self, config: Config) -> Client {
        let config = config.ttl(Duration::from_secs(self.settings.ttl_seconds.into()));
        config.grace(GRACE).build().expect("the settings are valid")
    }

    /// As [`Programs::run`], with a result of [`Programs::client`].
    pub async fn run_on(&self, client: Client, process: Process, seed: u64) -> Client {
        let tasks = (0..TASKS).map(|number| {
            let random = StdRng::seed_from_u64(seed.wrapping_mul(TASKS).wrapping_add(number));
            self.repeat(Task { client: &client, process, holds_long: number == 0 }, random)
        });
        join_all(tasks).await;
        client
    }

    async fn repeat(&self, task: Task<'_>, mut random: StdRng) {
        let mut paused = None;
        while !self.recorder.is_stopping() {
            let former = self.request(task, &mut random).await;
            sleep(self.settings.pause.mul_f64(random.random())).await;
            // A holder that was paused after its last check writes much later.
            if let Some(former) = former.filter(|_| random.random_ratio(1, 2)) {
                paused.replace(former).iter().for_each(|earlier| self.store(earlier));
            }
        }
    }

    /// Makes one request and leaves it. Returns its grant, if it had one.
    async fn request(&self, task: Task<'_>, random: &mut StdRng) -> Option<Grant> {
        let (Task { client, process, holds_long }, value) = (task, self.unique_value());
        let (wants, rounds) = match holds_long {
            true => (vec![(self.settings.long_name.clone(), LONG_SHARE)], LONG_ROUNDS),
            false => (self.draw_wants(random), 1),
        };
        let requests = wants.iter().map(|(name, share)| {
            client.semaphore(name, share.limit).weight(share.weight).value(&value)
        });
        let request = requests.reduce(holdfast_client::Request::and).expect("there is a name");
        let short = SHORT_WAIT.mul_f64(random.random()) + Duration::from_millis(1);
        let (wait, drop_after) = match random.random_range(0..8) {
            0 => (Some(Duration::ZERO), LONG_WAIT),
            1 => (Some(short), LONG_WAIT),
            2 => (None, short),
            _ => (None, LONG_WAIT),
        };
        let request = wait.into_iter().fold(request, holdfast_client::Request::wait);
        let only_if_free = wait == Some(Duration::ZERO);
        let ttl_seconds = self.settings.ttl_seconds.into();
        let enter = Request::Enter {
            wants: wants.clone(),
            value: value.clone(),
            only_if_free,
            ttl_seconds,
        };
        let _leave = OnDrop(Some(|| {
            let end = match process {
                Process::Lasting => Request::Leave { value },
                Process::Mortal => Request::Abandon { value },
            };
            self.note(end, Response::Unknown);
        }));
        let mut granted = None;
        self.call(enter, async {
            match timeout(drop_after, request.acquire()).await {
                Ok(Ok(guard)) => {
                    let (token, revision, places) =
                        (guard.token(), guard.revision(), places(&guard));
                    granted = Some(guard);
                    Response::Entered { token, revision, places }
                }
                Ok(Err(Error::Busy(_))) if only_if_free => Response::Busy,
                Ok(Err(Error::Busy(_))) | Err(_) => Response::Cancelled,
                // Another client has removed the waiter.
                Ok(Err(Error::Lost(_))) => Response::Unknown,
                Ok(Err(Error::Unavailable(_))) if wait.is_some() => Response::Unknown,
                Ok(Err(error)) if error.reason() == Reason::NoSpace => Response::Unknown,
                Ok(Err(error)) => panic!("a correct request for {wants:?} failed: {error:?}"),
            }
        })
        .await;
        Some(self.hold(granted?, wants, rounds, random).await)
    }

    fn draw_wants(&self, random: &mut StdRng) -> Vec<(String, Share)> {
        let count = if random.random_ratio(1, 4) { 2 } else { 1 };
        let mut names: Vec<&String> = self.settings.names.sample(random, count).collect();
        names.dedup();
        let mut share = || match random.random_range(0..8) {
            0 | 1 => Share::EXCLUSIVE,
            2..5 => Share::READER,
            _ => Share { weight: random.random_range(1..=2), limit: random.random_range(2..=4) },
        };
        names.into_iter().map(|name| (name.clone(), share())).collect()
    }

    async fn hold(
        &self,
        guard: Guard,
        mut wants: Vec<(String, Share)>,
        rounds: u32,
        random: &mut StdRng,
    ) -> Grant {
        let grant = Grant { token: guard.token(), places: places(&guard) };
        let work = async {
            self.work(&guard, &grant, random).await;
            for _ in (1..rounds).take_while(|_| !self.recorder.is_stopping()) {
                sleep(BETWEEN_ROUNDS).await;
                self.work(&guard, &grant, random).await;
            }
        };
        let is_valid = self.while_valid(&guard, &grant, &wants, work).await;
        let (name, share) = wants[0].clone();
        if is_valid && share != Share::READER && random.random_ratio(1, 3) {
            let share = match share {
                Share::EXCLUSIVE => Share::READER,
                _ => Share { weight: 1, limit: share.limit + 1 },
            };
            wants[0].1 = share;
            let relax = Request::Relax { key: grant.places[0].key.clone(), share };
            let work = async {
                // The client does not report the revision.
                self.note(relax, Response::Unknown);
                match guard.relax(&name, share.weight, share.limit).await {
                    Ok(()) => self.work(&guard, &grant, random).await,
                    // A place may have been removed before the client has received that.
                    Err(Error::Lost(_) | Error::Refused { .. }) => {}
                    Err(error) => panic!("a correct relaxation of {guard:?} failed: {error:?}"),
                }
            };
            self.while_valid(&guard, &grant, &wants, work).await;
        }
        grant
    }

    /// Runs `work` until it ends or the guard is invalid, and records how long that was valid. Returns whether it is.
    async fn while_valid(
        &self,
        guard: &Guard,
        grant: &Grant,
        wants: &[(String, Share)],
        work: impl Future<Output = ()>,
    ) -> bool {
        let (mut work, began) = (pin!(work), self.recorder.now());
        let (mut valid_at, mut is_done) = (None, false);
        let is_valid = loop {
            let now = self.recorder.now();
            if !guard.valid() {
                break false;
            }
            valid_at = Some(now);
            if is_done {
                break true;
            }
            is_done = timeout(VALIDITY_INTERVAL, work.as_mut()).await.is_ok();
        };
        let Some(ended) = valid_at else { return false };
        for (place, (_, share)) in grant.places.iter().zip(wants) {
            let request = Request::Valid { key: place.key.clone(), share: *share };
            let response = if is_valid { Response::Unknown } else { Response::Lost };
            self.recorder.push(Call { member: None, request, response, began, ended });
        }
        is_valid
    }

    /// The fenced write waits for a member, so the work of a program that is cut off lasts until the loss.
    async fn work(&self, guard: &Guard, grant: &Grant, random: &mut StdRng) {
        self.store(grant);
        sleep(WORK.mul_f64(random.random())).await;
        if random.random_ratio(1, 2) {
            let value = self.unique_value();
            let key = format!("{}{}", self.settings.fenced_prefix, data::name(&value));
            let (holder, token) = (grant.places[0].key.clone(), grant.token);
            let request =
                Request::FencedPut { key: key.clone(), value: value.clone(), holder, token };
            self.call(request, async {
                match guard.put(key, value).await {
                    Ok(revision) => Response::Done { revision },
                    Err(Error::Stale | Error::Lost(_)) => Response::Lost,
                    Err(_) => Response::Unknown,
                }
            })
            .await;
        }
        self.store(grant);
    }

    /// Writes to the row of each lock, and to that of each slot.
    fn store(&self, grant: &Grant) {
        let mut database = self.database.lock().expect("not poisoned");
        for (place, by_slot) in grant.places.iter().flat_map(|it| [(it, false), (it, true)]) {
            let (request, response) = database.store(place, grant.token, by_slot);
            self.note(request, response);
        }
    }

    /// Records the call before it begins, because the run may end while it is open. If dropped, it ends as unknown.
    async fn call(&self, request: Request, call: impl Future<Output = Response>) {
        let (response, began, ended) = (Response::Unknown, self.recorder.now(), Duration::MAX);
        let index = self.recorder.push(Call { member: None, request, response, began, ended });
        let mut dropped = OnDrop(Some(|| self.recorder.finish(index, Response::Unknown)));
        let response = call.await;
        dropped.0 = None;
        self.recorder.finish(index, response);
    }

    fn note(&self, request: Request, response: Response) {
        let now = self.recorder.now();
        self.recorder.push(Call { member: None, request, response, began: now, ended: now });
    }

    fn unique_value(&self) -> String {
        data::text(("program", self.values.fetch_add(1, Ordering::Relaxed)))
    }
}

fn places(guard: &Guard) -> Vec<Held> {
    let places = guard.places().into_iter().map(|place| {
        let key = String::from_utf8_lossy(&place.key).into_owned();
        Held { key, slot: place.slot, floor: place.floor }
    });
    places.collect()
}

struct OnDrop<F: FnOnce()>(Option<F>);

impl<F: FnOnce()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(|action| action());
    }
}
