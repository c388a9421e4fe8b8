//! A run in plain words: the faults that were injected, and the rules that `verdict.rs` checks.

use crate::cell::Workload;
use crate::record::{Event, EventKind};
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

/// Lists the faults in `events` with their evidence, and the rules for `workload`.
pub fn text(workload: Workload, events: &[Event]) -> String {
    let mut lines = vec!["Faults, with the members counted from 0:".to_owned()];
    let mut name = String::new();
    for event in events {
        match &event.kind {
            EventKind::Injecting { fault, .. } => name = format!("{fault:?}"),
            EventKind::Injected { description, .. } => {
                lines.push(format!("{:>10}  {name}: {description}", seconds(event.at)));
            }
            EventKind::Confirmed { by } => lines.push(format!("{:10}  confirmed: {by}", "")),
            EventKind::Incident { description } => {
                lines.push(format!("{:>10}  {description}", seconds(event.at)));
            }
            _ => {}
        }
    }
    lines.push("Rules checked:".to_owned());
    lines.extend(rules(workload).iter().chain(OF_CLUSTER).map(|rule| format!("    {rule}")));
    lines.join("\n")
}

fn rules(workload: Workload) -> Vec<&'static str> {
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
    groups.concat()
}
