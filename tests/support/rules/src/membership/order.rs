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
    sources: [usize; 2],
}

#[derive(Debug, Default)]
pub struct Order {
    moments: Vec<Moment>,
    /// The successors of each moment.
    successors: Vec<Vec<usize>>,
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
        self.moments.push(Moment { earliest, latest, sources: [number, number] });
        self.successors.push(Vec::new());
        number
    }

    pub fn before(&mut self, first: usize, then: usize) {
        self.successors[first].push(then);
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
            let Moment { earliest, sources, .. } = self.moments[moment];
            for &later in &self.successors[moment] {
                let later = &mut self.moments[later];
                if later.earliest < earliest {
                    (later.earliest, later.sources[0]) = (earliest, sources[0]);
                }
            }
        }
        for &moment in sorted.iter().rev() {
            for &later in &self.successors[moment] {
                let Moment { latest, sources, .. } = self.moments[later];
                let moment = &mut self.moments[moment];
                if moment.latest > latest {
                    (moment.latest, moment.sources[1]) = (latest, sources[1]);
                }
            }
        }
        let is_empty = |&&moment: &&usize| self.earliest(moment) > self.latest(moment);
        match sorted.iter().find(is_empty) {
            None => Ok(()),
            Some(&moment) => {
                let [not_before, not_after] = self.moments[moment].sources;
                Err(Conflict::Bounds(moment, not_before, not_after))
            }
        }
    }

    /// All moments in topological order.
    fn sorted(&self) -> Result<Vec<usize>, Conflict> {
        let all: Range<usize> = 0..self.moments.len();
        let mut in_degree = vec![0; self.moments.len()];
        for &later in self.successors.iter().flatten() {
            in_degree[later] += 1;
        }
        let mut sorted: Vec<usize> = all.clone().filter(|moment| in_degree[*moment] == 0).collect();
        let mut at = 0;
        while let Some(&moment) = sorted.get(at) {
            at += 1;
            for &later in &self.successors[moment] {
                in_degree[later] -= 1;
                if in_degree[later] == 0 {
                    sorted.push(later);
                }
            }
        }
        let unsorted: Vec<bool> = in_degree.iter().map(|count| *count > 0).collect();
        if unsorted.contains(&true) { Err(self.cycle(&unsorted)) } else { Ok(sorted) }
    }

    /// Finds a cycle among the moments that the topological sort left over.
    fn cycle(&self, unsorted: &[bool]) -> Conflict {
        let mut predecessor = vec![0; unsorted.len()];
        for moment in (0..unsorted.len()).filter(|moment| unsorted[*moment]) {
            for &later in &self.successors[moment] {
                predecessor[later] = moment;
            }
        }
        let mut path = vec![unsorted.iter().position(|unsorted| *unsorted).expect("some are left")];
        loop {
            let next = predecessor[path[path.len() - 1]];
            if let Some(at) = path.iter().position(|moment| *moment == next) {
                path.drain(..at);
                path.reverse();
                return Conflict::Cycle(path);
            }
            path.push(next);
        }
    }
}
