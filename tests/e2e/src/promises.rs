//! What each violation has broken, in words, and whether a busy machine can cause it.
//!
//! A violation is a line that begins with the name of its rule and a colon.

use std::collections::BTreeMap;

use self::Kind::{Deadline, Safety};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// It holds however slow the machine is.
    Safety,
    /// Something must happen in time.
    Deadline,
}

#[rustfmt::skip]
const PROMISES: &[(&str, Kind, &str)] = &[
    // Those of `holdfast_rules::Rule`.
    ("Sequence", Safety, "Each change follows from the previous one, and no revision is missing."),
    ("Read", Safety, "A read returns the state at its revision."),
    ("stale", Safety, "A read is not older than an earlier answer."),
    ("RealTime", Safety, "Revisions respect real time."),
    ("Write", Safety, "A write is applied as it was acknowledged, and only once."),
    ("OneHolder", Safety, "An exclusive lock has one holder at a time."),
    ("Lasting", Safety, "A hold lasts until its release, or until the end of its lease."),
    ("InOrder", Safety, "A lock is granted in the order of its queue."),
    ("Token", Safety, "A grant has the token of its key."),
    ("NoPhantom", Safety, "Only a key that is in the queue is granted."),
    ("LeaseEnds", Safety, "The keys of a lease end with it."),
    ("Fencing", Safety, "A fenced write is applied only during its hold."),
    ("Released", Safety, "An acknowledged release has deleted its key."),
    ("Leader", Safety, "The reported leader is the first key of its queue."),
    ("AllHold", Safety, "A request for several locks is granted only with all of them."),
    ("WithinLimit", Safety, "The holders of a semaphore stay within its limit."),
    ("Slot", Safety, "Each holder of a semaphore has a slot of its own."),
    ("OneToken", Safety, "A request has one token."),
    ("ValidTogether", Safety, "Two guards that exclude each other are never valid together."),
    ("Database", Safety, "A fenced database accepts holders, and refuses former ones."),
    ("Once", Safety, "The record of a job follows its attempts."),
    ("NeverNone", Deadline, "A holder keeps its lock when any one member fails."),
    ("Expires", Deadline, "A lease that is not renewed ends in time."),
    ("NoGhost", Deadline, "The key of an abandoned call is deleted in time."),
    ("NoLostWakeUp", Deadline, "The next waiter gets the lock in time."),
    ("WaitEnds", Deadline, "A client learns in time that its key was deleted."),
    // Those of every run.
    ("Agreement", Safety, "All members have the same history and the same hash of their data."),
    ("Answer", Safety, "Clients get answers that they can use."),
    ("Serves", Deadline, "A connected majority serves during each fault, and all members serve after it."),
    ("Late", Deadline, "Clients are answered in time."),
    ("growth", Safety, "Memory, descriptors and disk stay level."),
    // Those of single workloads.
    ("Watch", Safety, "A watch receives exactly its part of the history."),
    ("Members", Safety, "The lists of members match the acknowledged changes."),
    ("OneJob", Safety, "The jobs under one lock do not overlap."),
    ("TakesOver", Deadline, "The next job begins in time."),
    ("OneAttempt", Safety, "The attempts at one job do not overlap."),
    ("Counted", Safety, "Each attempt at a job is counted."),
    ("NoRepeat", Safety, "A job that has succeeded does not run again."),
    ("Done", Safety, "A job is reported as done only if it has succeeded."),
    ("NeverTwo/overlap", Safety, "Work under one lock does not overlap."),
    ("NeverTwo/repeat", Safety, "Finished work does not run again."),
    ("NeverTwo/fence", Safety, "A write with a stale token fails."),
    ("NeverNone/space", Safety, "A write is not refused for space while a majority has room."),
    ("NeverNone/loss", Deadline, "With a healthy majority, a holder keeps its lock."),
    ("NeverNone/error", Deadline, "With a healthy majority, no call fails."),
    ("NeverNone/wait", Deadline, "With a healthy majority, every waiter runs in time."),
    ("TrueAccount/attempts", Safety, "A job has used as many attempts as have begun."),
    ("TrueAccount/record", Safety, "The record of a job says how its last attempt ended."),
    ("TrueAccount/answer", Safety, "Each caller of a job is told what has happened."),
    ("TrueAccount/history", Safety, "The history of a lock has each holder."),
    ("TrueAccount/loss", Safety, "The history of a lock shows each loss."),
    ("TrueAccount/release", Safety, "The history of a lock shows no release as a loss."),
];

/// Of each rule, so many violations are shown.
const EXAMPLES: usize = 3;

/// The name of the broken rule, and the evidence.
pub fn parts(violation: &str) -> (&str, &str) {
    violation.split_once(": ").unwrap_or(("", violation))
}

fn promise(rule: &str) -> Option<(Kind, &'static str)> {
    PROMISES.iter().find(|(name, ..)| *name == rule).map(|(_, kind, words)| (*kind, *words))
}

/// A rule that the table lacks is always judged.
pub fn is_deadline(violation: &str) -> bool {
    promise(parts(violation).0).is_some_and(|(kind, _)| kind == Deadline)
}

/// For each broken rule, a sentence with its promise and its count, and the evidence of its first violations.
pub fn summary(violations: &[String]) -> Vec<(String, Vec<&str>)> {
    let mut by_rule: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (rule, evidence) in violations.iter().map(|it| parts(it)) {
        by_rule.entry(rule).or_default().push(evidence);
    }
    let summary = by_rule.into_iter().map(|(rule, mut evidence)| {
        let words = promise(rule).map_or("", |(_, words)| words);
        let times = match evidence.len() {
            1 => "once".to_owned(),
            count if count <= EXAMPLES => format!("{count} times"),
            count => format!("{count} times, for example"),
        };
        evidence.truncate(EXAMPLES);
        (format!("{words} This rule, {rule}, was broken {times}:"), evidence)
    });
    summary.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rule_is_shown_in_words_with_its_count_and_some_examples() {
        let violations = |rule, count| (0..count).map(move |n| format!("{rule}: key {n}"));
        let violations =
            Vec::from_iter(violations("OneHolder", 30).chain(violations("Lasting", 1)));
        let [(lasting, _), (one_holder, examples)] = &summary(&violations)[..] else { panic!() };
        assert!(lasting.ends_with("was broken once:"), "{lasting}");
        assert!(one_holder.starts_with("An exclusive lock has one holder"), "{one_holder}");
        assert!(one_holder.contains("30 times"), "{one_holder}");
        assert_eq!(examples, &["key 0", "key 1", "key 2"]);
    }
}
