//! The record of a run: `history.jsonl` and `nemesis.jsonl`, with one JSON value per line.
//!
//! The first holds the calls and the witness, the second the faults and their effects. The verdict depends only on
//! the record. Times count from the start of the run, in microseconds where they are plain numbers.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use holdfast_e2e::timestamp;
use holdfast_rules::agreement::KvHash;
use holdfast_rules::tenures::Tenure;
use holdfast_rules::watches::Record;
use holdfast_rules::{Call, Change, Outcome};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cell::{Fault, Setup};
use crate::company::entries::{self, Entry};
use crate::witness::Witnessed;
use crate::workloads::command::{Disturbance, Job};
use crate::workloads::once::{Attempt, Caller};
use holdfast_e2e::contention::Contention;

pub const HISTORY: &str = "history.jsonl";
pub const NEMESIS: &str = "nemesis.jsonl";

/// One line of the history.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Line {
    /// A call that counts as load.
    Call(Call),
    /// A call that is checked but does not count as load: a message to an observer, or a put within
    /// [`Line::Wrote`].
    Uncounted(Call),
    /// A revision that all members report identically.
    Revision(Witnessed),
    /// One member's version of a revision on which the members disagree.
    Differs { member: usize, witnessed: Witnessed },
    /// The responses of one watch of the `watch` workload, and whether it is a witness.
    Watched { witness: bool, record: Record },
    /// One iteration of a writer in the `watch` workload.
    Wrote(Span),
    /// The final revision of `watch`, and how soon all watches reached it.
    End { revision: i64, compacted: i64, caught_up_ms: u64 },
    /// A job of the `command` workload.
    Job(Job),
    /// The wrapper of such a job was disturbed.
    Disturbed(Disturbance),
    /// A long hold of the `holders` workload.
    Tenure(Tenure),
    /// A call of the `once` workload.
    Once(Caller),
    /// An entry of the `company` workload.
    Company(Entry),
    /// No lock client of this kind has had a grant.
    NeverGranted { kind: String },
    /// One lock and unlock of a name that no other client wants. It does not count as load.
    Uncontended(Span),
    /// A client received an unusable response.
    Failed { what: String },
    /// A client timed out on a required response.
    Late { what: String },
}

/// When a call was made, and how it ended.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Span {
    pub member: Option<usize>,
    pub began: Duration,
    pub ended: Duration,
    pub outcome: Outcome,
}

impl Line {
    /// The revision in this line, if all members agree on it.
    pub fn witnessed(&self) -> Option<&Witnessed> {
        if let Line::Revision(witnessed) = self { Some(witnessed) } else { None }
    }

    /// The call that this line is about.
    pub fn span(&self) -> Option<Span> {
        match self {
            Line::Call(call) if !call.request.is_sent() => None,
            Line::Call(call) => Some(Span {
                member: call.member,
                began: call.began,
                ended: call.ended,
                outcome: call.outcome(),
            }),
            Line::Wrote(span) => Some(*span),
            Line::Job(Job { began, ended, .. })
            | Line::Once(Caller { attempt: Some(Attempt { began, ended, .. }), .. }) => {
                Some(Span { member: None, began: *began, ended: *ended, outcome: Outcome::Done })
            }
            Line::Company(Entry::Call(entries::Call { work: Some(_), period, .. })) => {
                let (began, ended) = (period.began, period.ended);
                Some(Span { member: None, began, ended, outcome: Outcome::Done })
            }
            _ => None,
        }
    }
}

/// All calls in a history.
pub fn calls(lines: &[Line]) -> Vec<Call> {
    let calls = lines.iter().filter_map(|line| match line {
        Line::Call(call) | Line::Uncounted(call) => Some(call.clone()),
        _ => None,
    });
    calls.collect()
}

/// The witnessed changes under `prefix`.
pub fn changes(lines: &[Line], prefix: &str) -> Vec<Change> {
    let changes = lines.iter().filter_map(Line::witnessed).flat_map(|revision| &revision.changes);
    changes.filter(|change| change.key.starts_with(prefix)).cloned().collect()
}

/// When each revision was first witnessed.
pub fn seen(lines: &[Line]) -> BTreeMap<i64, Duration> {
    lines
        .iter()
        .filter_map(Line::witnessed)
        .map(|witnessed| (witnessed.revision, witnessed.first_seen()))
        .collect()
}

/// One line of the nemesis log.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Event {
    #[serde(with = "timestamp")]
    pub at: Instant,
    pub kind: EventKind,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    /// The first line.
    Setup(Setup),
    /// The start of the period without faults.
    Baseline,
    /// The fault cannot be injected with this program or on this machine.
    InjectionFailed {
        reason: String,
    },
    /// A fault is about to start. All time limits restart when it ends.
    Injecting {
        fault: Fault,
        leader: usize,
    },
    /// The fault was injected into these members.
    Injected {
        targets: Vec<usize>,
        description: String,
    },
    /// The evidence that the fault took effect.
    Confirmed {
        by: String,
    },
    Unconfirmed {
        reason: String,
    },
    /// How many members serve during the fault, and how many should.
    Availability {
        serving: usize,
        required: usize,
        limit_ms: u64,
    },
    /// How many members lost power, and how many of them lost unsynced data.
    PowerLost {
        members: usize,
        lost: usize,
    },
    /// These files were damaged while their member was down. `refused` is set if it then refused to
    /// start.
    Damaged {
        files: Vec<String>,
        refused: bool,
        /// The member ran a release instead of the program under test.
        #[serde(default)]
        released: bool,
    },
    /// Something has happened among the users of `company`. The description has the evidence.
    Incident {
        description: String,
    },
    /// A round of the floods of a soak has ended.
    Flooded {
        evidence: Vec<String>,
    },
    /// A promise that the fault itself checks was not kept in time.
    Broken {
        what: String,
    },
    Healed {
        description: String,
    },
    /// All members serve again.
    Serving,
    /// These members did not serve within the limit.
    NotServing {
        members: Vec<usize>,
        limit_ms: u64,
    },
    /// A member reports a new leader or term.
    LeaderChanged {
        by: usize,
        leader: Option<usize>,
        term: u64,
    },
    /// Each member's hash of the store at `revision`, with its compaction revision; `None` if it did not respond.
    Hashes {
        revision: i64,
        hashes: Vec<Option<KvHash>>,
    },
    /// What other programs have taken of the machine.
    Contention(Contention),
    /// The faults are over and the clients stop.
    Finished,
}

/// The parameters of the run that `events` record.
pub fn setup(events: &[Event]) -> Result<&Setup, String> {
    let setup = events.iter().find_map(|event| match &event.kind {
        EventKind::Setup(setup) => Some(setup),
        _ => None,
    });
    setup.ok_or_else(|| "the record has no setup line".to_owned())
}

/// Whether all members returned a hash with the same compaction revision. Other hashes differ legitimately.
pub fn comparable(hashes: &[Option<KvHash>]) -> bool {
    let compacted = |hash: &Option<KvHash>| hash.map(|(_, compacted)| compacted);
    hashes.iter().all(|hash| hash.is_some() && compacted(hash) == compacted(&hashes[0]))
}

/// The nemesis log, written as events happen.
pub struct EventLog {
    file: Mutex<File>,
}

impl EventLog {
    pub fn create(dir: &Path) -> Result<EventLog, String> {
        let path = dir.join(NEMESIS);
        let file = File::create(&path).map_err(|e| format!("{}: {e}", path.display()))?;
        Ok(EventLog { file: Mutex::new(file) })
    }

    pub fn record(&self, kind: EventKind) {
        let event = Event { at: Instant::now(), kind };
        let mut line = serde_json::to_string(&event).expect("serializable");
        line.push('\n');
        let mut file = self.file.lock().expect("not poisoned");
        file.write_all(line.as_bytes()).expect("the record can be written");
    }
}

/// Writes one value per line.
pub fn write<T: Serialize>(path: &Path, values: &[T]) -> Result<(), String> {
    let io = |e: std::io::Error| format!("{}: {e}", path.display());
    let mut file = BufWriter::new(File::create(path).map_err(io)?);
    for value in values {
        serde_json::to_writer(&mut file, value).map_err(|e| io(e.into()))?;
        file.write_all(b"\n").map_err(io)?;
    }
    file.flush().map_err(io)
}

/// Reads what [`write`] wrote.
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>, String> {
    let message = |e: String| format!("{}: {e}", path.display());
    let file = File::open(path).map_err(|e| message(e.to_string()))?;
    let line = |(n, line): (usize, std::io::Result<String>)| {
        let line = line.map_err(|e| message(e.to_string()))?;
        serde_json::from_str(&line).map_err(|e| message(format!("line {}: {e}", n + 1)))
    };
    BufReader::new(file).lines().enumerate().map(line).collect()
}

/// Each fault, from its start until all members served again.
pub fn faults(events: &[Event]) -> Vec<(Fault, Instant, Instant)> {
    let mut faults = Vec::new();
    let mut open: Option<(Fault, Instant)> = None;
    for event in events {
        match &event.kind {
            EventKind::Injecting { fault, .. } => open = Some((*fault, event.at)),
            EventKind::Serving | EventKind::NotServing { .. } | EventKind::Finished => {
                if let Some((fault, began)) = open.take() {
                    faults.push((fault, began, event.at));
                }
            }
            _ => {}
        }
    }
    if let (Some((fault, began)), Some(last)) = (open, events.last()) {
        faults.push((fault, began, last.at));
    }
    faults
}

/// A duration in whole milliseconds.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).expect("no run is that long")
}
