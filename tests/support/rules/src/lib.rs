//! The promises that must hold under any fault, each written once.
//!
//! A test records every [`Call`] of its clients, and every [`Change`] that a watch from revision 1 reports (the
//! *witness*). Together they are a [`History`]. Each module checks one promise against it:
//!
//! | module | promise |
//! | --- | --- |
//! | [`agreement`] | all members report the same history |
//! | [`revisions`] | revisions form one sequence that respects real time, and reads match it |
//! | [`transactions`] | a write is applied at most once, atomically, and only if its compares hold |
//! | [`locks`] | one holder at a time, in queue order, until it releases the lock or its lease ends |
//! | [`sessions`] | the same for readers, semaphores and requests for several locks, as the client library reports them |
//! | [`polls`] | a lock that was granted over plain HTTP lasts for as long as its answers have promised |
//! | [`runs`] | the records of `once` agree with their locks, and with the answers over plain HTTP |
//! | [`tenures`] | a holder with default settings keeps its lock when any one member fails |
//! | [`waiters`] | waiters are woken in time, and abandoned calls leave no key |
//! | [`elections`] | the reported leader is the first key of the queue |
//! | [`fencing`] | a fenced write is applied only during its hold |
//! | [`leases`] | a lease ends neither early nor late, and its keys end with it |
//! | [`watches`] | a watch receives exactly its part of the history |
//! | [`membership`] | member lists match the acknowledged membership changes |
//!
//! Responses carry revisions, so the safety rules are exact and need no search. The rules about time take their
//! deadlines from an [`Environment`]. All times are durations since the start of the run.

pub mod agreement;
mod call;
pub mod elections;
mod environment;
pub mod fencing;
mod history;
pub mod leases;
pub mod locks;
pub mod membership;
pub mod polls;
pub mod revisions;
pub mod runs;
pub mod sessions;
pub mod tenures;
pub mod transactions;
mod violation;
pub mod waiters;
pub mod watches;
mod words;

pub use call::{Call, Held, Member, Outcome, Pair, Request, Response, Share, Wait, acknowledged};
pub use environment::{Environment, Limits, Tolerances, WallClock};
pub use history::{Change, Generation, History, queue_of};
pub use sessions::Database;
pub use violation::{Rule, Violation};
pub use words::moment;

/// Counts of what a run exercised. A test uses them to reject a run that proved nothing.
#[derive(Debug, Clone)]
pub struct Summary {
    pub keys: transactions::Summary,
    pub locks: locks::Summary,
    pub sessions: sessions::Summary,
    pub waiters: waiters::Summary,
    pub elections: elections::Summary,
    pub fencing: fencing::Summary,
    pub leases: leases::Summary,
}

/// Checks the promises about reads and writes, which need no deadlines.
pub fn check_keys(history: &History) -> (transactions::Summary, Vec<Violation>) {
    let mut violations = Vec::new();
    let summary = transactions::check(history, &mut violations);
    revisions::check(history, &mut violations);
    (summary, violations)
}

/// Checks the promises about reads, writes, locks, elections and leases.
pub fn check(history: &History, environment: &dyn Environment) -> (Summary, Vec<Violation>) {
    let (keys, mut violations) = check_keys(history);
    let summary = Summary {
        keys,
        locks: locks::check(history, environment, &mut violations),
        sessions: sessions::check(history, environment, &mut violations),
        elections: elections::check(history, &mut violations),
        fencing: fencing::check(history, &mut violations),
        leases: leases::check(history, environment, &mut violations),
        waiters: waiters::check(history, environment, &mut violations),
    };
    (summary, violations)
}
