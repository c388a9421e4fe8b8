//! A run in plain words: the faults that were injected, and the rules that `verdict.rs` checks.

use holdfast_e2e::timestamp::since_origin;
use holdfast_rules::Outcome;

use crate::cell::Workload;
use crate::record::{Event, EventKind, Line, faults};
use crate::verdict::seconds;

const OF_CLUSTER: &[&str] = &[
    "A connected majority serves during each fault, and all members serve after it.",
    "All members have the same history and the same hash of their data.",
];
const OF_KEYS: &[&str] =
    &["Revisions respect real time, and no acknowledged write is lost or applied twice."];
const OF_QUEUES: &[&str] = &[
    "An exclusive lock has one holder at a time, in the order of its queue.",
    "A fenced write is applied only during its hold.",
    "The next waiter is woken in time, and an abandoned call leaves no key.",
];
const OF_LEASES: &[&str] = &["A lease ends neither early nor late, and its keys end with it."];
const OF_JOBS: &[&str] = &["The jobs under one lock do not overlap."];

/// A fault, or an incident among the users of `company`.
pub struct Injection {
    /// The time since the start of the run, with its unit.
    pub at: String,
    pub what: String,
    /// What showed that it took effect.
    pub evidence: Vec<String>,
}

/// Lists the faults in `events` with their evidence, and the rules for `workload`.
pub fn text(workload: Workload, history: &[Line], events: &[Event]) -> String {
    let mut lines = vec!["Faults, with the members counted from 0:".to_owned()];
    for Injection { at, what, evidence } in injections(history, events) {
        lines.push(format!("{at:>10}  {what}"));
        lines.extend(evidence.iter().map(|evidence| format!("{:10}  {evidence}", "")));
    }
    lines.push("Rules checked:".to_owned());
    lines.extend(rules(workload).iter().map(|rule| format!("    {rule}")));
    lines.join("\n")
}

/// The faults and incidents in `events`, in the order of their start.
pub fn injections(history: &[Line], events: &[Event]) -> Vec<Injection> {
    let mut injections: Vec<Injection> = Vec::new();
    let mut name = String::new();
    // An incident may lie between a fault and its evidence.
    let mut last_fault: Option<usize> = None;
    for event in events {
        let new = |what| Injection { at: seconds(event.at), what, evidence: Vec::new() };
        match &event.kind {
            EventKind::Injecting { fault, .. } => name = format!("{fault:?}"),
            EventKind::Injected { description, .. } => {
                last_fault = Some(injections.len());
                injections.push(new(format!("{name}: {description}")));
            }
            EventKind::Confirmed { by } => {
                if let Some(at) = last_fault {
                    injections[at].evidence.push(format!("confirmed: {by}"));
                }
            }
            EventKind::Healed { .. } => {
                if let Some(at) = last_fault {
                    injections[at].evidence.extend(free_locks(history, events, event));
                }
            }
            EventKind::Incident { description } => injections.push(new(description.clone())),
            _ => {}
        }
    }
    injections
}

/// How many uncontended locks each member has granted from the start of a fault until it was `healed`.
fn free_locks(history: &[Line], events: &[Event], healed: &Event) -> Option<String> {
    let (_, began, _) = faults(events).into_iter().rfind(|(_, began, _)| *began <= healed.at)?;
    let during = since_origin(began)..since_origin(healed.at);
    let mut granted = std::collections::BTreeMap::<_, usize>::new();
    for line in history {
        if let Line::Uncontended(span) = line {
            let is_within = during.contains(&span.began) && during.contains(&span.ended);
            *granted.entry(span.member).or_default() +=
                usize::from(is_within && span.outcome == Outcome::Done);
        }
    }
    let granted = Vec::from_iter(granted.values().map(ToString::to_string));
    (!granted.is_empty()).then(|| format!("free locks by member: {}", granted.join(", ")))
}

/// The rules that a run of `workload` must keep.
pub fn rules(workload: Workload) -> Vec<&'static str> {
    let groups: &[&[&str]] = match workload {
        Workload::Register => &[OF_KEYS, &["Reads are linearizable."]],
        Workload::Txn => &[OF_KEYS, &["The balances of all accounts keep their sum."]],
        Workload::Watch => &[&["A watch receives exactly its part of the history."]],
        Workload::Lease => &[OF_LEASES, OF_KEYS],
        Workload::Lock | Workload::Session => &[OF_QUEUES, OF_LEASES, OF_KEYS],
        Workload::Election => &[
            &["The reported leader is the first key of its queue."],
            OF_QUEUES,
            OF_LEASES,
            OF_KEYS,
        ],
        Workload::Member => &[&["The lists of members match the acknowledged changes."], OF_KEYS],
        Workload::Command | Workload::Libraries => &[OF_JOBS],
        Workload::Holders | Workload::Proxied => {
            &[OF_JOBS, &["A holder keeps its lock when any one member fails."]]
        }
        Workload::Once => {
            &[&["The record of each job agrees with its attempts and their answers."]]
        }
        Workload::Company => &[&[
            "Work overlaps or repeats only after an event that the manual lists, and stale writes fail.",
            "With a healthy majority, holders keep their locks, and waiters and jobs run in time.",
            "Records, attempts and the history of losses agree with what the work did.",
        ]],
    };
    [&groups.concat(), OF_CLUSTER].concat()
}
