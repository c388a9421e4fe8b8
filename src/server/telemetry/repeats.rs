//! Collapses repeated lines into one a minute, with their number.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use super::line::Line;

/// The time for which repetitions of a line are counted before they are written.
const WINDOW: Duration = Duration::from_secs(60);
/// How often a line about a change of state is written in one window. Hiding the second of two outages would leave
/// the reader with a wrong state.
const CHANGES_PER_WINDOW: u32 = 5;
/// The size of the remembered lines. Further lines are written every time.
const MAX_BYTES: usize = 1 << 20;

#[derive(Default)]
pub struct Repeats {
    by_meaning: HashMap<String, Seen>,
    /// When the window of each line ends, in order.
    ends: VecDeque<(Duration, String)>,
    bytes: usize,
}

/// The occurrences of a line in its current window.
struct Seen {
    written: u32,
    /// The number of those that were not written, and the last of them.
    hidden: Option<(u64, Line)>,
}

impl Repeats {
    /// Returns `line` if it is to be written now.
    pub fn admit(&mut self, line: Line, now: Duration) -> Option<Line> {
        let limit = if line.is_change { CHANGES_PER_WINDOW } else { 1 };
        match self.by_meaning.get_mut(&line.meaning) {
            Some(seen) if seen.written < limit => seen.written += 1,
            Some(seen) => {
                let count = seen.hidden.as_ref().map_or(0, |(count, _)| *count);
                seen.hidden = Some((count + 1, line));
                return None;
            }
            None if self.bytes < MAX_BYTES => self.begin_window(line.meaning.clone(), now),
            None => {}
        }
        Some(line)
    }

    fn begin_window(&mut self, meaning: String, now: Duration) {
        self.bytes += meaning.len();
        self.ends.push_back((now.saturating_add(WINDOW), meaning.clone()));
        self.by_meaning.insert(meaning, Seen { written: 1, hidden: None });
    }

    /// When [`Repeats::take_due`] has something to do.
    pub fn next_end(&self) -> Option<Duration> {
        self.ends.front().map(|(end, _)| *end)
    }

    /// Ends the windows that are over. Returns the last repetition of each of their lines, with the number.
    pub fn take_due(&mut self, now: Duration) -> Vec<(u64, Line)> {
        let due = self.ends.partition_point(|(end, _)| *end <= now);
        let repeated = self.end_windows(due);
        for (_, line) in &repeated {
            self.begin_window(line.meaning.clone(), now);
        }
        repeated
    }

    /// Like [`Repeats::take_due`], for all windows.
    pub fn take_all(&mut self) -> Vec<(u64, Line)> {
        self.end_windows(self.ends.len())
    }

    fn end_windows(&mut self, count: usize) -> Vec<(u64, Line)> {
        let mut repeated = Vec::new();
        for (_, meaning) in self.ends.drain(..count) {
            self.bytes -= meaning.len();
            repeated.extend(self.by_meaning.remove(&meaning).and_then(|seen| seen.hidden));
        }
        repeated.sort_by_key(|(_, line)| line.at_ms);
        repeated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_bounded_and_lines_beyond_it_are_not_lost() {
        let mut repeats = Repeats::default();
        let line = |number| Line { meaning: format!("{number:01024}"), ..Line::default() };
        let fitting = MAX_BYTES / 1024;
        for number in 0..2 * fitting {
            assert!(repeats.admit(line(number), Duration::ZERO).is_some());
        }
        assert_eq!(repeats.by_meaning.len(), fitting);
        assert!(repeats.admit(line(fitting), Duration::ZERO).is_some());
        assert!(repeats.take_due(WINDOW).is_empty());
        assert_eq!((repeats.bytes, repeats.by_meaning.len(), repeats.next_end()), (0, 0, None));
    }
}
