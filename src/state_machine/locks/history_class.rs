//! Which rows of the history matter most.
//!
//! Each class has its own limit in a lock, and those that matter have their own share of a user's rows. So no number of
//! ordinary holds displaces a loss. But the losses of years leave room for recent holds too, which a note or a waiter may need.

use std::time::Duration;

use super::PastPlace;

/// For holds and for waits.
const LONG: Duration = Duration::from_secs(1);
/// In some programs every hold takes seconds. Those must not displace the one that hung.
const VERY_LONG_HOLD: Duration = Duration::from_secs(60);

/// The numbers are part of the stored format. Before cluster version 7, all holds count as short.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    /// It never held the lock.
    Waiter = 0,
    Short = 1,
    Long = 2,
    VeryLong = 3,
    /// A loss, or a job with an exit code other than 0.
    Failure = 4,
    /// A short hold after a long wait. Among the long ones, these would displace the hold that has delayed them.
    Delayed = 5,
}

impl Class {
    pub const HOLDS: [Class; 5] =
        [Class::Short, Class::Long, Class::VeryLong, Class::Failure, Class::Delayed];
    pub const ALL: [Class; 6] =
        [Class::Waiter, Class::Short, Class::Long, Class::VeryLong, Class::Failure, Class::Delayed];
    /// How many shares a user's rows have. A full history keeps twice as much of each as of the one before.
    pub const SHARES: usize = 4;

    pub fn of(place: &PastPlace) -> Class {
        match place.granted_at.map(|at| place.ended_at.since(at)) {
            None => Class::Waiter,
            Some(_) if place.is_loss() => Class::Failure,
            Some(held) if held >= VERY_LONG_HOLD => Class::VeryLong,
            Some(held) if held >= LONG => Class::Long,
            Some(held) if place.ended_at.since(place.joined_at).saturating_sub(held) >= LONG => {
                Class::Delayed
            }
            Some(_) => Class::Short,
        }
    }

    /// The class of a row that has none.
    pub fn before_version_7(place: &PastPlace) -> Class {
        if place.granted_at.is_some() { Class::Short } else { Class::Waiter }
    }

    /// The most rows of one lock.
    pub fn max_rows(self) -> usize {
        if self == Class::Waiter { 50 } else { 100 }
    }

    /// Below [`Class::SHARES`].
    pub fn share(self) -> usize {
        match self {
            Class::Waiter | Class::Short | Class::Delayed => 0,
            Class::Long => 1,
            Class::VeryLong => 2,
            Class::Failure => 3,
        }
    }
}
