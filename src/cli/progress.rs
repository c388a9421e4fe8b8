//! Shows the progress of a long task on a terminal.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use tokio::time::Instant;

use holdfast_base::types::text::byte_size;

/// The interval between two updates, and the time before the first.
const INTERVAL: Duration = Duration::from_millis(500);

pub struct Progress {
    task: &'static str,
    total_bytes: u64,
    shown_at: Instant,
    is_shown: bool,
    is_terminal: bool,
}

impl Progress {
    /// `total_bytes`: zero if it is unknown.
    pub fn new(task: &'static str, total_bytes: u64) -> Progress {
        let is_terminal = io::stderr().is_terminal();
        Progress { task, total_bytes, shown_at: Instant::now(), is_shown: false, is_terminal }
    }

    pub fn show(&mut self, bytes: u64) {
        if !self.is_terminal || self.shown_at.elapsed() < INTERVAL {
            return;
        }
        (self.shown_at, self.is_shown) = (Instant::now(), true);
        let of = match self.total_bytes {
            0 => String::new(),
            total => format!(" of {}", byte_size(total)),
        };
        // Errors do not matter here.
        let _ = write!(io::stderr(), "\r\x1b[K{}: {}{of}", self.task, byte_size(bytes));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_shown {
            let _ = write!(io::stderr(), "\r\x1b[K");
        }
    }
}
