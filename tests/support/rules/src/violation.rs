//! The names of the rules, and the report of a broken one.

use std::fmt;

/// A rule, under the name that reports and `faults matrix --expect-violated` use.
///
/// None is both about safety and about a deadline, because a busy machine excuses only the latter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Rule {
    /// Each change follows from the previous state of its key, and no revision is missing.
    Sequence,
    /// A read returns the state at the revision in its header.
    Read,
    /// A linearizable read is not older than a response that preceded it. Printed as `stale`.
    Stale,
    /// The same for all other calls; a write is strictly newer.
    RealTime,
    /// A write is applied as acknowledged: once, atomically, and only if its compares hold.
    Write,
    /// No two clients hold a lock at the same revision.
    OneHolder,
    /// A holder with default settings keeps its lock when any one member is killed, frozen or restarted, or none is.
    NeverNone,
    /// A hold ends only by its client or with its lease, and a lease does not end early.
    Lasting,
    /// Grants follow the create revisions of the waiting keys.
    InOrder,
    /// The fencing token is the create revision of the granted key.
    Token,
    /// No client is granted a key that never existed or was deleted before its turn.
    NoPhantom,
    /// A lease ends with all its keys, and no lock is granted on it afterwards.
    LeaseEnds,
    /// A lease that is not renewed ends in time.
    Expires,
    /// A fenced write is applied only during its hold, and refused only outside it.
    Fencing,
    /// An acknowledged release has deleted its key.
    Released,
    /// An abandoned key is deleted in time.
    NoGhost,
    /// The next waiter receives its grant in time.
    NoLostWakeUp,
    /// A call that waits on the server for a deleted key fails in time, and so does the guard of that key.
    WaitEnds,
    /// The reported leader is the first key of its queue.
    Leader,
    /// A grant names a revision at which all places of its request hold.
    AllHold,
    /// The weights of the holders add up to at most the limit of each.
    WithinLimit,
    /// Slots are distinct and below the limit, and the tokens of one slot only grow.
    Slot,
    /// An id has one token, and a place for each name of its request.
    OneToken,
    /// The guards that are valid at one time fit together.
    ValidTogether,
    /// A fenced database accepts all holders, and no former holder after a conflicting successor.
    Database,
    /// The record of `once` follows its attempts, and the answers to callers follow the record.
    Once,
}

impl Rule {
    pub(crate) fn violated(self, details: String) -> Violation {
        Violation { rule: self, details }
    }
}

/// A broken rule with its evidence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub rule: Rule,
    pub details: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.rule {
            Rule::Stale => write!(f, "stale: {}", self.details),
            rule => write!(f, "{rule:?}: {}", self.details),
        }
    }
}
