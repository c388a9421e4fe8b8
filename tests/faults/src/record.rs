//! What a run leaves behind: `history.jsonl` and `nemesis.jsonl`, a value a line.
//!
//! The first holds what clients asked and were told, and the witness; the second what was done to the
//! members and what became of it. The verdict is a function of these two and nothing else. Times are
//! microseconds since the run began.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use holdfast_client_tests::moment;
use holdfast_rules::watches::Record;
use holdfast_rules::{Call, Change, Outcome, Request};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cell::{Fault, Setup};
use crate::witness::Witnessed;

pub const HISTORY: &str = "history.jsonl";
pub const NEMESIS: &str = "nemesis.jsonl";

/// One line of the history.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Line {
    /// A call that counts as load.
    Call(Call),
    /// A call that is checked but is no load: a message to an observer, or a put within [`Line::Wrote`].
    Uncounted(Call),
    /// One revision as the witnesses of all members tell it.
    Revision(Witnessed),
    /// One revision as this member tells it, which another does not tell so.
    Differs { member: usize, witnessed: Witnessed },
    /// What one watch was told, and whether it is the witness of `watch`.
    Watched { witness: bool, record: Record },
    /// One turn of a writer of `watch`.
    Wrote(Span),
    /// The revision that nothing follows in `watch`, and how soon all watches had seen it.
    End { revision: i64, compacted: i64, caught_up_ms: u64 },
    /// A client was told what it cannot go on with, or waited in vain for what had to come.
    Failed { what: String },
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
    /// What the witness tells of one revision.
    pub fn witnessed(&self) -> Option<&Witnessed> {
        if let Line::Revision(witnessed) = self { Some(witnessed) } else { None }
    }

    /// The call that this line is about.
    pub fn span(&self) -> Option<Span> {
        match self {
            // Not an RPC.
            Line::Call(Call { request: Request::Work { .. }, .. }) => None,
            Line::Call(call) => Some(Span {
                member: call.member,
                began: call.began,
                ended: call.ended,
                outcome: call.outcome(),
            }),
            Line::Wrote(span) => Some(*span),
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

/// One line of what was done to the members.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Deed {
    #[serde(with = "moment")]
    pub at: Instant,
    pub what: What,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum What {
    /// The first line.
    Setup(Setup),
    /// From here to the first fault nothing is wrong.
    Quiet,
    /// Why this fault cannot be had with this program or on this machine.
    Impossible {
        why: String,
    },
    /// A fault is about to be there: all limits count from its end.
    Begins {
        fault: Fault,
        leader: usize,
    },
    /// It was done to these.
    Began {
        targets: Vec<usize>,
        how: String,
    },
    /// What shows that the fault is there.
    TookHold {
        by: String,
    },
    DidNotTakeHold {
        why: String,
    },
    /// This many of the members that should serve meanwhile do, and how many should.
    Meanwhile {
        serving: usize,
        should: usize,
        limit_ms: u64,
    },
    /// The power of so many members was cut, and so many of them lost what they had not synced.
    PowerLost {
        members: usize,
        lost: usize,
    },
    /// These files were damaged while their member was down; whether its start was refused.
    Damaged {
        files: Vec<String>,
        refused: bool,
    },
    Healed {
        how: String,
    },
    /// All members serve again.
    Serving,
    /// These do not, though they had this much time.
    NotServing {
        members: Vec<usize>,
        limit_ms: u64,
    },
    /// Whom a member takes for the leader, when that changes.
    Leads {
        by: usize,
        leader: Option<usize>,
        term: u64,
    },
    /// The hash of the whole store at a revision, from each member, and how far its history was compacted:
    /// `None` for no answer.
    Hashes {
        revision: i64,
        hashes: Vec<Option<(u32, i64)>>,
    },
    /// Nothing more is done; clients end.
    Over,
}

/// Whether all members told a hash, and of histories that are compacted alike: others differ for no
/// fault.
pub fn comparable(hashes: &[Option<(u32, i64)>]) -> bool {
    let compacted = |hash: &Option<(u32, i64)>| hash.map(|(_, compacted)| compacted);
    hashes.iter().all(|hash| hash.is_some() && compacted(hash) == compacted(&hashes[0]))
}

/// Whether two members have other contents, compacted alike.
pub fn apart(hashes: &[Option<(u32, i64)>]) -> bool {
    let witnessed: Vec<(u32, i64)> = hashes.iter().copied().flatten().collect();
    witnessed.iter().any(|a| witnessed.iter().any(|b| a.1 == b.1 && a.0 != b.0))
}

/// The deeds, written as they are done.
pub struct Deeds {
    file: Mutex<File>,
}

impl Deeds {
    pub fn create(dir: &Path) -> Result<Deeds, String> {
        let path = dir.join(NEMESIS);
        let file = File::create(&path).map_err(|e| format!("{}: {e}", path.display()))?;
        Ok(Deeds { file: Mutex::new(file) })
    }

    pub fn note(&self, what: What) {
        let deed = Deed { at: Instant::now(), what };
        let mut line = serde_json::to_string(&deed).expect("it is plain data");
        line.push('\n');
        let mut file = self.file.lock().expect("noting does not panic");
        file.write_all(line.as_bytes()).expect("the record can be written");
    }
}

/// Writes a value a line.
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
    let complaint = |e: String| format!("{}: {e}", path.display());
    let file = File::open(path).map_err(|e| complaint(e.to_string()))?;
    let line = |(n, line): (usize, std::io::Result<String>)| {
        let line = line.map_err(|e| complaint(e.to_string()))?;
        serde_json::from_str(&line).map_err(|e| complaint(format!("line {}: {e}", n + 1)))
    };
    BufReader::new(file).lines().enumerate().map(line).collect()
}

/// From the beginning of a fault to when all served again, for each of them.
pub fn faults(deeds: &[Deed]) -> Vec<(Fault, Instant, Instant)> {
    let mut faults = Vec::new();
    let mut open: Option<(Fault, Instant)> = None;
    for deed in deeds {
        match &deed.what {
            What::Begins { fault, .. } => open = Some((*fault, deed.at)),
            What::Serving | What::NotServing { .. } | What::Over => {
                if let Some((fault, began)) = open.take() {
                    faults.push((fault, began, deed.at));
                }
            }
            _ => {}
        }
    }
    if let (Some((fault, began)), Some(last)) = (open, deeds.last()) {
        faults.push((fault, began, last.at));
    }
    faults
}

/// A duration in whole milliseconds.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).expect("no run is that long")
}
