//! What a run of `company` records: the calls with their real work, what has hit the callers, and the cluster's account.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::TTL;

/// The default TTL of `holdfast lock --once`.
const TTL_OF_COMMAND_ONCE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Entry {
    Call(Call),
    Write(Write),
    Hit(Hit),
    /// From the first write that filled the store until its alarm had ended.
    FullStore(Period),
    Row(Row),
    Run(Run),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Period {
    pub began: Duration,
    pub ended: Duration,
}

/// One request for a lock, a term or a job, from the caller's side.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Call {
    /// The machine, which is also the owner of its places. A restarted one has another name.
    pub caller: String,
    pub kind: Kind,
    pub name: String,
    /// The id, in a call of `once`.
    pub id: Option<String>,
    #[serde(flatten)]
    pub period: Period,
    pub work: Option<Work>,
    /// By the names in `tests/clients/README.md`.
    pub error: Option<String>,
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Rust,
    Threads,
    Asyncio,
    Go,
    Node,
    Java,
    Command,
    Etcd,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Work {
    pub token: i64,
    /// The number that the work of `once` has received.
    pub attempt: Option<u32>,
    pub fate: Fate,
    #[serde(flatten)]
    pub period: Period,
}

/// How work has really ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fate {
    /// It has had its whole effect.
    Finished,
    Failed,
    /// It was cancelled because its program asked for that.
    Stopped,
    /// It was cancelled for any other reason.
    Lost,
    Killed,
}

/// A write that is fenced by the lock `name` with `token`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Write {
    pub name: String,
    pub token: i64,
    #[serde(flatten)]
    pub period: Period,
    /// The error, unless it was acknowledged.
    pub refusal: Option<String>,
}

/// An event that has struck one caller.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Hit {
    pub what: Blow,
    pub caller: String,
    /// For a revocation, the lock whose holder had the lease.
    pub name: Option<String>,
    #[serde(flatten)]
    pub period: Period,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Blow {
    Shutdown,
    Kill,
    Pause,
    Revoke,
}

/// A past holder in the cluster's history of a lock.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Row {
    pub name: String,
    pub token: i64,
    /// Whether `holdfast locks history` shows it as a loss.
    pub is_loss: bool,
    pub how: String,
}

/// The record of an id of `once`, at the end of the run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Run {
    pub name: String,
    pub id: String,
    pub record: Record,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record {
    pub state: State,
    pub attempt: u32,
    pub owner: String,
    pub token: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Started,
    Succeeded,
    Failed,
}

impl Entry {
    /// Makes the times of a script's entry count from `origin`.
    pub fn count_from(&mut self, origin: Duration) {
        let periods = match self {
            Entry::Call(Call { period, work, .. }) => {
                [Some(period), work.as_mut().map(|work| &mut work.period)]
            }
            Entry::Write(Write { period, .. })
            | Entry::Hit(Hit { period, .. })
            | Entry::FullStore(period) => [Some(period), None],
            Entry::Row(_) | Entry::Run(_) => [None, None],
        };
        for period in periods.into_iter().flatten() {
            period.began -= origin;
            period.ended -= origin;
        }
    }
}

impl Period {
    /// From `began` until now.
    pub fn since(began: Duration) -> Period {
        Period { began, ended: holdfast_e2e::timestamp::now() }
    }

    pub fn at(moment: Duration) -> Period {
        Period { began: moment, ended: moment }
    }

    pub fn length(self) -> Duration {
        self.ended.saturating_sub(self.began)
    }

    pub fn extended(self, by: Duration) -> Period {
        Period { ended: self.ended + by, ..self }
    }

    pub fn overlaps(self, other: Period) -> bool {
        self.began <= other.ended && other.began <= self.ended
    }
}

impl fmt::Debug for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3} to {:.3} s", self.began.as_secs_f64(), self.ended.as_secs_f64())
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the call of {} for {}", self.caller, self.name)?;
        self.id.iter().try_for_each(|id| write!(f, " with the id {id}"))?;
        write!(f, ", from {:?}", self.period)?;
        if let Some(Work { token, fate, period, .. }) = &self.work {
            write!(f, ", which worked with token {token} from {period:?} ({fate:?})")?;
        }
        self.error
            .iter()
            .try_for_each(|error| write!(f, ", and failed as {error}: {}", self.message))
    }
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Write { name, token, period, .. } = self;
        write!(f, "a write under {name} with token {token}, from {period:?}")
    }
}

impl Call {
    pub fn ttl(&self) -> Duration {
        if self.kind == Kind::Command && self.id.is_some() { TTL_OF_COMMAND_ONCE } else { TTL }
    }

    /// The time before its work, or all of a call without work.
    pub fn wait(&self) -> Period {
        let ended = self.work.as_ref().map_or(self.period.ended, |work| work.period.began);
        Period { ended, ..self.period }
    }

    pub fn has_error(&self, error: &str) -> bool {
        self.error.as_deref() == Some(error)
    }
}

impl Kind {
    pub const ALL: [Kind; 8] = [
        Kind::Rust,
        Kind::Threads,
        Kind::Asyncio,
        Kind::Go,
        Kind::Node,
        Kind::Java,
        Kind::Command,
        Kind::Etcd,
    ];

    /// Whether all locks of such a machine have one lease.
    pub fn has_one_lease(self) -> bool {
        matches!(self, Kind::Rust | Kind::Threads | Kind::Asyncio | Kind::Go)
    }
}
