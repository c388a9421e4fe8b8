//! Messages on standard error that never block or end the caller.
//!
//! A command that holds a lock must renew it and stop its job even if standard error is a full disk, a closed pipe
//! or a pipe that is not read. So a thread writes the messages, and those that cannot be written are dropped.

use std::fmt::Display;
use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::mpsc::{self, SyncSender};
use std::time::Duration;

use holdfast_base::types::text::printable;
use holdfast_common::secrets::hide;

/// The maximum number of unwritten messages. Further ones are dropped.
const MAX_QUEUED: usize = 64;
/// How long the end of the process waits for unwritten messages.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

enum Task {
    Write(String),
    /// Dropped when all earlier messages are written.
    Flush(#[allow(dead_code, reason = "only its end matters")] mpsc::Sender<()>),
}

static WRITER: OnceLock<SyncSender<Task>> = OnceLock::new();

/// Prints `holdfast: TEXT` as one line, without control characters and secrets.
pub fn print(text: impl Display) {
    let line = format!("holdfast: {}\n", printable(&hide(&text.to_string())));
    _ = WRITER.get_or_init(start_writer).try_send(Task::Write(line));
}

/// Prints what the client library finds out about other clusters, the password file and `reap`, and a refused record or a
/// repeated crash of `--once`. The commands report its other events themselves.
pub fn print_library_warnings() {
    struct Printer;
    impl log::Log for Printer {
        fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
            let event = metadata.target().strip_prefix("holdfast_client::");
            matches!(
                event,
                Some(
                    "stray_endpoint"
                        | "cluster_changed"
                        | "tokens_went_back"
                        | "refused"
                        | "crashed"
                        | "password_file"
                        | "reap"
                )
            )
        }

        fn log(&self, record: &log::Record<'_>) {
            if self.enabled(record.metadata()) {
                print(record.args());
            }
        }

        fn flush(&self) {}
    }
    if log::set_logger(&Printer).is_ok() {
        log::set_max_level(log::LevelFilter::Warn);
    }
}

/// Waits until all messages are written, at most for [`FLUSH_TIMEOUT`].
pub fn flush() {
    let Some(writer) = WRITER.get() else { return };
    let (done, written) = mpsc::channel();
    _ = writer.try_send(Task::Flush(done));
    _ = written.recv_timeout(FLUSH_TIMEOUT);
}

#[allow(clippy::disallowed_methods, reason = "commands are not simulated")]
fn start_writer() -> SyncSender<Task> {
    let (writer, tasks) = mpsc::sync_channel(MAX_QUEUED);
    // Failures are ignored, because they could only be reported on standard error.
    _ = std::thread::Builder::new().spawn(move || {
        for task in tasks {
            if let Task::Write(line) = task {
                // A job may have the terminal.
                _ = super::job::in_background(|| io::stderr().write_all(line.as_bytes()));
            }
        }
    });
    writer
}
