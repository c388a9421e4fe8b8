//! The outputs of the log: standard error, standard output and files, which can be rotated.
//!
//! An output can block for any time, like a pipe that is not read. So each has a queue and a thread, and a line that
//! does not fit into the queue is dropped and counted.
//!
//! The rotation is our own because `--log-rotation-config-json` must act as in etcd: it limits the age and the number of full files
//! together, and shippers of logs match their names. `file-rotate` 0.8 takes one of those limits, and has other names.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use holdfast_base::clock::{Clock, Rfc3339};
use holdfast_base::metrics::DROPPED_LOG_LINES;

/// Lines are dropped while this many bytes wait for an output.
const MAX_QUEUED_BYTES: usize = 1 << 20;
/// How long [`Outputs::drain`] waits for each output.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const DAY_MS: u64 = 86_400_000;

/// How often the files were to be opened again.
static REOPENINGS: AtomicU64 = AtomicU64::new(0);

/// Makes each log file open its path again before its next line, as a tool that has moved it expects.
pub(crate) fn reopen_files() {
    REOPENINGS.fetch_add(1, Ordering::Relaxed);
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogOutput {
    Stderr,
    Stdout,
    /// Lines are appended.
    File(PathBuf),
}

/// The maximum size of a log file, and how many full files to keep.
///
/// A full file is renamed to contain the time, as in `etcd-2026-01-31T12-00-00.250.log`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rotation {
    pub max_bytes: u64,
    /// Zero means no limit.
    pub max_age_days: u64,
    /// Zero means no limit.
    pub max_backups: usize,
}

/// Passes each line to all outputs. Writing never blocks.
pub struct Outputs(Vec<Queue>);

struct Queue {
    messages: mpsc::Sender<Message>,
    backlog: Arc<Backlog>,
}

#[derive(Default)]
struct Backlog {
    bytes: AtomicUsize,
    /// The dropped lines that the log does not mention yet.
    dropped: AtomicU64,
}

enum Message {
    Line(Vec<u8>),
    /// Answered when all earlier lines are written.
    Drain(mpsc::Sender<()>),
}

/// Writes one line, and may block.
type Output = Box<dyn FnMut(&[u8]) -> io::Result<()> + Send>;

impl Outputs {
    /// Opens all outputs. Standard error replaces a file that cannot be opened, and the reason is returned for
    /// a warning. It also receives each line that a file fails to take later.
    pub fn open(
        outputs: &[LogOutput],
        rotation: Option<Rotation>,
        clock: &Arc<dyn Clock>,
    ) -> (Outputs, Vec<io::Error>) {
        let stderr = || -> Output { Box::new(|line| io::stderr().write_all(line)) };
        let has_stderr = outputs.contains(&LogOutput::Stderr);
        let mut failures = Vec::new();
        let mut opened = Vec::new();
        for output in outputs {
            match output {
                LogOutput::Stderr => opened.push(stderr()),
                LogOutput::Stdout => opened.push(Box::new(|line| {
                    io::stdout().write_all(line).and_then(|()| io::stdout().flush())
                })),
                LogOutput::File(path) => match LogFile::open(path.clone(), rotation, clock.clone())
                {
                    Ok(file) => opened.push(with_fallback(file, (!has_stderr).then(stderr))),
                    Err(error) => failures.push(error),
                },
            }
        }
        if !failures.is_empty() && !has_stderr {
            opened.push(stderr());
        }
        (Outputs(opened.into_iter().map(Queue::start).collect()), failures)
    }

    /// Waits until all lines so far are written. Returns false if an output is blocked.
    pub fn drain(&self) -> bool {
        let is_blocked = |queue: &&Queue| {
            let (done, written) = mpsc::channel();
            queue.messages.send(Message::Drain(done)).is_err()
                || written.recv_timeout(DRAIN_TIMEOUT).is_err()
        };
        self.0.iter().filter(is_blocked).count() == 0
    }

    /// Queues one line for all outputs.
    pub fn push(&self, line: &[u8]) {
        self.0.iter().for_each(|queue| queue.push(line));
    }
}

impl Queue {
    #[allow(
        clippy::disallowed_methods,
        reason = "an output may block, and no result depends on its timing"
    )]
    fn start(mut output: Output) -> Queue {
        let (messages, received) = mpsc::channel();
        let queue = Queue { messages, backlog: Arc::default() };
        let backlog = queue.backlog.clone();
        let write_all = move || {
            for message in received {
                match message {
                    Message::Line(line) => backlog.on_written(line.len(), output(&line).is_ok()),
                    // Fails if the caller has stopped waiting.
                    Message::Drain(done) => _ = done.send(()),
                }
            }
        };
        let spawned = thread::Builder::new().name("log-output".to_owned()).spawn(write_all);
        spawned.expect("a process that cannot start threads cannot run a member");
        queue
    }

    fn push(&self, line: &[u8]) {
        let queued = self.backlog.bytes.fetch_add(line.len(), Ordering::Relaxed);
        if queued >= MAX_QUEUED_BYTES || self.messages.send(Message::Line(line.to_vec())).is_err() {
            self.backlog.bytes.fetch_sub(line.len(), Ordering::Relaxed);
            self.backlog.count_dropped();
        }
    }
}

impl Backlog {
    fn count_dropped(&self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
        DROPPED_LOG_LINES.increment();
    }

    /// Records that a line has left the queue. Reports dropped lines once the output has caught up.
    fn on_written(&self, bytes: usize, succeeded: bool) {
        let is_empty = self.bytes.fetch_sub(bytes, Ordering::Relaxed) == bytes;
        if !succeeded {
            self.count_dropped();
        } else if is_empty && let lines @ 1.. = self.dropped.swap(0, Ordering::Relaxed) {
            tracing::warn!(lines, "log lines were dropped because an output was blocked or failed");
        }
    }
}

/// Writes to `file`, and to `fallback` what the file does not take. Warns once until the file works again.
fn with_fallback(mut file: LogFile, mut fallback: Option<Output>) -> Output {
    let mut is_failing = false;
    Box::new(move |line| {
        let Err(error) = file.write_line(line) else {
            is_failing = false;
            return Ok(());
        };
        if !std::mem::replace(&mut is_failing, true) {
            let file = file.path.display();
            tracing::warn!(%file, %error, "cannot write to --log-outputs; logging to standard error instead");
        }
        fallback.as_mut().map_or(Ok(()), |fallback| fallback(line))
    })
}

struct LogFile {
    path: PathBuf,
    file: File,
    bytes: u64,
    reopenings: u64,
    rotation: Option<Rotation>,
    clock: Arc<dyn Clock>,
}

impl LogFile {
    fn open(
        path: PathBuf,
        rotation: Option<Rotation>,
        clock: Arc<dyn Clock>,
    ) -> io::Result<LogFile> {
        let reopenings = REOPENINGS.load(Ordering::Relaxed);
        let opened = append(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (bytes, file) = opened.map_err(|error| {
            io::Error::new(error.kind(), format!("log file {}: {error}", path.display()))
        })?;
        Ok(LogFile { path, file, bytes, reopenings, rotation, clock })
    }

    fn write_line(&mut self, line: &[u8]) -> io::Result<()> {
        if self.reopenings != REOPENINGS.load(Ordering::Relaxed) {
            *self = LogFile::open(self.path.clone(), self.rotation, self.clock.clone())?;
        }
        let length = line.len() as u64;
        let overflows = |it: &Rotation| self.bytes > 0 && self.bytes + length > it.max_bytes;
        // If the file cannot be rotated, the line is still appended to it.
        let rotated = self.rotation.filter(overflows).map_or(Ok(()), |it| self.rotate(it));
        self.file.write_all(line)?;
        self.bytes += length;
        rotated
    }

    fn rotate(&mut self, rotation: Rotation) -> io::Result<()> {
        let now_ms = self.clock.wall_ms();
        let full = self.path.with_file_name(self.rotated_name(now_ms));
        if !full.exists() {
            // The file is missing if it was removed, or if the last rotation could not create it.
            if self.path.exists() {
                fs::rename(&self.path, &full)?;
            }
            self.file = append(&self.path)?;
            self.bytes = 0;
        }
        let mut old = self.rotated_files()?;
        let surplus = match rotation.max_backups {
            0 => 0,
            kept => old.len().saturating_sub(kept),
        };
        let oldest = match rotation.max_age_days {
            0 => String::new(),
            days => self.rotated_name(now_ms.saturating_sub(days.saturating_mul(DAY_MS))),
        };
        let outdated = old.iter().filter(|name| **name < oldest).count();
        old.truncate(surplus.max(outdated));
        old.iter().try_for_each(|name| fs::remove_file(self.path.with_file_name(name)))
    }

    /// The name of a file that became full at this time.
    fn rotated_name(&self, ms: u64) -> String {
        let time = Rfc3339(ms).to_string().replace(':', "-");
        let (stem, extension) = self.name_parts();
        format!("{stem}-{}{extension}", time.trim_end_matches('Z'))
    }

    fn name_parts(&self) -> (String, String) {
        let text = |part: Option<&std::ffi::OsStr>| {
            part.unwrap_or_default().to_string_lossy().into_owned()
        };
        let extension = match text(self.path.extension()) {
            extension if extension.is_empty() => extension,
            extension => format!(".{extension}"),
        };
        (text(self.path.file_stem()), extension)
    }

    /// The names of full files, oldest first.
    fn rotated_files(&self) -> io::Result<Vec<String>> {
        let (stem, extension) = self.name_parts();
        let folder = self.path.parent().filter(|folder| !folder.as_os_str().is_empty());
        let mut names = Vec::new();
        for entry in fs::read_dir(folder.unwrap_or(Path::new(".")))? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let time = name
                .strip_prefix(&stem)
                .and_then(|rest| rest.strip_prefix('-')?.strip_suffix(extension.as_str()));
            if time.is_some_and(is_time) {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }
}

/// Returns whether `text` has the form `2026-01-31T12-00-00.250`.
fn is_time(text: &str) -> bool {
    let shape = |byte: u8| if byte.is_ascii_digit() { b'0' } else { byte };
    text.bytes().map(shape).eq(*b"0000-00-00T00-00-00.000")
}

fn append(path: &Path) -> io::Result<File> {
    let is_new = !path.exists();
    let file = OpenOptions::new().create(true).append(true).open(path)?;
    if is_new {
        holdfast_base::vfs::private::apply_inherited_umask(path, 0o666)?;
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::clock::ManualClock;

    #[test]
    fn a_full_file_is_rotated_and_the_oldest_are_removed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("etcd.log");
        std::fs::write(folder.path().join("etcd-old.log"), "not ours").unwrap();
        let clock = Arc::new(ManualClock::at_wall_ms(1_709_251_199_007));
        let rotation = Rotation { max_bytes: 10, max_age_days: 0, max_backups: 2 };
        let shared: Arc<dyn Clock> = clock.clone();
        let outputs = [LogOutput::File(path.clone())];
        let (outputs, failures) = Outputs::open(&outputs, Some(rotation), &shared);
        assert!(failures.is_empty(), "{failures:?}");
        for line in 1..=5 {
            outputs.push(format!("line {line}\n").as_bytes());
            while !outputs.drain() {}
            clock.advance(Duration::from_millis(1));
        }
        let mut found: Vec<(String, String)> = std::fs::read_dir(folder.path())
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .map(|path| {
                let name = path.file_name().unwrap().to_string_lossy().into_owned();
                (name, std::fs::read_to_string(path).unwrap())
            })
            .collect();
        found.sort();
        let expected = [
            ("etcd-2024-02-29T23-59-59.010.log", "line 3\n"),
            ("etcd-2024-02-29T23-59-59.011.log", "line 4\n"),
            ("etcd-old.log", "not ours"),
            ("etcd.log", "line 5\n"),
        ];
        let expected = expected.map(|(name, text)| (name.to_owned(), text.to_owned()));
        assert_eq!(found, expected);
    }

    #[test]
    fn rotation_creates_a_missing_file_again() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("etcd.log");
        let rotation = Rotation { max_bytes: 10, max_age_days: 0, max_backups: 0 };
        let clock = Arc::new(ManualClock::at_wall_ms(0));
        let mut file = LogFile::open(path.clone(), Some(rotation), clock).unwrap();
        file.write_line(b"line 1\n").unwrap();
        fs::remove_file(&path).unwrap();
        file.write_line(b"line 2\n").unwrap();
        assert_eq!(fs::read_to_string(path).unwrap(), "line 2\n");
    }

    #[test]
    fn the_fallback_does_not_duplicate_stderr() {
        let clock: Arc<dyn Clock> = Arc::new(ManualClock::at_wall_ms(0));
        let outputs = [LogOutput::File("/no/such/folder/etcd.log".into()), LogOutput::Stderr];
        assert_eq!(Outputs::open(&outputs, None, &clock).0.0.len(), 1);
    }

    #[test]
    fn an_unwritable_file_is_reported_and_logging_falls_back_to_stderr() {
        let clock: Arc<dyn Clock> = Arc::new(ManualClock::at_wall_ms(0));
        let outputs = [LogOutput::File("/no/such/folder/etcd.log".into())];
        let (outputs, failures) = Outputs::open(&outputs, None, &clock);
        let text = failures[0].to_string();
        assert!(text.contains("/no/such/folder/etcd.log: No such file"), "{text}");
        assert_eq!(outputs.0.len(), 1);
    }

    /// An output that blocks until the test receives the line.
    fn rendezvous() -> (Output, mpsc::Receiver<Vec<u8>>) {
        let (sender, lines) = mpsc::sync_channel(0);
        (Box::new(move |line| sender.send(line.to_vec()).map_err(io::Error::other)), lines)
    }

    #[test]
    fn a_blocked_output_drops_and_counts_lines_and_continues_afterwards() {
        let (output, lines) = rendezvous();
        let outputs = Outputs(vec![Queue::start(output)]);
        let before = DROPPED_LOG_LINES.get();
        for number in 0..7 {
            outputs.push(&vec![number; MAX_QUEUED_BYTES / 4]);
        }
        assert_eq!(DROPPED_LOG_LINES.get() - before, 3);
        assert!(!outputs.drain());
        assert!(lines.iter().take(4).map(|line| line[0]).eq(0..4));
        outputs.push(b"later");
        assert_eq!(lines.recv().unwrap(), b"later");
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "only Linux has /dev/full")]
    fn a_line_for_a_full_disk_goes_to_the_fallback() {
        let (fallback, lines) = rendezvous();
        let file =
            LogFile::open("/dev/full".into(), None, Arc::new(ManualClock::at_wall_ms(0))).unwrap();
        let outputs = Outputs(vec![Queue::start(with_fallback(file, Some(fallback)))]);
        outputs.push(b"line");
        drop(outputs);
        assert_eq!(lines.recv().unwrap(), b"line");
    }
}
