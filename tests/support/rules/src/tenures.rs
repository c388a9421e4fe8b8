//! Never none: with the default TTL, a holder that can reach a member of the majority keeps its lock when any one member
//! is killed, frozen or restarted.
//!
//! The other rules allow a holder to give up at any time, because that is safe. This one judges the holders' own reports,
//! so record only holders that have default settings and can reach all members.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Rule, Violation, moment};

/// The TTL of the libraries and the commands, unless their user or the members' settings choose another.
pub const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// The time from a grant until the holder released the lock or reported its loss.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenure {
    pub holder: String,
    pub began: Duration,
    pub ended: Duration,
    /// The holder's report, if it has lost the lock.
    pub loss: Option<String>,
}

/// A fault, from its start until all members served again.
#[derive(Debug, Clone, Copy)]
pub struct Outage {
    pub began: Duration,
    pub ended: Duration,
    /// The member that was killed, frozen or restarted. `None` for several at once, and for any other fault.
    pub member: Option<usize>,
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Summary {
    /// Pairs of a tenure and an outage of one member that it has outlasted.
    pub outlasted: usize,
    /// Outages of one member that began while no lock was held, although no other fault explains that.
    pub untested: usize,
    /// Losses to faults for which nothing is promised.
    pub excused: usize,
}

/// Reports each loss, except during a fault for which nothing is promised and in the TTL after it.
pub fn check(tenures: &[Tenure], outages: &[Outage]) -> (Summary, Vec<Violation>) {
    let excuses = excuses(outages);
    let is_excused =
        |at| excuses.iter().any(|(from, to)| (*from..=*to + DEFAULT_TTL).contains(&at));
    let mut summary = Summary::default();
    let mut violations = Vec::new();
    for tenure in tenures.iter().filter(|tenure| tenure.loss.is_some()) {
        if is_excused(tenure.ended) {
            summary.excused += 1;
        } else {
            let Tenure { holder, began, ended, loss } = tenure;
            let (loss, [began, ended]) =
                (loss.as_deref().unwrap_or_default(), [*began, *ended].map(moment));
            let details =
                format!("{holder} held its lock from {began}, and lost it at {ended}: {loss}");
            violations.push(Rule::NeverNone.violated(details));
        }
    }
    for outage in outages.iter().filter(|outage| outage.member.is_some()) {
        let held = || tenures.iter().filter(|it| (it.began..it.ended).contains(&outage.began));
        summary.outlasted += held().filter(|tenure| tenure.ended > outage.ended).count();
        summary.untested += usize::from(held().next().is_none() && !is_excused(outage.began));
    }
    (summary, violations)
}

/// The times of other faults, and those in which two members were out at once.
fn excuses(outages: &[Outage]) -> Vec<(Duration, Duration)> {
    let mut times = Vec::new();
    for (index, outage) in outages.iter().enumerate() {
        if outage.member.is_none() {
            times.push((outage.began, outage.ended));
        }
        let others = outages[..index].iter().filter(|other| other.member != outage.member);
        let overlaps = others.map(|it| (it.began.max(outage.began), it.ended.min(outage.ended)));
        times.extend(overlaps.filter(|(from, to)| from < to));
    }
    times
}
