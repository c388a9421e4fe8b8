//! Proves that this member could start again, and repairs its files while the good copy is still in memory.
//!
//! A check reads each part from the disk, with the code and the checksums of a start:
//!
//! | part | is read by | is repaired by |
//! | --- | --- | --- |
//! | identity | [`identity`] | writing the file again |
//! | state | the state writer, between its batches | a new state from memory: [`rewrite`] |
//! | log | `raft/log_store/check.rs` | a new segment, and a purge of all others (`compaction/log_purge.rs`) |
//!
//! The order matters: the log is given up only behind a state that has just passed. [`evidence`] decides what counts as damage,
//! and [`schedule`] when a check runs. A repaired part is read again.

mod evidence;
mod identity;
mod rewrite;
mod schedule;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::evidence::{Conclusion, Evidence};
pub(crate) use self::identity::IdentityFiles;
use self::schedule::{FIRST_CHECK_AFTER, Turn};
use holdfast_base::blocking::blocking;
use holdfast_base::metrics::{Counter, request_memory_return};
use holdfast_base::sync::{locked, until_true};
use holdfast_base::vfs::without_advice;
use holdfast_raft::log_store::LogStore;
use holdfast_raft::replica::disk_space::DiskSpace;
use holdfast_raft::replica::{Failure, Replica};
use holdfast_sled_store::{CheckStep, REST_PER_WORK};

/// The time until a check that has left a problem is repeated.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// Any client can ask for a check, so checks are this far apart.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// A step of the state's check costs a flush, so one that ends early is not followed by the next at once.
const STATE_STEP_INTERVAL: Duration = Duration::from_secs(1);
/// How often a repair is asked whether it has ended.
const REPAIR_INTERVAL: Duration = Duration::from_millis(100);
/// A check waits this long for a purge, or for a rewrite to begin. Those take longer only without a quorum, or after a failure.
const REPAIR_WAIT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Identity,
    State,
    Log,
}

impl Part {
    pub const ALL: [Part; 3] = [Part::Identity, Part::State, Part::Log];

    pub fn name(self) -> &'static str {
        match self {
            Part::Identity => "identity",
            Part::State => "state",
            Part::Log => "log",
        }
    }
}

/// Why a member may not be able to start again. Any client can read these texts, so they name no file and no key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StorageProblem {
    #[error("it could not read its stored {}, and tries again: its log has the error", .0.name())]
    Unread(Part),
    #[error("its stored {} needs a repair, for which its disk lacks space: free up space before it restarts", .0.name())]
    NoSpace(Part),
    #[error("its stored {} is not repaired yet: read its log, and do not restart it", .0.name())]
    Unrepaired(Part),
}

/// The result of one check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdict {
    pub repaired: Vec<Part>,
    pub problem: Option<StorageProblem>,
}

#[derive(Default)]
struct Checks {
    begun: u64,
    ended: u64,
    latest: Verdict,
    /// The monotonic time at which the last good check began.
    good_at: Duration,
}

pub struct StorageCheck {
    replica: Arc<Replica>,
    log: LogStore,
    identity: Arc<IdentityFiles>,
    requested: Notify,
    checks: watch::Sender<Checks>,
    /// By part.
    evidence: Mutex<[Evidence; 3]>,
    repairs: [Counter; 3],
    /// Whether a rewrite of the state waits for free space.
    lacks_space: AtomicBool,
}

impl StorageCheck {
    pub(crate) fn new(replica: Arc<Replica>, log: LogStore, identity: IdentityFiles) -> Self {
        // The start has just read everything.
        let checks = Checks { good_at: replica.clock.monotonic(), ..Checks::default() };
        let (identity, checks) = (Arc::new(identity), watch::Sender::new(checks));
        let (requested, evidence, repairs, lacks_space) = Default::default();
        StorageCheck { replica, log, identity, requested, checks, evidence, repairs, lacks_space }
    }

    /// Returns the verdict of a check that begins after this call.
    ///
    /// # Errors
    ///
    /// [`Failure::Stopping`].
    pub async fn verify(&self) -> Result<Verdict, Failure> {
        let (mut checks, mut stopping) = (self.checks.subscribe(), self.replica.stopping());
        let begun = checks.borrow().begun;
        self.requested.notify_one();
        tokio::select! {
            Ok(checks) = checks.wait_for(|it| it.ended > begun) => Ok(checks.latest.clone()),
            () = until_true(&mut stopping) => Err(Failure::Stopping),
        }
    }

    /// The time since the last good check began, or since the start.
    pub fn age(&self) -> Duration {
        self.replica.clock.monotonic().saturating_sub(self.checks.borrow().good_at)
    }

    pub fn problem(&self) -> Option<StorageProblem> {
        if self.replica.writer.is_rewriting() {
            return Some(self.state_problem());
        }
        if self.log.has_retired_segments().unwrap_or(false) {
            return Some(StorageProblem::Unrepaired(Part::Log));
        }
        self.checks.borrow().latest.problem
    }

    /// How often a check has begun to repair `part`.
    pub fn repairs(&self, part: Part) -> u64 {
        self.repairs[part as usize].get()
    }

    /// Runs the scheduled and the requested checks, until the member stops.
    pub(crate) async fn run_storage_checks(self: Arc<Self>) {
        let checks = async {
            let first = async {
                sleep(FIRST_CHECK_AFTER).await;
                sleep(self.turn().first_delay()).await;
            };
            self.until_requested_or(first).await;
            loop {
                let pause = match self.check().await {
                    Some(_) => RETRY_AFTER,
                    None => self.turn().time_to_next(self.replica.clock.wall_ms()),
                };
                sleep(MIN_PAUSE).await;
                self.until_requested_or(sleep(pause)).await;
            }
        };
        let mut stopping = self.replica.stopping();
        tokio::select! {
            biased;
            () = until_true(&mut stopping) => {}
            () = checks => {}
        }
    }

    /// Repairs each part whose last reading has failed, because no time is left to confirm that. A needless repair loses
    /// nothing. The caller's next flush waits for the new state.
    pub(crate) async fn repair_before_stop(&self) {
        for part in Part::ALL {
            // The writer has its own record, which includes a step whose result was no longer received.
            if part == Part::State || locked(&self.evidence)[part as usize].is_suspect() {
                _ = self.begin_repair(part).await;
            }
        }
        if self.await_repair(Part::Log).await.is_err() {
            tracing::error!(
                "the log could not be repaired; if this member does not start again, replace it"
            );
        }
    }

    async fn until_requested_or(&self, due: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = self.requested.notified() => {}
            // The pace of a check depends on the real clock, so it would keep a seed from replaying.
            () = due, if !self.replica.is_simulated => {}
        }
    }

    fn turn(&self) -> Turn {
        let (members, me) = (self.replica.members(), self.replica.identity.member_id);
        let before = members.iter().filter(|member| member.id < me).count();
        Turn { position: before as u32, members: members.len().max(before + 1) as u32 }
    }

    async fn check(&self) -> Option<StorageProblem> {
        let (began_at, mut repaired, mut problem) =
            (self.replica.clock.monotonic(), Vec::new(), None);
        self.checks.send_modify(|checks| checks.begun += 1);
        for part in Part::ALL {
            let found = self.check_part(part, &mut repaired).await.err();
            problem = problem.or(found);
            // The log must not be given up behind a doubtful state.
            if part == Part::State && found.is_some() {
                break;
            }
        }
        request_memory_return();
        if problem.is_none() {
            let took_ms = (self.replica.clock.monotonic() - began_at).as_millis() as u64;
            tracing::info!(took_ms, "the stored state and log are intact");
        }
        self.checks.send_modify(|checks| {
            (checks.ended, checks.latest) = (checks.begun, Verdict { repaired, problem });
            checks.good_at = if problem.is_none() { began_at } else { checks.good_at };
        });
        problem
    }

    /// Reads `part` until it is intact, and repairs it once at most.
    async fn check_part(&self, part: Part, repaired: &mut Vec<Part>) -> Result<(), StorageProblem> {
        let mut is_repaired = false;
        loop {
            self.await_repair(part).await?;
            let error = match self.read(part).await {
                Ok(true) => break,
                Ok(false) => continue,
                Err(error) => error,
            };
            let now = self.replica.clock.monotonic();
            let conclusion = locked(&self.evidence)[part as usize].add(&error, now);
            let (name, text) = (part.name(), error.to_string());
            let error = without_advice(&text);
            match conclusion {
                Conclusion::ReadAgain => tracing::warn!(
                    error,
                    "the first reading of the stored {name} has failed; reading it again"
                ),
                Conclusion::Unknown => {
                    tracing::warn!(
                        error,
                        "the stored {name} could not be checked; trying again in a minute"
                    );
                    return Err(StorageProblem::Unread(part));
                }
                Conclusion::Repair if is_repaired => {
                    tracing::error!(
                        error,
                        "the stored {name} is damaged again after its repair; replace the disk"
                    );
                    return Err(StorageProblem::Unrepaired(part));
                }
                Conclusion::Repair => {
                    tracing::error!(error, "the stored {name} is damaged; repairing it");
                    self.begin_repair(part).await?;
                    self.repairs[part as usize].increment();
                    locked(&self.evidence)[part as usize] = Evidence::default();
                    is_repaired = true;
                }
            }
        }
        locked(&self.evidence)[part as usize] = Evidence::default();
        repaired.extend(is_repaired.then_some(part));
        Ok(())
    }

    /// Reads all of `part`. Returns false if a repair has come in between.
    async fn read(&self, part: Part) -> io::Result<bool> {
        match part {
            Part::Identity => self.on_identity(IdentityFiles::check).await.map(|()| true),
            Part::State => self.read_state().await,
            Part::Log => self.read_log().await.map(|()| true),
        }
    }

    async fn read_state(&self) -> io::Result<bool> {
        let writer = &self.replica.writer;
        while !writer.is_rewriting() {
            let next_at = Instant::now() + STATE_STEP_INTERVAL;
            // A fault has the kind of its cause, but is no finding of this check.
            match writer.check().await.map_err(io::Error::other)? {
                CheckStep::Passed => return Ok(true),
                CheckStep::Failed(error) => return Err(error),
                CheckStep::Unfinished => sleep_until(next_at).await,
            }
        }
        Ok(false)
    }

    async fn read_log(&self) -> io::Result<()> {
        let mut check = self.log.begin_check().map_err(io::Error::other)?;
        loop {
            let began = Instant::now();
            let step = move || check.step().map(|is_done| (!is_done).then_some(check));
            let Some(unfinished) = blocking(self.replica.is_simulated, step).await? else {
                return Ok(());
            };
            check = unfinished;
            sleep(REST_PER_WORK * began.elapsed()).await;
        }
    }

    async fn begin_repair(&self, part: Part) -> Result<(), StorageProblem> {
        let begun = match part {
            Part::Identity => self.on_identity(IdentityFiles::repair).await,
            Part::State => self.replica.writer.condemn().await,
            // A segment that cannot be created would stop the member.
            Part::Log if self.replica.disk().room == DiskSpace::Full => {
                return Err(StorageProblem::NoSpace(part));
            }
            Part::Log => self.log.retire_segments().await,
        };
        begun.map_err(|error| {
            tracing::error!(%error, "the stored {} cannot be repaired", part.name());
            StorageProblem::Unrepaired(part)
        })
    }

    /// Waits while a repair of `part` makes progress. It continues after an error.
    async fn await_repair(&self, part: Part) -> Result<(), StorageProblem> {
        match part {
            Part::Identity => Ok(()),
            Part::State => self.await_rewrite().await,
            Part::Log => {
                let purged = async {
                    while self.log.has_retired_segments().unwrap_or(false) {
                        sleep(REPAIR_INTERVAL).await;
                    }
                };
                timeout(REPAIR_WAIT, purged).await.map_err(|_| StorageProblem::Unrepaired(part))
            }
        }
    }

    async fn await_rewrite(&self) -> Result<(), StorageProblem> {
        let (writer, mut waited) = (&self.replica.writer, Duration::ZERO);
        while writer.is_rewriting() {
            // The defect is set while no rewrite runs: before an attempt, or for lack of space.
            if writer.has_defect() {
                if waited >= REPAIR_WAIT || self.lacks_space.load(Ordering::Relaxed) {
                    return Err(self.state_problem());
                }
                waited += REPAIR_INTERVAL;
            }
            sleep(REPAIR_INTERVAL).await;
        }
        Ok(())
    }

    fn state_problem(&self) -> StorageProblem {
        match self.lacks_space.load(Ordering::Relaxed) {
            true => StorageProblem::NoSpace(Part::State),
            false => StorageProblem::Unrepaired(Part::State),
        }
    }

    async fn on_identity(&self, work: fn(&IdentityFiles) -> io::Result<()>) -> io::Result<()> {
        let identity = self.identity.clone();
        blocking(self.replica.is_simulated, move || work(&identity)).await
    }
}
