//! The verdict on a run: a function of its record.
//!
//! Safety is always judged. Deadlines are judged only in a valid run on a machine that was not busy.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::time::{Duration, Instant};

use holdfast_e2e::timestamp::since_origin;
use holdfast_e2e::{holders, load, watchers};
use holdfast_rules::agreement::hashes_diverge;
use holdfast_rules::membership::{self, Assumptions};
use holdfast_rules::tenures::{self, DEFAULT_TTL, Outage};
use holdfast_rules::transactions::check_balances;
use holdfast_rules::{Call, History, Outcome, Summary, Violation, WallClock};
use serde::{Deserialize, Serialize};

use crate::cell::{Setup, Workload};
use crate::company::entries::Period;
use crate::company::{floods, rules};
use crate::record::{
    Event, EventKind, Line, calls, changes, comparable, faults, millis, seen, setup,
};
use crate::resources::{Sample, Usage, growth, usages};
use crate::workloads::{command, lease, libraries, member, once, txn};
use holdfast_e2e::promises;

/// The file that holds the judgement.
pub const VERDICT: &str = "verdict.json";

/// How soon all watches must reach the final revision. Two seconds are promised; the rest allows
/// for a machine that is busy with the run itself.
const CATCH_UP_LIMIT_MS: u64 = 8000;

/// Descriptors and disk space must not grow in a run of `company` that lasts at least this long. No other workload compacts.
pub const GROWTH_CHECK_SECONDS: u64 = 20 * 60;

/// A run of `company` has many faults; one in this many may fail to take effect.
const FAULTS_PER_TOLERATED_MISS: usize = 20;

/// The minimum number of adds, updates and removals in a valid run of `check_membership`.
const MIN_CHANGES: usize = 10;
/// The minimum number of expired leases in a valid run of `check_leases`.
const MIN_EXPIRIES: usize = 10;
/// The minimum number of grants to waiters, and of observed leaders, in a valid run of `check_locks`.
const MIN_HAND_OVERS: usize = 20;

/// The reported percentile of wake-up latencies. A busy machine causes outliers.
const WAKE_UP_PERCENTILE: usize = 95;

/// Path fragments of the files whose checksums Holdfast verifies at each start.
const CHECKSUMMED_FILES: [&str; 3] = ["member.json", "/state/", ".log"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// All promises were kept.
    Passed,
    /// A promise was broken.
    Violated,
    /// The run proves too little: the load was too low, a fault did not take effect, or a busy machine missed a deadline.
    Invalid,
}

impl Verdict {
    /// A violation counts even in an invalid run.
    pub fn of(violations: &[String], invalid: &[String]) -> Verdict {
        match (violations.is_empty(), invalid.is_empty()) {
            (false, _) => Verdict::Violated,
            (true, false) => Verdict::Invalid,
            (true, true) => Verdict::Passed,
        }
    }

    /// The exit code; 2 is that of a wrong command line, 4 of a run that could not be set up.
    pub fn code(self) -> u8 {
        match self {
            Verdict::Passed => 0,
            Verdict::Violated => 1,
            Verdict::Invalid => 3,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Verdict::Passed => "PASSED",
            Verdict::Violated => "VIOLATED",
            Verdict::Invalid => "INVALID",
        })
    }
}

/// The verdict and its reasons.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Judgement {
    pub verdict: Verdict,
    pub cell: String,
    pub seed: u64,
    /// Promises that were not kept.
    pub violations: Vec<String>,
    /// The reasons why the run is invalid.
    pub invalid: Vec<String>,
    /// The deadlines that an invalid run has missed.
    pub unjudged: Vec<String>,
    /// Whether other programs have taken too much of the machine.
    pub was_busy: bool,
    /// What else was measured, as sentences.
    pub facts: Vec<String>,
    /// The raw counters of the checkers. They are for debugging, so the report omits them.
    #[serde(default)]
    pub counters: Vec<String>,
    /// Acknowledged operations a second before the first fault.
    pub rate: f64,
    pub acknowledged: usize,
    pub faults: usize,
    /// What each member used, from the end of the warm-up on.
    #[serde(default)]
    pub resources: Vec<Usage>,
}

impl Judgement {
    /// Reads the judgement in `dir`; `None` if the run did not finish.
    pub fn read_from(dir: &Path) -> Option<Judgement> {
        serde_json::from_slice(&std::fs::read(dir.join(VERDICT)).ok()?).ok()
    }
}

/// Judges a record.
///
/// # Errors
///
/// If the record has no setup.
pub fn judge(lines: &[Line], events: &[Event], samples: &[Sample]) -> Result<Judgement, String> {
    let mut judge = Judge {
        setup: setup(events)?.clone(),
        lines,
        events,
        violations: Vec::new(),
        invalid: Vec::new(),
        facts: Vec::new(),
        counters: Vec::new(),
    };
    let (rate, acknowledged) = judge.check_load();
    let faults = judge.check_faults();
    judge.check_load_has_lasted();
    let resources = judge.check_resources(samples);
    judge.check_clients();
    judge.check_workload();
    let (unjudged, was_busy) = judge.excuse_deadlines();
    let Judge { setup, violations, invalid, facts, counters, .. } = judge;
    let verdict = Verdict::of(&violations, &invalid);
    let (cell, seed) = (setup.cell().to_string(), setup.seed);
    Ok(Judgement {
        verdict,
        cell,
        seed,
        violations,
        invalid,
        unjudged,
        was_busy,
        facts,
        counters,
        rate,
        acknowledged,
        faults,
        resources,
    })
}

struct Judge<'a> {
    setup: Setup,
    lines: &'a [Line],
    events: &'a [Event],
    violations: Vec<String>,
    invalid: Vec<String>,
    facts: Vec<String>,
    counters: Vec<String>,
}

impl Judge<'_> {
    /// Takes the missed deadlines out of the violations, unless the run can judge them. Returns those, and whether the
    /// machine was busy.
    fn excuse_deadlines(&mut self) -> (Vec<String>, bool) {
        let busy = self.events.iter().find_map(|event| match event.kind {
            EventKind::Contention(contention) => contention.excuse(),
            _ => None,
        });
        // This ends a run early. So it is the cause of what the run lacks, and would always excuse itself.
        let has_stopped_serving =
            self.events.iter().any(|event| matches!(event.kind, EventKind::NotServing { .. }));
        let is_excused = busy.is_some() || !self.invalid.is_empty() && !has_stopped_serving;
        let missed = self.violations.extract_if(.., |it| is_excused && promises::is_deadline(it));
        let (unjudged, was_busy) = (Vec::from_iter(missed), busy.is_some());
        match unjudged.is_empty() && self.invalid.is_empty() {
            true => self.facts.extend(busy),
            false => self.invalid.extend(busy),
        }
        (unjudged, was_busy)
    }

    fn is_company(&self) -> bool {
        self.setup.workload == Workload::Company
    }

    /// Checks the load, and returns the rate before the first fault and the number of acknowledged calls. Refusals
    /// do not count, because a broken cluster can refuse at any rate.
    fn check_load(&mut self) -> (f64, usize) {
        let baseline_start = self
            .events
            .iter()
            .find(|event| matches!(event.kind, EventKind::Baseline))
            .map(|event| event.at);
        let until = self.events.iter().find(|event| {
            matches!(
                event.kind,
                EventKind::Injecting { .. }
                    | EventKind::Finished
                    | EventKind::InjectionFailed { .. }
            )
        });
        let (mut acknowledged, mut in_baseline) = (0, 0);
        for span in self.lines.iter().filter_map(Line::span) {
            if span.outcome != Outcome::Done {
                continue;
            }
            acknowledged += 1;
            if let (Some(from), Some(until)) = (baseline_start, until) {
                in_baseline +=
                    usize::from((since_origin(from)..since_origin(until.at)).contains(&span.ended));
            }
        }
        let time = match (baseline_start, until) {
            (Some(from), Some(until)) => until.at.saturating_duration_since(from).as_secs_f64(),
            _ => 0.0,
        };
        let rate = if time > 0.0 { in_baseline as f64 / time } else { 0.0 };
        self.require(self.setup.least_acknowledged, acknowledged, "operations were acknowledged");
        (rate, acknowledged)
    }

    /// Makes the run invalid if the clients have done too little for a checker to find a defect.
    fn require(&mut self, minimum: usize, count: usize, what: &str) {
        if count < minimum {
            self.invalid.push(format!("only {count} {what}, and the test needs {minimum}"));
        }
    }

    /// Checks that the clients still worked when the last fault began. If an earlier one had cost them their logins for
    /// good, it would have met no load.
    fn check_load_has_lasted(&mut self) {
        let faults = faults(self.events);
        let [_, .., (_, last, _)] = faults[..] else { return };
        let mut spans = self.lines.iter().filter_map(Line::span);
        if !spans.any(|span| span.outcome == Outcome::Done && span.began > since_origin(last)) {
            self.invalid
                .push("no operation was acknowledged once the last fault had begun".to_owned());
        }
    }

    /// Checks that every fault took effect and that the cluster served in time. Returns the number
    /// of confirmed faults.
    fn check_faults(&mut self) -> usize {
        let mut missed = Vec::new();
        for event in self.events {
            match &event.kind {
                EventKind::InjectionFailed { reason } => missed.push(reason.clone()),
                EventKind::Unconfirmed { reason } => {
                    missed.push(format!("a fault did not take effect: {reason}"));
                }
                EventKind::Availability { serving, required, limit_ms } if serving < required => {
                    self.violations.push(format!(
                        "Serves: {serving} members served {limit_ms} ms into a fault at {}, not {required}",
                        seconds(event.at)
                    ));
                }
                EventKind::NotServing { members, limit_ms } => self.violations.push(format!(
                    "Serves: members {members:?} do not serve {limit_ms} ms after a fault at {}",
                    seconds(event.at)
                )),
                EventKind::Broken { what } => {
                    self.violations.push(format!("Late: {what}, at {}", seconds(event.at)));
                }
                EventKind::Hashes { revision, hashes } => {
                    if hashes_diverge(hashes.iter().flatten().copied()) {
                        self.violations.push(format!(
                            "Agreement: members differ at revision {revision}: {hashes:?}"
                        ));
                    } else if !comparable(hashes) {
                        missed.push(format!("hashes that cannot be compared: {hashes:?}"));
                    }
                }
                _ => {}
            }
        }
        let count = self
            .events
            .iter()
            .filter(|event| matches!(event.kind, EventKind::Confirmed { .. }))
            .count();
        if self.is_company() && missed.len() * FAULTS_PER_TOLERATED_MISS <= count {
            self.facts.extend(missed);
        } else {
            self.invalid.extend(missed);
        }
        let began =
            self.events.iter().find(|event| matches!(event.kind, EventKind::Injecting { .. }));
        let finished = self.events.iter().find(|event| matches!(event.kind, EventKind::Finished));
        if let (Some(began), Some(finished)) = (began, finished) {
            let hours = finished.at.saturating_duration_since(began.at).as_secs_f64() / 3600.0;
            self.facts.push(format!("{count} faults, {:.0} an hour", count as f64 / hours));
        }
        let minimum = self.setup.least_faults();
        if count < minimum {
            self.invalid
                .push(format!("{count} faults took effect, at least {minimum} are required"));
        }
        if !self.events.iter().any(|event| matches!(event.kind, EventKind::Hashes { .. })) {
            self.invalid.push("the members' hashes were never compared".to_owned());
        }
        self.check_storage_faults();
        if !self.events.iter().any(|event| matches!(event.kind, EventKind::Finished)) {
            self.invalid.push("the run did not finish".to_owned());
        }
        count
    }

    /// Checks that at least one power cut lost data, and that at least one damaged file was detected.
    fn check_storage_faults(&mut self) {
        let (mut cut, mut lost, mut checked, mut refused) = (0, 0, 0, 0);
        for event in self.events {
            match &event.kind {
                EventKind::PowerLost { members, lost: members_with_loss } => {
                    cut += members;
                    lost += members_with_loss;
                }
                // A release proves nothing about our checks.
                EventKind::Damaged { files, refused: was_refused, released: false } => {
                    let is_checked =
                        |file: &String| CHECKSUMMED_FILES.iter().any(|part| file.contains(part));
                    checked += usize::from(files.iter().any(is_checked));
                    refused += usize::from(*was_refused);
                }
                _ => {}
            }
        }
        if cut > 0 {
            self.facts.push(format!("{lost} of {cut} power cuts lost a write that was not synced"));
            if lost == 0 {
                self.invalid.push("no power cut lost a write that was not synced".to_owned());
            }
        }
        if checked > 0 {
            self.facts.push(format!("{refused} starts on damaged files refused"));
            // A single corruption, as in `company`, may hit unused bytes.
            if refused == 0 && !self.is_company() {
                self.invalid.push(
                    "no start was refused, though files that are checked were damaged".to_owned(),
                );
            }
        }
    }

    /// Returns the members' resource usage, and checks that it did not grow in a long run.
    fn check_resources(&mut self, samples: &[Sample]) -> Vec<Usage> {
        let at =
            |wanted: fn(&EventKind) -> bool| self.events.iter().find(|event| wanted(&event.kind));
        let from = at(|kind| matches!(kind, EventKind::Baseline)).map(|event| event.at);
        let until = at(|kind| matches!(kind, EventKind::Finished)).map(|event| event.at);
        let (Some(from), Some(until)) = (from, until) else { return Vec::new() };
        if self.setup.floods {
            self.check_floods(samples);
        }
        if self.is_company() && self.setup.seconds >= GROWTH_CHECK_SECONDS {
            // The floods are another load than the episodes before them.
            let until = from + Duration::from_secs(self.setup.seconds);
            match growth(&usages(samples, from, until), self.setup.members) {
                Ok(grown) => self.violations.extend(grown),
                Err(reason) => self.invalid.push(reason),
            }
        }
        usages(samples, from, until)
    }

    fn check_floods(&mut self, samples: &[Sample]) {
        let is_end = |event: &&Event| matches!(event.kind, EventKind::Flooded { .. });
        let ends = Vec::from_iter(self.events.iter().filter(is_end).map(|event| event.at));
        match floods::compare(&ends, samples, self.setup.members) {
            Ok(comparison) => {
                self.facts.extend(comparison.facts);
                self.violations.extend(comparison.violations);
            }
            Err(reason) => self.invalid.push(reason),
        }
    }

    fn check_clients(&mut self) {
        for line in self.lines {
            match line {
                Line::Failed { what } => self.violations.push(format!("Answer: {what}")),
                Line::Late { what } => self.violations.push(format!("Late: {what}")),
                Line::NeverGranted { kind } => {
                    self.invalid.push(format!("the clients of {kind} had no grant"))
                }
                Line::Differs { member, witnessed } => self.violations.push(format!(
                    "Agreement: members report different histories: member {member} at {}: {:?}",
                    witnessed.revision, witnessed.changes
                )),
                _ => {}
            }
        }
    }

    fn clock(&self) -> WallClock {
        let faults = faults(self.events).into_iter();
        WallClock {
            seen: seen(self.lines),
            faults: faults.map(|(_, from, to)| (since_origin(from), since_origin(to))).collect(),
            limits: holders::LIMITS,
            end: since_origin(self.events.last().expect("the setup is recorded").at),
        }
    }

    /// Adds the result of a check to the judgement, and returns its summary.
    fn report<S: fmt::Debug>(&mut self, (summary, violations): (S, Vec<Violation>)) -> S {
        self.violations.extend(violations.iter().map(ToString::to_string));
        self.counters.push(format!("{summary:?}"));
        summary
    }

    fn check_workload(&mut self) {
        let calls = calls(self.lines);
        match self.setup.workload {
            Workload::Register => {
                self.report(load::check(&calls, &changes(self.lines, load::PREFIX)));
            }
            Workload::Txn => self.check_txns(&calls),
            Workload::Watch => self.check_watches(calls),
            Workload::Lease => self.check_leases(&calls),
            Workload::Lock | Workload::Election | Workload::Session => self.check_locks(calls),
            Workload::Member => self.check_membership(&calls),
            Workload::Command | Workload::Libraries => self.check_jobs(command::TTL),
            Workload::Once => self.check_once(),
            Workload::Company => self.check_company(),
            Workload::Holders | Workload::Proxied => {
                self.check_jobs(DEFAULT_TTL);
                self.check_tenures();
            }
        }
    }

    fn check_company(&mut self) {
        let entries = self.lines.iter().filter_map(|line| match line {
            Line::Company(entry) => Some(entry),
            _ => None,
        });
        let outages = self.outages().into_iter().map(|(began, ended)| Period { began, ended });
        let (summary, violations) =
            rules::check(&Vec::from_iter(entries), &Vec::from_iter(outages), &self.repairs());
        self.violations.extend(violations);
        self.invalid.extend(summary.shortcomings());
        self.counters.push(format!("{summary:?}"));
    }

    /// The start and the end of each fault that leaves no healthy majority. Availability is checked during all others.
    fn outages(&self) -> Vec<(Duration, Duration)> {
        let has_majority = |from, until| {
            let mut during = self.events.iter().filter(|event| (from..=until).contains(&event.at));
            during.any(|event| matches!(event.kind, EventKind::Availability { .. }))
        };
        let outages =
            faults(self.events).into_iter().filter(|(_, from, until)| !has_majority(*from, *until));
        outages.map(|(_, from, until)| (since_origin(from), since_origin(until))).collect()
    }

    /// The last part of each fault: from its undoing until all members served again.
    fn repairs(&self) -> Vec<Period> {
        let repair = |(_, from, until)| {
            let mut during = self.events.iter().filter(|event| (from..=until).contains(&event.at));
            let healed = during.find(|event| matches!(event.kind, EventKind::Healed { .. }))?;
            Some(Period { began: since_origin(healed.at), ended: since_origin(until) })
        };
        faults(self.events).into_iter().filter_map(repair).collect()
    }

    fn check_once(&mut self) {
        let callers = self.lines.iter().filter_map(|line| match line {
            Line::Once(caller) => Some(caller),
            _ => None,
        });
        let changes = changes(self.lines, libraries::PREFIX);
        let (summary, violations) = once::check(&Vec::from_iter(callers), &changes);
        self.violations.extend(violations);
        self.invalid.extend(summary.shortcomings());
        self.counters.push(format!("{summary:?}"));
    }

    fn check_tenures(&mut self) {
        let tenures = self.lines.iter().filter_map(|line| match line {
            Line::Tenure(tenure) => Some(tenure.clone()),
            _ => None,
        });
        let tenures = Vec::from_iter(tenures);
        let outages = faults(self.events).into_iter().map(|(fault, from, until)| {
            let mut during = self.events.iter().filter(|event| (from..=until).contains(&event.at));
            let member = during.find_map(|event| match &event.kind {
                EventKind::Injected { targets, .. } if targets.len() == 1 => Some(targets[0]),
                _ => None,
            });
            Outage {
                began: since_origin(from),
                ended: since_origin(until),
                member: member.filter(|_| fault.stops_members()),
            }
        });
        let outages = Vec::from_iter(outages);
        if self.report(tenures::check(&tenures, &outages)).untested > 0 || tenures.is_empty() {
            self.invalid.push("no lock was held when a fault began".to_owned());
        }
    }

    fn check_jobs(&mut self, ttl: Duration) {
        let (mut jobs, mut disturbances) = (Vec::new(), BTreeMap::<_, usize>::new());
        for line in self.lines {
            match line {
                Line::Job(job) => jobs.push(job),
                Line::Disturbed(disturbance) => *disturbances.entry(disturbance).or_default() += 1,
                _ => {}
            }
        }
        let finished = self.events.iter().find(|event| matches!(event.kind, EventKind::Finished));
        let end = finished.map(|event| since_origin(event.at)).unwrap_or_default();
        let (summary, violations) = command::check(jobs, &self.outages(), end, ttl);
        self.violations.extend(violations);
        self.counters.push(format!("{summary:?}, disturbed: {disturbances:?}"));
        if summary.names < command::NAMES && self.setup.workload == Workload::Command {
            self.invalid.push(format!("only {} names had a job", summary.names));
        }
        if disturbances.is_empty() && self.setup.workload == Workload::Command {
            self.invalid.push("no wrapper was disturbed".to_owned());
        }
    }

    fn check_keys(&mut self, calls: &[Call], prefix: &str) {
        self.report(holdfast_rules::check_keys(&History::new(calls, &changes(self.lines, prefix))));
    }

    fn check_txns(&mut self, calls: &[Call]) {
        self.check_keys(calls, txn::PREFIX);
        if let Err(violation) = check_balances(calls, txn::ACCOUNTS, txn::TOTAL) {
            self.violations.push(violation.to_string());
        }
    }

    fn check_watches(&mut self, puts: Vec<Call>) {
        let mut recorded = watchers::Recorded { puts, ..Default::default() };
        let mut ended = false;
        for line in self.lines {
            match line {
                Line::Watched { witness: true, record } => recorded.witnesses.push(record.clone()),
                Line::Watched { witness: false, record } => recorded.readers.push(record.clone()),
                Line::End { revision, compacted, caught_up_ms } => {
                    ended = true;
                    (recorded.last, recorded.compacted) = (*revision, *compacted);
                    if *caught_up_ms > CATCH_UP_LIMIT_MS {
                        let violation =
                            format!("Late: the last watch caught up after {caught_up_ms} ms");
                        self.violations.push(violation);
                    }
                }
                _ => {}
            }
        }
        if !ended {
            self.invalid.push("the watches did not finish".to_owned());
            return;
        }
        match recorded.check() {
            Ok(summary) => {
                self.require(1, summary.compacted, "watches were overtaken by a compaction");
                self.require(2 * watchers::READERS, summary.begun, "watches began");
                self.require(watchers::READERS, summary.progress, "reports of progress arrived");
                self.counters.push(format!("{summary:?}, up to {}", recorded.last));
            }
            Err(violation) => self.violations.push(format!("Watch: {violation}")),
        }
    }

    fn check_leases(&mut self, calls: &[Call]) {
        let mut clock = self.clock();
        // A new leader may restart the TTL, even without a fault.
        let elections = self
            .events
            .iter()
            .filter(|event| matches!(event.kind, EventKind::LeaderChanged { .. }));
        clock
            .faults
            .extend(elections.map(|event| (since_origin(event.at), since_origin(event.at))));
        let changes = changes(self.lines, lease::PREFIX);
        let (summary, violations) = holdfast_rules::check(&History::new(calls, &changes), &clock);
        let expired = self.report((summary.leases, violations)).expired;
        self.require(MIN_EXPIRIES, expired, "leases expired");
    }

    fn check_membership(&mut self, calls: &[Call]) {
        self.check_keys(calls, member::PREFIX);
        let assumptions = Assumptions {
            permanent_voters: &[],
            learners_start: false,
            final_lists: self.setup.members,
        };
        match membership::check(calls, assumptions) {
            Ok(summary) => {
                let rarest = summary.adds.min(summary.updates).min(summary.removals);
                self.require(MIN_CHANGES, rarest, "members were added, updated or removed");
                self.counters.push(format!("{summary:?}"));
            }
            Err(found) => self.violations.extend(found.iter().map(|it| format!("Members: {it}"))),
        }
    }

    fn check_locks(&mut self, calls: Vec<Call>) {
        let changes = changes(self.lines, holders::PREFIX);
        // `excuse_deadlines` considers a busy machine, for all rules of the run.
        let (clock, contention) = (self.clock(), Default::default());
        let summary = self.report(holders::Recorded { calls, changes, clock, contention }.check());
        self.require(MIN_HAND_OVERS, summary.waiters.waited, "grants followed a wait");
        if self.setup.workload == Workload::Lock {
            self.require(MIN_HAND_OVERS, summary.fencing.accepted, "fenced writes were accepted");
            self.require(1, summary.fencing.refused, "fenced writes were refused");
            self.require(1, summary.waiters.cancelled, "calls were cancelled");
            self.require(1, summary.elections.proclaimed, "leaders proclaimed");
            self.require(1, summary.elections.leader_reads, "leaders were read");
            self.require(1, summary.elections.observations, "leaders were observed");
        }
        if self.setup.workload == Workload::Election {
            let observed =
                self.lines.iter().filter(|line| matches!(line, Line::Uncounted(_))).count();
            self.require(MIN_HAND_OVERS, observed, "leaders were reported to observers");
        }
        if self.setup.workload == Workload::Session {
            let missing = summary.sessions.missing();
            self.invalid.extend(missing.map(|what| format!("the sessions had no {what}")));
        }
        self.report_wake_ups(&summary);
    }

    /// Reports wake-up latencies, and the longest time in which two clients assumed they held one lock.
    fn report_wake_ups(&mut self, summary: &Summary) {
        let mut latencies = summary.waiters.wake_ups.0.clone();
        latencies.sort_unstable();
        if let Some(longest) = latencies.last() {
            let percentile = latencies[(latencies.len() - 1) * WAKE_UP_PERCENTILE / 100];
            self.facts.push(format!(
                "from release to grant, without faults: {WAKE_UP_PERCENTILE} % within {} ms, longest {} ms",
                millis(percentile),
                millis(*longest)
            ));
        }
        let overlap = millis(summary.locks.overlap);
        self.facts.push(format!(
            "longest time in which two clients assumed they held the same lock: {overlap} ms"
        ));
    }
}

pub fn seconds(at: Instant) -> String {
    format!("{:.1} s", holdfast_e2e::timestamp::micros(at) as f64 / 1e6)
}

#[cfg(test)]
#[path = "verdict_tests.rs"]
mod tests;
