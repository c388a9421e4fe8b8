//! The three rules of `company`, from the users' side: [`never_two`], [`never_none`] and [`true_account`].
//!
//! Each exception is one that `docs/reference/guarantees.md`, `once.md` or a page that they link to states. It applies
//! only to the caller that the event has hit, or during an *outage*: a fault that leaves no healthy majority.

mod never_none;
mod never_two;
#[cfg(test)]
mod tests;
mod true_account;

use std::collections::BTreeMap;
use std::time::Duration;

use super::TTL;
use super::entries::{Blow, Call, Entry, Fate, Hit, Kind, Period, Row, Run, Work, Write};

/// The manual recommends a TTL of three times the outage that work must outlast.
const HARMLESS_OUTAGE: Duration = Duration::from_secs(TTL.as_secs() / 3);
/// How long a stopped call tries to leave its queue, and to take back its start.
const LAST_STEP: Duration = Duration::from_secs(5);

/// What a run has tested.
#[derive(Debug, Default)]
pub struct Summary {
    /// For each kind of caller, how often it has worked under a lock, as the leader, and in a job.
    works: BTreeMap<Kind, [usize; 3]>,
    hits: BTreeMap<Blow, usize>,
    ids: usize,
    stale_writes_refused: usize,
    excused_overlaps: usize,
    excused_repeats: usize,
    excused_losses: usize,
    losses_in_history: usize,
    /// The longest time in which a waiter had no reason to wait, with its lock and period.
    longest_stall: (Duration, String),
}

/// The entries of a run, in the orders that the rules need.
#[derive(Default)]
struct Evidence<'a> {
    /// By the name of their lock.
    calls: BTreeMap<&'a str, Vec<&'a Call>>,
    /// The calls of `once`, by name and id.
    jobs: BTreeMap<(&'a str, &'a str), Vec<&'a Call>>,
    writes: Vec<&'a Write>,
    hits: Vec<&'a Hit>,
    full_stores: Vec<Period>,
    rows: BTreeMap<(&'a str, i64), &'a Row>,
    runs: BTreeMap<(&'a str, &'a str), &'a Run>,
    outages: Vec<Period>,
    /// The outages that can cost a lock.
    long_outages: Vec<Period>,
    /// From the end of each fault until all members serve. An outage ends at some moment of its repair.
    repairs: Vec<Period>,
}

#[derive(Default)]
struct Findings {
    summary: Summary,
    violations: Vec<String>,
}

/// Returns the violations. Each begins with its rule and a colon. `outages` are in the order of time.
pub fn check(entries: &[&Entry], outages: &[Period], repairs: &[Period]) -> (Summary, Vec<String>) {
    let evidence = Evidence { repairs: repairs.to_vec(), ..Evidence::new(entries, outages) };
    let mut findings = Findings::default();
    findings.summary.count(&evidence);
    never_two::check(&evidence, &mut findings);
    never_none::check(&evidence, &mut findings);
    true_account::check(&evidence, &mut findings);
    (findings.summary, findings.violations)
}

impl Summary {
    /// The reasons why the run has tested too little.
    pub fn shortcomings(&self) -> Vec<String> {
        let mut found = Vec::new();
        for kind in Kind::ALL {
            let counts = self.works.get(&kind).copied().unwrap_or_default();
            for (count, what) in counts.into_iter().zip(["lock", "term", "job"]) {
                if count == 0 && (kind, what) != (Kind::Etcd, "job") {
                    found.push(format!("no caller of {kind:?} has had a {what}"));
                }
            }
        }
        if self.stale_writes_refused == 0 {
            found.push("no stale write was refused".to_owned());
        }
        found
    }

    fn count(&mut self, evidence: &Evidence) {
        for (call, _) in evidence.calls.values().flat_map(|calls| works(calls)) {
            let sort = if call.id.is_some() { 2 } else { call.name.ends_with("/leader").into() };
            self.works.entry(call.kind).or_default()[sort] += 1;
        }
        for hit in &evidence.hits {
            *self.hits.entry(hit.what).or_default() += 1;
        }
        self.ids = evidence.jobs.len();
    }
}

impl Findings {
    fn report(&mut self, rule: &str, details: String) {
        self.violations.push(format!("{rule}: {details}"));
    }
}

impl<'a> Evidence<'a> {
    fn new(entries: &[&'a Entry], outages: &[Period]) -> Evidence<'a> {
        let (outages, long_outages) = (outages.to_vec(), long_outages(outages));
        let mut evidence = Evidence { outages, long_outages, ..Evidence::default() };
        for entry in entries {
            match entry {
                Entry::Call(call) => {
                    evidence.calls.entry(&call.name).or_default().push(call);
                    if let Some(id) = &call.id {
                        evidence.jobs.entry((&call.name, id)).or_default().push(call);
                    }
                }
                Entry::Write(write) => evidence.writes.push(write),
                Entry::Hit(hit) => evidence.hits.push(hit),
                Entry::FullStore(period) => evidence.full_stores.push(*period),
                Entry::Row(row) => _ = evidence.rows.insert((&row.name, row.token), row),
                Entry::Run(run) => _ = evidence.runs.insert((&run.name, &run.id), run),
            }
        }
        evidence
    }

    /// The hits that have struck this very call.
    fn hits_on(&self, call: &'a Call) -> impl Iterator<Item = &'a Hit> {
        self.hits_during(call, call.period)
    }

    /// The hits that have struck the lease of this call in `period`.
    fn hits_during(&self, call: &'a Call, period: Period) -> impl Iterator<Item = &'a Hit> {
        self.hits.iter().copied().filter(move |hit| {
            let is_its_lease = hit.name.as_ref().is_none_or(|name| *name == call.name);
            hit.caller == call.caller
                && (is_its_lease || call.kind.has_one_lease())
                && aftermath(hit).overlaps(period)
        })
    }

    fn is_hit(&self, call: &'a Call, by: &[Blow]) -> bool {
        self.hits_on(call).any(|hit| by.contains(&hit.what))
    }

    /// Whether a crash, a loss or an outage may have kept the caller from the last steps of this call.
    fn is_interrupted(&self, call: &'a Call) -> bool {
        let tail = call.period.ended.saturating_sub(LAST_STEP).max(call.period.began);
        let began = call.work.as_ref().map_or(tail, |work| work.period.ended);
        let ending = Period { began, ..call.period };
        self.is_hit(call, &[Blow::Kill, Blow::Pause, Blow::Revoke])
            || self.outages.iter().any(|outage| outage.overlaps(ending))
    }

    /// Whether `moment` is in an outage that can cost a lock, or within `ttl` after it.
    fn follows_long_outage(&self, moment: Duration, ttl: Duration) -> bool {
        self.long_outages.iter().any(|outage| outage.extended(ttl).overlaps(Period::at(moment)))
    }
}

fn long_outages(outages: &[Period]) -> Vec<Period> {
    let mut merged: Vec<Period> = Vec::new();
    for outage in outages {
        match merged.last_mut() {
            // A client may not have reached a member between the two.
            Some(last) if last.extended(HARMLESS_OUTAGE).overlaps(*outage) => {
                last.ended = outage.ended
            }
            _ => merged.push(*outage),
        }
    }
    merged.retain(|outage| outage.length() > HARMLESS_OUTAGE);
    merged
}

/// The time until the caller has noticed the hit. It learns of a revocation with its next renewal at the latest.
fn aftermath(hit: &Hit) -> Period {
    match hit.what {
        Blow::Revoke => hit.period.extended(TTL / 4),
        Blow::Shutdown | Blow::Kill | Blow::Pause => hit.period,
    }
}

/// The calls that have worked, in the order in which they began to.
fn works<'a>(calls: &[&'a Call]) -> Vec<(&'a Call, &'a Work)> {
    let mut works = Vec::from_iter(calls.iter().filter_map(|it| Some((*it, it.work.as_ref()?))));
    works.sort_by_key(|(_, work)| work.period);
    works
}
