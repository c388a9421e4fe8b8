//! How much of the history of locks each user has, so that the largest one makes room for new rows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(super) type UserName = Arc<str>;

#[derive(Debug, Default)]
pub(super) struct HistoryUsers {
    /// The weight and the numbers of each user's rows. No user is without rows.
    rows: BTreeMap<UserName, (usize, BTreeSet<u64>)>,
    by_weight: BTreeSet<(usize, UserName)>,
}

impl HistoryUsers {
    /// Returns the name in memory that all rows of the user share.
    pub fn add(&mut self, user: &str, number: u64, weight: usize) -> UserName {
        let known = self.rows.get_key_value(user);
        let user = known.map_or_else(|| user.into(), |(name, _)| name.clone());
        let (sum, numbers) = self.rows.entry(user.clone()).or_default();
        self.by_weight.remove(&(*sum, user.clone()));
        *sum += weight;
        numbers.insert(number);
        self.by_weight.insert((*sum, user.clone()));
        user
    }

    /// The inverse of [`HistoryUsers::add`].
    pub fn remove(&mut self, user: UserName, number: u64, weight: usize) {
        let (sum, numbers) = self.rows.get_mut(&user).expect("the row was added");
        self.by_weight.remove(&(*sum, user.clone()));
        *sum -= weight;
        numbers.remove(&number);
        if numbers.is_empty() {
            self.rows.remove(&user);
        } else {
            self.by_weight.insert((*sum, user));
        }
    }

    /// The number of each user's oldest row, beginning with the largest user.
    pub fn oldest_rows(&self) -> impl Iterator<Item = u64> {
        self.by_weight.iter().rev().filter_map(|(_, user)| self.rows[user].1.first().copied())
    }
}
