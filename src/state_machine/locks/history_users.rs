//! How much of the history of locks each user has, so that the largest one makes room for new rows.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::history_class::Class;

pub(super) type UserName = Arc<str>;

#[derive(Debug, Default)]
pub(super) struct HistoryUsers {
    /// No user is without rows.
    rows: BTreeMap<UserName, Shares>,
    by_weight: BTreeSet<(usize, UserName)>,
}

/// For each [`Class::share`], the weight and the numbers of a user's rows.
#[derive(Debug, Default)]
struct Shares([(usize, BTreeSet<u64>); Class::SHARES]);

impl Shares {
    fn weight(&self) -> usize {
        self.0.iter().map(|(weight, _)| weight).sum()
    }

    /// The oldest row of each share, beginning with the share that most exceeds its part.
    fn oldest_rows(&self) -> impl Iterator<Item = u64> {
        let mut shares: [usize; Class::SHARES] = std::array::from_fn(|share| share);
        shares.sort_by_key(|share| Reverse(self.0[*share].0 >> share));
        shares.into_iter().filter_map(|share| self.0[share].1.first().copied())
    }
}

impl HistoryUsers {
    /// Returns the name in memory that all rows of the user share.
    pub fn add(&mut self, user: &str, class: Class, number: u64, weight: usize) -> UserName {
        let known = self.rows.get_key_value(user);
        let user = known.map_or_else(|| user.into(), |(name, _)| name.clone());
        let shares = self.rows.entry(user.clone()).or_default();
        self.by_weight.remove(&(shares.weight(), user.clone()));
        let (sum, numbers) = &mut shares.0[class.share()];
        *sum += weight;
        numbers.insert(number);
        self.by_weight.insert((shares.weight(), user.clone()));
        user
    }

    /// The inverse of [`HistoryUsers::add`].
    pub fn remove(&mut self, user: UserName, class: Class, number: u64, weight: usize) {
        let shares = self.rows.get_mut(&user).expect("the row was added");
        self.by_weight.remove(&(shares.weight(), user.clone()));
        let (sum, numbers) = &mut shares.0[class.share()];
        *sum -= weight;
        numbers.remove(&number);
        match shares.weight() {
            0 => _ = self.rows.remove(&user),
            weight => _ = self.by_weight.insert((weight, user)),
        }
    }

    /// The rows that may make room, beginning with those of the largest user.
    pub fn oldest_rows(&self) -> impl Iterator<Item = u64> {
        self.by_weight.iter().rev().flat_map(|(_, user)| self.rows[user].oldest_rows())
    }
}
