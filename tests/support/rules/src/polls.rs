//! An exclusive lock that was granted over plain HTTP lasts for as long as its answers have promised.
//!
//! 1. The token is the create revision of a place of that lock.
//! 2. That place exists until the caller sends its release, or the `valid_seconds` of all its answers are over.
//! 3. No two callers hold one lock at the same time.
//!
//! These answers have neither a key nor a revision, so a hold is recorded as a whole instead of as calls.

use std::time::Duration;

use crate::{Environment, History, Rule, Violation, queue_of};

/// The time in which a caller has relied on its lock.
#[derive(Debug, Clone)]
pub struct Hold {
    pub name: String,
    pub token: i64,
    /// When the grant arrived.
    pub began: Duration,
    /// The release or the end of the validity, whichever was first. A late grant ends before it begins.
    pub ended: Duration,
}

/// Returns the first violation. No client may have removed a place of these locks by force.
pub fn check(
    holds: &[Hold],
    history: &History,
    environment: &dyn Environment,
) -> Result<(), Violation> {
    for (index, hold) in holds.iter().enumerate() {
        let overlaps = |other: &&Hold| other.began.max(hold.began) < other.ended.min(hold.ended);
        let mut rivals = holds[..index].iter().filter(|other| other.name == hold.name);
        if let Some(other) = rivals.find(overlaps) {
            return Err(Rule::ValidTogether.violated(format!("{hold:?} beside {other:?}")));
        }
    }
    for hold in holds {
        let mut places = history.generations.iter().filter(|it| it.created == hold.token);
        let Some(place) = places.find(|it| queue_of(it.key) == Some(&hold.name)) else {
            return Err(Rule::Token.violated(format!("no place has the token of {hold:?}")));
        };
        let deleted = place.deleted.map(|revision| environment.committed_by(revision));
        if let Some(deleted) = deleted.filter(|deleted| *deleted < hold.ended) {
            let details = format!("{place} had ended by {deleted:?}: {hold:?}");
            return Err(Rule::Lasting.violated(details));
        }
    }
    Ok(())
}
