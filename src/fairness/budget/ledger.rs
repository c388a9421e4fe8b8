//! How much of each common limit each user has, and the rule by which it may have more.
//!
//! The rule is the *dynamic threshold* of Choudhury and Hahne, with which switches share a buffer among their ports: a
//! user may have a fixed multiple of what is still free. So the largest user is refused first, some room always remains
//! for a smaller one, and no share depends on the number of users.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

use crate::payer::Payer;

/// With this multiple, a user that is alone gets 93 % of a limit, and a second one then still gets 5 %.
const MULTIPLE_OF_FREE: usize = 16;
/// This fraction of a limit is only for administrators and returning holders. On the smallest member it is one connection.
const RESERVE_DIVISOR: usize = 64;

/// What all users of a member have in common. Each variant names the unit of its amounts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// Of lasting calls, their watches and their connections.
    LastingBytes,
    /// The part of those that belongs to sessions.
    SessionBytes,
    /// The part of those that belongs to connections which keep a lease alive.
    HoldingBytes,
    /// Those with a lasting call. The others can be closed without a loss.
    Connections,
    /// Session and Watch of the service Locks.
    LockStreams,
    /// Requests over HTTP that wait, and the places that are kept between them.
    Polls,
}

const LIMITS: usize = Limit::Polls as usize + 1;

/// An amount for each [`Limit`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Amounts([usize; LIMITS]);

impl Amounts {
    pub const ZERO: Amounts = Amounts([0; LIMITS]);

    pub fn one(limit: Limit) -> Amounts {
        let mut amounts = Amounts::ZERO;
        amounts[limit] = 1;
        amounts
    }

    fn replace(&mut self, before: Amounts, after: Amounts) {
        for (index, sum) in self.0.iter_mut().enumerate() {
            *sum = *sum + after.0[index] - before.0[index];
        }
    }
}

impl Index<Limit> for Amounts {
    type Output = usize;

    fn index(&self, limit: Limit) -> &usize {
        &self.0[limit as usize]
    }
}

impl IndexMut<Limit> for Amounts {
    fn index_mut(&mut self, limit: Limit) -> &mut usize {
        &mut self.0[limit as usize]
    }
}

#[derive(Default)]
pub(super) struct Ledger {
    pub total: Amounts,
    /// Without those that have nothing.
    by_payer: BTreeMap<Payer, Amounts>,
}

impl Ledger {
    /// Records that something of `payer` has changed its size.
    pub fn replace(&mut self, payer: &Payer, before: Amounts, after: Amounts) {
        self.total.replace(before, after);
        let own = self.by_payer.entry(payer.clone()).or_default();
        own.replace(before, after);
        if *own == Amounts::ZERO {
            self.by_payer.remove(payer);
        }
    }

    pub fn of(&self, payer: &Payer) -> Amounts {
        self.by_payer.get(payer).copied().unwrap_or_default()
    }

    /// The most that one user has.
    pub fn largest(&self, measure: impl Fn(Amounts) -> usize) -> usize {
        self.by_payer.values().copied().map(measure).max().unwrap_or(0)
    }
}

/// The state of one limit, in its unit.
#[derive(Clone, Copy)]
pub(super) struct Occupancy {
    pub capacity: usize,
    /// By all users.
    pub used: usize,
}

impl Occupancy {
    /// Whether a user may have `own`, which is a part of `used`.
    pub fn allows(self, own: usize, is_administrator: bool) -> bool {
        let reserve = if is_administrator { 0 } else { reserve_of(self.capacity) };
        let free = self.capacity.checked_sub(self.used + reserve);
        free.is_some_and(|free| own <= free.saturating_mul(MULTIPLE_OF_FREE))
    }

    /// As if the `largest` user had no more than it can get alone. It has more if its holders have come from a lost member,
    /// or if the capacity has shrunk. That must not take the room of the others.
    pub fn without_excess_of(self, largest: usize) -> Occupancy {
        let common = self.capacity - reserve_of(self.capacity);
        let lone_share = common - common.div_ceil(MULTIPLE_OF_FREE + 1);
        let excess = largest.saturating_sub(lone_share);
        Occupancy { used: self.used.saturating_sub(excess), ..self }
    }

    /// Whether some user may be over its share.
    pub fn is_crowded(self) -> bool {
        !self.allows(self.used, false)
    }
}

pub(super) fn reserve_of(capacity: usize) -> usize {
    capacity.div_ceil(RESERVE_DIVISOR)
}
