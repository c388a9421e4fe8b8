//! Random numbers for tests that are replayed from their seed.

use crate::clock::{Entropy, SeededEntropy};

/// A generator that gives the same numbers from the same seed in every build.
pub struct Random(SeededEntropy);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(SeededEntropy::new(seed))
    }

    pub fn number(&mut self) -> u64 {
        self.0.random_u64()
    }

    pub fn below(&mut self, end: u64) -> u64 {
        self.number() % end
    }

    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.below(from.len() as u64) as usize].clone()
    }
}
