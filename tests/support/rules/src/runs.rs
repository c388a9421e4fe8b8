//! The records of `once` agree with their locks, and with the answers to callers over plain HTTP.
//!
//! 1. Only the holder of its lock writes a record, so a result precedes the release.
//! 2. Attempts count up to the limit, one for each place. A result follows its own start, and no attempt a success.
//! 3. A caller works only with a recorded start, which stays as long as it works.
//! 4. A recorded result is the one that its caller has offered. A confirmed one is recorded, and stays for the retention.
//! 5. `done` needs a success, and `exhausted` the last attempt.
//! 6. Without a crash, a loss or an outage, the attempts used equal the work begun. So a start is taken back if its
//!    caller has given up before the work, and only then.

use std::time::Duration;

use serde::Deserialize;

use crate::{Environment, Generation, History, Rule, Violation, queue_of};

const SEPARATOR: &str = ".once/";
/// The part of a retention that must pass on the test's clock, from which those of members drift.
const TRUSTED: f64 = 0.99;

/// What the callers of a run have received.
#[derive(Debug, Clone, Default)]
pub struct Runs {
    pub jobs: Vec<Job>,
    pub works: Vec<Work>,
    /// The keys of the records for which a caller has received `done`.
    pub done: Vec<String>,
    pub exhausted: Vec<String>,
    pub withdrawals: Vec<Withdrawal>,
}

/// A call that has given up before its work, while no crash, loss or outage kept it from taking its start back.
#[derive(Debug, Clone)]
pub struct Withdrawal {
    /// No other call has it.
    pub owner: String,
    /// A later start is that of a delayed copy of its request, which counts as a crash.
    pub at: Duration,
}

/// The terms of all callers of one name.
#[derive(Debug, Clone)]
pub struct Job {
    pub name: String,
    pub attempts: u32,
    pub retention: Option<Duration>,
}

/// A grant, for which its caller has worked.
#[derive(Debug, Clone)]
pub struct Work {
    pub key: String,
    pub token: i64,
    pub attempt: u32,
    /// The end of the work or of its validity, whichever was first.
    pub ended: Duration,
    /// The result, which the caller has sent after `ended`. `None` for a crash.
    pub offered: Option<State>,
    pub is_confirmed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Record {
    pub state: State,
    pub attempt: u32,
    pub owner: String,
    pub token: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Started,
    Succeeded,
    Failed,
}

/// One life of the key of a record.
struct Life<'a> {
    job: &'a Job,
    key: &'a str,
    /// With their revisions.
    records: Vec<(i64, Record)>,
    deleted: Option<i64>,
}

/// Returns the first violation, or else the number of starts that were taken back. `parse` reads a record, and `history` must have all writes that `runs` has seen.
pub fn check(
    runs: &Runs,
    history: &History,
    environment: &dyn Environment,
    parse: impl Fn(&str) -> Option<Record>,
) -> Result<usize, Violation> {
    let (mut lives, mut taken_back) = (Vec::new(), 0);
    for Generation { key, puts, deleted, .. } in &history.generations {
        let name = key.split_once(SEPARATOR).map(|(name, _)| name);
        let Some(job) = runs.jobs.iter().find(|job| Some(job.name.as_str()) == name) else {
            continue;
        };
        let records = puts.iter().map(|put| Some((put.revision, parse(&put.value)?)));
        let records = records.collect::<Option<Vec<_>>>();
        let records = records.ok_or_else(|| broken(format!("{key} is unreadable: {puts:?}")))?;
        let mut life = Life { job, key, records, deleted: *deleted };
        taken_back += remove_unused_starts(&mut life, history, &runs.works);
        if !life.records.is_empty() {
            lives.push(life);
        }
    }
    for life in &lives {
        check_fences(life, history)?;
        check_sequence(life, &runs.works)?;
        check_withdrawals(life, &runs.withdrawals, environment)?;
        check_results(life, &runs.works)?;
        check_end(life, &runs.works, environment)?;
    }
    check_answers(runs, &lives).map(|()| taken_back)
}

/// The token of the holder of the lock at `revision`.
fn holder_at(life: &Life, history: &History, revision: i64) -> Option<i64> {
    let mut places = history.generations.iter().filter(|it| it.exists_at(revision));
    places.find(|place| queue_of(place.key) == Some(&life.job.name)).map(|holder| holder.created)
}

/// Removes each start without work that its holder has undone, and the write that did so. Returns their number. The
/// other rules then judge any further write.
fn remove_unused_starts(life: &mut Life, history: &History, works: &[Work]) -> usize {
    let is_unused = |life: &Life, start: &Record, undone_at: i64| {
        start.state == State::Started
            && work_of(life, start, works).is_none()
            && holder_at(life, history, undone_at) == Some(start.token)
    };
    let mut count = 0;
    for (revision, next) in std::mem::take(&mut life.records) {
        // After a compaction, a member restores only the number of the attempt.
        let restores = |earlier: &Record| {
            next == *earlier || next.token == 0 && next.attempt == earlier.attempt
        };
        match &life.records[..] {
            [.., (_, earlier), (_, start)]
                if restores(earlier) && is_unused(life, start, revision) =>
            {
                life.records.pop();
                count += 1;
            }
            _ => life.records.push((revision, next)),
        }
    }
    if let ([(_, start)], Some(deleted)) = (&life.records[..], life.deleted)
        && is_unused(life, start, deleted)
    {
        life.records.clear();
        count += 1;
    }
    count
}

fn check_withdrawals(
    life: &Life,
    withdrawals: &[Withdrawal],
    environment: &dyn Environment,
) -> Result<(), Violation> {
    for (revision, record) in &life.records {
        let began = environment.committed_by(*revision);
        if withdrawals.iter().any(|it| it.owner == record.owner && began <= it.at) {
            return Err(broken(format!("{} counts {record:?}, whose work never began", life.key)));
        }
    }
    Ok(())
}

fn check_fences(life: &Life, history: &History) -> Result<(), Violation> {
    for (revision, record) in &life.records {
        if holder_at(life, history, *revision) != Some(record.token) {
            let details = format!("{} became {record:?} at {revision} without its lock", life.key);
            return Err(Rule::Fencing.violated(details));
        }
    }
    Ok(())
}

fn check_sequence(life: &Life, works: &[Work]) -> Result<(), Violation> {
    let mut last = None::<&Record>;
    for (revision, next) in &life.records {
        let follows = match (last, next.state) {
            // A holder writes its own record again if that has expired.
            (None, _) if life.job.retention.is_some() => true,
            (None, state) => state == State::Started && next.attempt == 1,
            (Some(last), State::Started) => {
                // After a loss, a library takes over its own unused start.
                let may_take_over =
                    last.owner == next.owner && work_of(life, last, works).is_none();
                last.state != State::Succeeded
                    && last.token < next.token
                    && (last.attempt + 1 == next.attempt
                        || may_take_over && last.attempt == next.attempt)
            }
            (Some(last), _) => *last == Record { state: State::Started, ..next.clone() },
        };
        if !follows || next.attempt > life.job.attempts {
            return Err(broken(format!(
                "{} went from {last:?} to {next:?} at {revision}",
                life.key
            )));
        }
        last = Some(next);
    }
    Ok(())
}

fn check_results(life: &Life, works: &[Work]) -> Result<(), Violation> {
    for (revision, record) in life.records.iter().filter(|(_, it)| it.state != State::Started) {
        if work_of(life, record, works).is_none_or(|work| work.offered != Some(record.state)) {
            return Err(broken(format!("no caller has offered {record:?} at {revision}")));
        }
    }
    Ok(())
}

fn check_end(life: &Life, works: &[Work], environment: &dyn Environment) -> Result<(), Violation> {
    let Some(revision) = life.deleted else { return Ok(()) };
    let Some(retention) = life.job.retention else {
        return Err(broken(format!("{} has no retention, and ended at {revision}", life.key)));
    };
    let (_, last) = life.records.last().expect("a life begins with a put");
    let Some(work) = work_of(life, last, works) else { return Ok(()) };
    let due = match last.state {
        State::Started => work.ended,
        _ => work.ended + retention.mul_f64(TRUSTED),
    };
    let deleted = environment.committed_by(revision);
    if deleted < due {
        return Err(Rule::Lasting.violated(format!("{last:?} had ended by {deleted:?}: {work:?}")));
    }
    Ok(())
}

fn check_answers(runs: &Runs, lives: &[Life]) -> Result<(), Violation> {
    let has = |key: &str, is_wanted: &dyn Fn(&Job, &Record) -> bool| {
        let mut lives = lives.iter().filter(|life| life.key == key);
        lives.any(|life| life.records.iter().any(|(_, record)| is_wanted(life.job, record)))
    };
    for work in &runs.works {
        let result = work.offered.filter(|_| work.is_confirmed);
        for state in [State::Started].into_iter().chain(result) {
            let wanted = (state, work.attempt, work.token);
            if !has(&work.key, &|_, it| (it.state, it.attempt, it.token) == wanted) {
                return Err(broken(format!("the record was never {state:?}: {work:?}")));
            }
        }
    }
    if let Some(key) = runs.done.iter().find(|key| !has(key, &|_, it| it.state == State::Succeeded))
    {
        return Err(broken(format!("{key} was reported as done without a success")));
    }
    match runs.exhausted.iter().find(|key| !has(key, &|job, it| it.attempt == job.attempts)) {
        Some(key) => Err(broken(format!("{key} was reported as exhausted with an attempt left"))),
        None => Ok(()),
    }
}

fn work_of<'a>(life: &Life, record: &Record, works: &'a [Work]) -> Option<&'a Work> {
    works.iter().find(|work| work.key == life.key && work.token == record.token)
}

fn broken(details: String) -> Violation {
    Rule::Once.violated(details)
}
