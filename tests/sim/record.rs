//! The record of a run: the input of the rules, and a trace whose hash identifies the run.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use holdfast_rules::membership::{self, Assumptions};
use holdfast_rules::watches::{self, Event, Step, WatchSpec, Witness};
use holdfast_rules::{Call, Change, History, Request, Response, polls, runs};

use crate::client::now;
use crate::member;
use crate::timeline::Timeline;
use crate::workloads::{ORDINARY_PREFIX, Polls, THIN_PREFIX, Thin};

/// One stream of a watcher on one member.
#[derive(Debug)]
pub struct WatchStream {
    pub spec: WatchSpec,
    pub from: i64,
    pub responses: Vec<Vec<Event>>,
    pub began: Duration,
    pub ended: Duration,
}

/// The history of the store, as far as the witness has received it.
#[derive(Debug, Default)]
pub struct Witnessed {
    pub changes: Vec<Change>,
}

impl Witnessed {
    pub fn revision(&self) -> i64 {
        self.changes.last().map_or(1, |change| change.revision)
    }
}

/// Shared by all simulated hosts, which run on one thread.
#[derive(Default)]
pub struct Record {
    pub calls: RefCell<Vec<Call>>,
    pub witnessed: RefCell<Witnessed>,
    pub watch_streams: RefCell<Vec<WatchStream>>,
    pub polls: RefCell<Polls>,
    pub thin: RefCell<Thin>,
    /// Set once authentication is on.
    pub has_logins: Cell<bool>,
    /// When a client first received each revision, in a header or an event.
    pub revisions_seen: RefCell<BTreeMap<i64, Duration>>,
    /// When each term acknowledged its first write.
    pub terms_seen: RefCell<BTreeMap<u64, Duration>>,
    /// The start of each fault, and the deadline for recovery.
    pub faults: RefCell<Vec<(Duration, Duration)>>,
    /// When a majority was down, without the election timeout in which a leader cannot notice that.
    pub outages: RefCell<Vec<(Duration, Duration)>>,
    /// The time in which every member certainly reached a leader with a quorum.
    pub reachable: Cell<Option<(Duration, Duration)>>,
    /// When a member's process stopped, or its removal may have begun.
    pub stops: RefCell<Vec<(usize, Duration)>>,
    /// When the disk of a member became full.
    pub full_disks: RefCell<Vec<(usize, Duration)>>,
    /// The last observed Raft leader.
    pub leader: Cell<Option<usize>>,
    /// Set from the promotion of the extra member until its removal is requested.
    pub extra_is_voter: Cell<bool>,
    /// Set after the last fault; it stops membership changes and leadership transfers. A new leader could depend on
    /// connections that are still dead although all members have served.
    pub faults_over: Cell<bool>,
    /// Stops the workloads.
    pub stopping: Cell<bool>,
    /// The final revision, which all members and watchers must reach.
    pub last_revision: Cell<Option<i64>>,
    pub violations: RefCell<Vec<String>>,
    trace: RefCell<String>,
}

impl Record {
    pub fn log(&self, text: &str) {
        let at = turmoil::sim_elapsed().unwrap_or_default();
        self.log_at(at, text);
    }

    pub fn log_at(&self, at: Duration, text: &str) {
        writeln!(self.trace.borrow_mut(), "{:>10.3} {text}", at.as_secs_f64() * 1e3)
            .expect("writing to a string");
    }

    /// Records that `member` need not respond to the calls that are open now.
    pub fn record_stop(&self, member: usize) {
        self.stops.borrow_mut().push((member, now()));
    }

    /// Records a call and returns its index in `calls`.
    pub fn push(&self, call: Call) -> usize {
        let mut calls = self.calls.borrow_mut();
        calls.push(call);
        calls.len() - 1
    }

    pub fn observe_revision(&self, revision: i64) {
        keep_earliest(&mut self.revisions_seen.borrow_mut(), revision);
    }

    pub fn observe_term(&self, term: u64) {
        keep_earliest(&mut self.terms_seen.borrow_mut(), term);
    }

    /// Checks the record up to `now` against all rules, and returns the first violation of each.
    pub fn check(&self, founders: usize, now: Duration) -> Result<(), String> {
        let witnessed = self.witnessed.borrow();
        let witness = Witness::from_changes(&witnessed.changes).map_err(|v| v.to_string())?;
        let mut calls = self.calls.borrow().clone();
        for call in &mut calls {
            // A response that is ahead of the witness cannot be checked.
            if call.response.revision() > Some(witnessed.revision()) {
                call.response = Response::Unknown;
            }
        }
        // The keys that Lock creates have no value. The writes of thin clients and ordinary programs have their own rules.
        let history = History::new(&calls, &witnessed.changes).with_untracked(|change| {
            let is_thin = change.key.starts_with(THIN_PREFIX);
            match change.deleted {
                _ if change.key.starts_with(ORDINARY_PREFIX) => true,
                true => is_thin && change.key.contains(".once/"),
                false => is_thin || change.value.is_empty(),
            }
        });
        let timeline = Timeline::new(self, now);
        let (mut violations, mut rules) =
            (holdfast_rules::check(&history, &timeline).1, BTreeSet::new());
        let mut holds = self.polls.borrow().holds.clone();
        holds.retain(|hold| hold.token <= witnessed.revision());
        violations.extend(polls::check(&holds, &history, &timeline).err());
        if self.last_revision.get().is_some_and(|last| last <= witnessed.revision()) {
            let parse = |value: &str| serde_json::from_str(value).ok();
            match runs::check(&self.thin.borrow().runs, &history, &timeline, parse) {
                Ok(0) => {}
                Ok(taken_back) => self.log_at(now, &format!("{taken_back} starts were taken back")),
                Err(violation) => violations.push(violation),
            }
        }
        violations.retain(|violation| rules.insert(violation.rule));
        if !violations.is_empty() {
            return Err(violations
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join("\nand "));
        }
        let founders: Vec<String> = (0..founders).map(member::peer_url).collect();
        let assumptions =
            Assumptions { permanent_voters: &founders, learners_start: true, final_lists: 0 };
        membership::check(&calls, assumptions).map_err(|mut found| found.swap_remove(0))?;
        self.check_watches(&witness, &timeline)
    }

    fn check_watches(&self, witness: &Witness, timeline: &Timeline) -> Result<(), String> {
        let (calls, last) = (self.calls.borrow(), self.witnessed.borrow().revision());
        let compactions = calls.iter().filter_map(|call| match call.request {
            Request::Compact { revision } => Some(revision),
            _ => None,
        });
        let compacted = compactions.max().unwrap_or(0);
        for WatchStream { spec, from, responses, began, ended } in
            self.watch_streams.borrow().iter()
        {
            let mut record = watches::Record::new(spec.clone());
            record.steps.push(Step::Began { from: *from });
            let mut due = witness.due(timeline, *began, *ended);
            for mut events in responses.iter().cloned() {
                // An event that is ahead of the witness cannot be checked, but all earlier ones must precede it.
                if events.iter().any(|event| event.change.revision > last) {
                    events.retain(|event| event.change.revision <= last);
                    due = last;
                }
                record.steps.push(Step::Events { events, fragment: false, compacted });
            }
            record.check(witness, due).map_err(|broken| {
                format!("{broken}: {spec:?} from {from}, {began:?} to {ended:?}")
            })?;
        }
        Ok(())
    }

    /// Records a violation, which aborts the run.
    pub fn violation(&self, text: String) {
        self.log(&format!("VIOLATION {text}"));
        self.violations.borrow_mut().push(text);
    }

    pub fn trace(&self) -> String {
        self.trace.borrow().clone()
    }

    /// FNV-1a of the trace.
    pub fn trace_hash(&self) -> u64 {
        let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        self.trace.borrow().bytes().fold(0xcbf2_9ce4_8422_2325, step)
    }
}

/// Hosts take turns within a tick, so a later call may see an earlier time.
fn keep_earliest<K: Ord>(times: &mut BTreeMap<K, Duration>, key: K) {
    let time = times.entry(key).or_insert(Duration::MAX);
    *time = now().min(*time);
}
