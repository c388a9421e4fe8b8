//! The log: one line per event, in etcd's format, on standard error or in the outputs of `--log-outputs`.
//!
//! ```text
//! {"level":"info","ts":"2026-01-31T12:00:00.250Z","caller":"leases/expiry.rs:88","msg":"lease expired","lease":"4d"}
//! ```
//!
//! The fields of an event follow the four fixed keys. Spans are not printed. The value of a field whose name
//! indicates a token or a password is never printed, not even if a library logs it. Repetitions of a line are
//! collapsed ([`repeats`]), so code that logs needs no rate limit.

mod line;
mod outputs;
mod repeats;

use std::io::{self, IsTerminal as _};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};

use tracing::level_filters::{LevelFilter, STATIC_MAX_LEVEL};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::util::{SubscriberInitExt as _, TryInitError};

use holdfast_base::clock::Clock;

use holdfast_base::sync::locked;
use line::Line;
use outputs::Outputs;
pub(crate) use outputs::reopen_files;
pub use outputs::{LogOutput, Rotation};
use repeats::Repeats;

/// The format of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// One JSON object per line.
    Json,
    /// Time, level, caller and message between tabs, then the fields as JSON.
    Console,
}

/// The log settings of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSettings {
    /// The minimum severity of logged events.
    pub level: LevelFilter,
    /// `None`: the console format if all outputs are terminals, otherwise JSON.
    pub format: Option<LogFormat>,
    pub outputs: Vec<LogOutput>,
    /// For the log file. Only allowed if it is the only output.
    pub rotation: Option<Rotation>,
}

static OUTPUTS: OnceLock<Outputs> = OnceLock::new();
static LOG: OnceLock<Arc<Log>> = OnceLock::new();

/// Logs the repetitions that were only counted so far.
pub fn flush_repeats() {
    if let Some(log) = LOG.get() {
        log.write_repeated(log.repeats().take_all());
    }
}

/// Waits until the lines logged so far are written, which a process must do before it ends. Returns false if an
/// output is still blocked after a few seconds.
pub fn drain() -> bool {
    flush_repeats();
    OUTPUTS.get().is_none_or(Outputs::drain)
}

/// Starts logging for the rest of the process. `clock` gives the time of a line.
///
/// Events of Holdfast are logged from `level` on, those of libraries only if they are at least warnings.
///
/// # Errors
///
/// If the process already has a logger, which then stays in use.
pub fn init(settings: &LogSettings, clock: Arc<dyn Clock>) -> Result<(), TryInitError> {
    let LogSettings { level, format, outputs, rotation } = settings;
    let (level, format) = (*level, format.unwrap_or_else(|| default_format(outputs)));
    let (outputs, failures) = Outputs::open(outputs, *rotation, &clock);
    let outputs = OUTPUTS.get_or_init(|| outputs);
    let log = Log::new(format, clock, move |text| outputs.push(text.as_bytes()));
    tracing_subscriber::registry().with(targets(level)).with(Lines(log.clone())).try_init()?;
    LOG.get_or_init(|| log).clone().spawn_repeater();
    for error in failures {
        tracing::warn!(%error, "cannot write to --log-outputs; logging to standard error instead");
    }
    if level > STATIC_MAX_LEVEL {
        tracing::warn!(
            built_in = %STATIC_MAX_LEVEL,
            "this build contains no log messages of the requested level; use a debug build"
        );
    }
    Ok(())
}

fn default_format(outputs: &[LogOutput]) -> LogFormat {
    let is_terminal = |output: &LogOutput| match output {
        LogOutput::Stderr => io::stderr().is_terminal(),
        LogOutput::Stdout => io::stdout().is_terminal(),
        LogOutput::File(_) => false,
    };
    if outputs.iter().all(is_terminal) { LogFormat::Console } else { LogFormat::Json }
}

fn targets(level: LevelFilter) -> Targets {
    // openraft prints its internal state, mostly during normal recoveries. Holdfast reports in its own words what
    // concerns an operator: unreachable members, changes of leader, and faults.
    let openraft = if level == LevelFilter::DEBUG { LevelFilter::WARN } else { LevelFilter::OFF };
    Targets::new()
        .with_default(level.min(LevelFilter::WARN))
        // A target is a prefix, and the names of all our crates begin with this one.
        .with_target("holdfast", level)
        // sled warns if the program `sync` is missing. `sled_store/sled.rs` does that job itself.
        .with_target("sled", level.min(LevelFilter::ERROR))
        // Its thread reports the closing of the database as an error. A real one fails the next write too.
        .with_target("sled::metadata_store", LevelFilter::OFF)
        .with_target("openraft", openraft)
}

struct Log {
    format: LogFormat,
    clock: Arc<dyn Clock>,
    /// Must neither block nor log.
    write: Box<dyn Fn(&str) + Send + Sync>,
    repeats: Mutex<Repeats>,
    /// Notified when `repeats` remembers its first line.
    has_windows: Condvar,
}

impl Log {
    fn new(
        format: LogFormat,
        clock: Arc<dyn Clock>,
        write: impl Fn(&str) + Send + Sync + 'static,
    ) -> Arc<Log> {
        let (repeats, has_windows) = Default::default();
        Arc::new(Log { format, clock, write: Box::new(write), repeats, has_windows })
    }

    fn repeats(&self) -> MutexGuard<'_, Repeats> {
        locked(&self.repeats)
    }

    fn write_repeated(&self, repeated: Vec<(u64, Line)>) {
        for (count, line) in repeated {
            (self.write)(&line.repeated(count, self.clock.wall_ms()).text(self.format));
        }
    }

    /// Starts the thread that writes the counts of repetitions, also of those that have stopped.
    #[allow(clippy::disallowed_methods, reason = "no result depends on its timing")]
    fn spawn_repeater(self: Arc<Self>) {
        let run = move || {
            let mut repeats = self.repeats();
            loop {
                let now = self.clock.monotonic();
                self.write_repeated(repeats.take_due(now));
                repeats = match repeats.next_end() {
                    Some(end) => {
                        let woken = self.has_windows.wait_timeout(repeats, end - now);
                        woken.unwrap_or_else(PoisonError::into_inner).0
                    }
                    None => self.has_windows.wait(repeats).unwrap_or_else(PoisonError::into_inner),
                };
            }
        };
        let spawned = std::thread::Builder::new().name("log-repeats".to_owned()).spawn(run);
        spawned.expect("a process that cannot start threads cannot run a member");
    }
}

/// Passes events to the log.
struct Lines(Arc<Log>);

impl<S: Subscriber> Layer<S> for Lines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let log = &self.0;
        let line = Line::new(event, log.clock.wall_ms());
        let admitted = if *event.metadata().level() >= Level::DEBUG {
            Some(line)
        } else {
            let mut repeats = log.repeats();
            if repeats.next_end().is_none() {
                log.has_windows.notify_one();
            }
            repeats.admit(line, log.clock.monotonic())
        };
        if let Some(line) = admitted {
            (log.write)(&line.text(log.format));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use holdfast_base::clock::ManualClock;
    use holdfast_base::types::CHANGE;

    /// Returns the output of `log`, at 2024-02-29T23:59:59.007Z.
    fn logged(level: LevelFilter, format: LogFormat, log: impl FnOnce()) -> String {
        logged_over_time(level, format, |_| log())
    }

    /// Like [`logged`]. `events` receives a function that lets seconds pass.
    fn logged_over_time(
        level: LevelFilter,
        format: LogFormat,
        events: impl FnOnce(&dyn Fn(u64)),
    ) -> String {
        let text = Arc::new(Mutex::new(String::new()));
        let clock = Arc::new(ManualClock::at_wall_ms(1_709_251_199_007));
        let written = text.clone();
        let log =
            Log::new(format, clock.clone(), move |line| written.lock().unwrap().push_str(line));
        let subscriber =
            tracing_subscriber::registry().with(targets(level)).with(Lines(log.clone()));
        let wait = |seconds| {
            clock.advance(Duration::from_secs(seconds));
            log.write_repeated(log.repeats().take_due(clock.monotonic()));
        };
        tracing::subscriber::with_default(subscriber, || events(&wait));
        text.lock().unwrap().clone()
    }

    /// The messages and fields of `events`.
    fn collapsed(events: impl FnOnce(&dyn Fn(u64))) -> Vec<String> {
        let text = logged_over_time(LevelFilter::INFO, LogFormat::Console, events);
        text.lines().map(|line| line.splitn(4, '\t').last().unwrap().replace('\t', " ")).collect()
    }

    #[test]
    fn repetitions_become_one_line_a_minute_also_when_they_stop() {
        let lines = collapsed(|wait| {
            let log = |took_ms: u64| tracing::warn!(took_ms, "slow");
            for second in 0..70 {
                log(second);
                wait(1);
            }
            wait(50);
            wait(60);
            log(7);
        });
        let expected = [
            r#"slow {"took_ms":0}"#,
            r#"slow {"took_ms":59,"repeated":59,"last_at":"2024-03-01T00:00:58.007Z"}"#,
            r#"slow {"took_ms":69,"repeated":10,"last_at":"2024-03-01T00:01:08.007Z"}"#,
            r#"slow {"took_ms":7}"#,
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn lines_that_differ_in_meaning_are_all_written() {
        let lines = collapsed(|_| {
            for (peer, error) in [("a:1", "x"), ("a:2", "x"), ("b:1", "x"), ("a:3", "y")] {
                tracing::warn!(peer, error, "rejected");
            }
        });
        let expected = [("a:1", "x"), ("b:1", "x"), ("a:3", "y")]
            .map(|(peer, error)| format!(r#"rejected {{"peer":"{peer}","error":"{error}"}}"#));
        assert_eq!(lines, expected);
    }

    #[test]
    fn a_change_that_recurs_is_written_again_and_flapping_is_collapsed() {
        let lines = collapsed(|wait| {
            for _ in 0..20 {
                tracing::warn!(target: CHANGE, "down");
                wait(1);
                tracing::info!(target: CHANGE, "up");
            }
            wait(60);
        });
        assert_eq!(lines[..10], ["down", "up"].repeat(5));
        assert_eq!(lines.len(), 12);
        assert!(lines[11].starts_with(r#"up {"repeated":15,"#), "{lines:?}");
    }

    #[test]
    fn a_json_line_has_the_four_keys_and_then_the_fields() {
        let line = logged(LevelFilter::INFO, LogFormat::Json, || {
            tracing::info!(
                member = %"4d",
                peers = 3u64,
                behind = -1i64,
                ready = true,
                share = 0.5,
                "ready to serve client requests"
            );
        });
        let (head, rest) = line.split_once(r#","caller":""#).unwrap();
        assert_eq!(head, r#"{"level":"info","ts":"2024-02-29T23:59:59.007Z""#);
        let (caller, rest) = rest.split_once('"').unwrap();
        assert!(caller.starts_with("telemetry/mod.rs:"), "{caller}");
        assert_eq!(
            rest,
            concat!(
                r#","msg":"ready to serve client requests","#,
                r#""member":"4d","peers":3,"behind":-1,"ready":true,"share":0.5}"#,
                "\n"
            )
        );
        serde_json::from_str::<serde_json::Value>(&line).unwrap();
    }

    #[test]
    fn whatever_is_logged_stays_one_json_object_on_one_line() {
        let line = logged(LevelFilter::INFO, LogFormat::Json, || {
            tracing::warn!(
                key = "a\"b\nc\u{1}",
                level = "mine",
                msg = 7u64,
                ratio = f64::NAN,
                "two\nlines"
            );
        });
        assert_eq!(line.matches('\n').count(), 1);
        let object: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(object["level"], "warn");
        assert_eq!(object["msg"], "two\nlines");
        assert_eq!(object["key"], "a\"b\nc\u{1}");
        assert_eq!(object["field.level"], "mine");
        assert_eq!(object["field.msg"], 7);
        assert_eq!(object["ratio"], "NaN");
    }

    #[test]
    fn no_unprintable_character_reaches_the_log() {
        for format in [LogFormat::Json, LogFormat::Console] {
            let text = "größe\x7f\u{9B}\u{2028}\u{202E}";
            let line = logged(LevelFilter::INFO, format, || tracing::warn!(user = text, "{text}"));
            assert!(line.replace("größe", "").is_ascii() && !line.contains('\x7f'), "{line:?}");
            assert_eq!(line.matches("größe").count(), 2);
        }
    }

    #[test]
    fn an_error_is_logged_with_its_causes() {
        #[derive(Debug, thiserror::Error)]
        #[error("cannot sync the log")]
        struct Outer(#[source] io::Error);
        let line = logged(LevelFilter::INFO, LogFormat::Json, || {
            let error = Outer(io::Error::other("disk on fire"));
            tracing::error!(error = &error as &(dyn std::error::Error + 'static), "stopping");
        });
        assert!(line.contains(r#""error":"cannot sync the log: disk on fire""#), "{line}");
    }

    #[test]
    fn tokens_and_passwords_are_never_printed() {
        for format in [LogFormat::Json, LogFormat::Console] {
            let line = logged(LevelFilter::INFO, format, || {
                tracing::info!(auth_token = "hunter2.4", password = ?"hunter2", user = "u", "login");
            });
            assert!(!line.contains("hunter2"), "{line}");
            assert!(line.contains(r#""user":"u""#), "{line}");
        }
    }

    #[test]
    fn a_console_line_separates_its_columns_with_tabs() {
        let line = logged(LevelFilter::INFO, LogFormat::Console, || {
            tracing::info!(peers = 3u64, "ready\nforged line");
        });
        let columns: Vec<&str> = line.split('\t').collect();
        assert_eq!(columns[0], "2024-02-29T23:59:59.007Z");
        assert_eq!(columns[1], "info");
        assert!(columns[2].starts_with("telemetry/mod.rs:"));
        assert_eq!(columns[3..], [r"ready\nforged line", "{\"peers\":3}\n"]);
    }

    #[test]
    fn libraries_log_only_warnings_and_errors_and_openraft_nothing() {
        let lines = logged(LevelFilter::INFO, LogFormat::Json, || {
            tracing::info!("ours");
            tracing::info!(target: "h2", "chatter");
            tracing::warn!(target: "h2", "theirs");
            tracing::error!(target: "openraft::core", "chatter");
        });
        assert!(lines.contains("ours") && lines.contains("theirs"), "{lines}");
        assert!(!lines.contains("chatter"), "{lines}");
    }

    #[test]
    fn a_level_hides_what_is_less_severe() {
        let lines = |level| {
            logged(level, LogFormat::Console, || {
                tracing::debug!("d");
                tracing::info!("i");
                tracing::warn!("w");
                tracing::error!("e");
                tracing::error!(target: "sled", "s");
            })
            .lines()
            .map(|line| line.rsplit('\t').next().unwrap().to_owned())
            .collect::<String>()
        };
        let can_debug = STATIC_MAX_LEVEL >= LevelFilter::DEBUG;
        assert_eq!(lines(LevelFilter::DEBUG), if can_debug { "diwes" } else { "iwes" });
        assert_eq!(lines(LevelFilter::INFO), "iwes");
        assert_eq!(lines(LevelFilter::WARN), "wes");
        assert_eq!(lines(LevelFilter::ERROR), "es");
    }
}
