//! A solver for ordering constraints between moments whose times are known only as intervals.
//!
//! Each constraint narrows the intervals. An empty interval or a cycle means that the constraints conflict.

use std::ops::Range;

/// A point in time, in microseconds.
#[derive(Debug, Clone, Copy)]
struct Moment {
    earliest: u64,
    latest: u64,
    /// The moments that these bounds come from.
    from: [usize; 2],
}

#[derive(Debug, Default)]
pub struct Order {
    moments: Vec<Moment>,
    /// The successors of each moment.
    later: Vec<Vec<usize>>,
}

/// A proof that the constraints cannot all hold.
#[derive(Debug, PartialEq, Eq)]
pub enum Conflict {
    /// Each moment precedes the next, and the last precedes the first.
    Cycle(Vec<usize>),
    /// A moment with an empty interval, and the sources of its lower and upper bound.
    Bounds(usize, usize, usize),
}

impl Order {
    /// Adds a moment within an interval and returns its index.
    pub fn moment(&mut self, earliest: u64, latest: u64) -> usize {
        let number = self.moments.len();
        self.moments.push(Moment { earliest, latest, from: [number, number] });
        self.later.push(Vec::new());
        number
    }

    pub fn before(&mut self, first: usize, then: usize) {
        self.later[first].push(then);
    }

    pub fn earliest(&self, moment: usize) -> u64 {
        self.moments[moment].earliest
    }

    pub fn latest(&self, moment: usize) -> u64 {
        self.moments[moment].latest
    }

    /// Propagates all bounds along the constraints.
    ///
    /// # Errors
    ///
    /// If the constraints conflict.
    pub fn narrow(&mut self) -> Result<(), Conflict> {
        let sorted = self.sorted()?;
        for &moment in &sorted {
            let Moment { earliest, from, .. } = self.moments[moment];
            for &later in &self.later[moment] {
                let later = &mut self.moments[later];
                if later.earliest < earliest {
                    (later.earliest, later.from[0]) = (earliest, from[0]);
                }
            }
        }
        for &moment in sorted.iter().rev() {
            for &later in &self.later[moment] {
                let Moment { latest, from, .. } = self.moments[later];
                let moment = &mut self.moments[moment];
                if moment.latest > latest {
                    (moment.latest, moment.from[1]) = (latest, from[1]);
                }
            }
        }
        let none_left = |&&moment: &&usize| self.earliest(moment) > self.latest(moment);
        match sorted.iter().find(none_left) {
            None => Ok(()),
            Some(&moment) => {
                let [not_before, not_after] = self.moments[moment].from;
                Err(Conflict::Bounds(moment, not_before, not_after))
            }
        }
    }

    /// All moments in topological order.
    fn sorted(&self) -> Result<Vec<usize>, Conflict> {
        let all: Range<usize> = 0..self.moments.len();
        let mut earlier = vec![0; self.moments.len()];
        for &later in self.later.iter().flatten() {
            earlier[later] += 1;
        }
        let mut sorted: Vec<usize> = all.clone().filter(|moment| earlier[*moment] == 0).collect();
        let mut at = 0;
        while let Some(&moment) = sorted.get(at) {
            at += 1;
            for &later in &self.later[moment] {
                earlier[later] -= 1;
                if earlier[later] == 0 {
                    sorted.push(later);
                }
            }
        }
        let left: Vec<bool> = earlier.iter().map(|count| *count > 0).collect();
        if left.contains(&true) { Err(self.cycle(&left)) } else { Ok(sorted) }
    }

    /// Finds a cycle among the moments that the topological sort left over.
    fn cycle(&self, left: &[bool]) -> Conflict {
        let mut before = vec![0; left.len()];
        for moment in (0..left.len()).filter(|moment| left[*moment]) {
            for &later in &self.later[moment] {
                before[later] = moment;
            }
        }
        let mut path = vec![left.iter().position(|left| *left).expect("some are left")];
        loop {
            let next = before[path[path.len() - 1]];
            if let Some(at) = path.iter().position(|moment| *moment == next) {
                path.drain(..at);
                path.reverse();
                return Conflict::Cycle(path);
            }
            path.push(next);
        }
    }
}
