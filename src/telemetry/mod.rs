//! The log: one line per event, in etcd's format, on standard error or in the outputs of `--log-outputs`.
//!
//! ```text
//! {"level":"info","ts":"2026-01-31T12:00:00.250Z","caller":"leases/expiry.rs:88","msg":"lease expired","lease":"4d"}
//! ```
//!
//! The fields of an event follow the four fixed keys. Spans are not printed. The value of a field whose name
//! indicates a token or a password is never printed, not even if a library logs it.

mod outputs;

use std::fmt::{self, Write as _};
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use tracing::field::{Field, Visit};
use tracing::level_filters::{LevelFilter, STATIC_MAX_LEVEL};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::{SubscriberInitExt as _, TryInitError};

use crate::clock::Clock;
use crate::types::text::{is_unprintable, json as json_string};

use outputs::Outputs;
pub use outputs::{LogOutput, Rotation};

/// The minimum severity of logged events, with etcd's names.
///
/// No event is more severe than an error, and an error explains why a member stops. So `Panic` and `Fatal` log
/// the same events as `Error`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogLevel {
    Debug,
    #[default]
    Info,
    Warn,
    Error,
    Panic,
    Fatal,
}

impl LogLevel {
    fn filter(self) -> LevelFilter {
        match self {
            LogLevel::Debug => LevelFilter::DEBUG,
            LogLevel::Info => LevelFilter::INFO,
            LogLevel::Warn => LevelFilter::WARN,
            LogLevel::Error | LogLevel::Panic | LogLevel::Fatal => LevelFilter::ERROR,
        }
    }
}

impl FromStr for LogLevel {
    type Err = ();

    fn from_str(text: &str) -> Result<LogLevel, ()> {
        Ok(match text {
            "debug" => LogLevel::Debug,
            "info" => LogLevel::Info,
            "warn" => LogLevel::Warn,
            "error" => LogLevel::Error,
            "panic" => LogLevel::Panic,
            "fatal" => LogLevel::Fatal,
            _ => return Err(()),
        })
    }
}

/// The format of a line.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// One JSON object per line.
    #[default]
    Json,
    /// Time, level, caller and message between tabs, then the fields as JSON.
    Console,
}

impl FromStr for LogFormat {
    type Err = ();

    fn from_str(text: &str) -> Result<LogFormat, ()> {
        match text {
            "json" => Ok(LogFormat::Json),
            "console" => Ok(LogFormat::Console),
            _ => Err(()),
        }
    }
}

/// The log settings of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSettings {
    pub level: LogLevel,
    pub format: LogFormat,
    pub outputs: Vec<LogOutput>,
    /// For the log file. Only allowed if it is the only output.
    pub rotation: Option<Rotation>,
}

static OUTPUTS: OnceLock<Outputs> = OnceLock::new();

/// Waits until the lines logged so far are written, which a process must do before it ends. Returns false if an
/// output is still blocked after a few seconds.
pub fn drain() -> bool {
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
    let (level, format) = (*level, *format);
    let (outputs, failures) = Outputs::open(outputs, *rotation, &clock);
    let outputs = OUTPUTS.get_or_init(|| outputs);
    let lines = tracing_subscriber::fmt::layer()
        .event_format(LineFormat { format, clock })
        .with_writer(move || outputs);
    tracing_subscriber::registry().with(targets(level)).with(lines).try_init()?;
    for error in failures {
        tracing::warn!(%error, "cannot write to --log-outputs; logging to standard error instead");
    }
    if level.filter() > STATIC_MAX_LEVEL {
        tracing::warn!(
            built_in = %STATIC_MAX_LEVEL,
            "this build contains no log messages of the requested level; use a debug build"
        );
    }
    Ok(())
}

/// These modules log a warning for each message to a member that is down or refuses this one, hundreds per
/// second under load. `node/membership/contacts.rs` reports once which member does not answer, and why.
const NOISY_WHEN_PEER_IS_DOWN: [&str; 3] = [
    "openraft::core::raft_core",
    "openraft::replication",
    "openraft::engine::handler::replication_handler",
];

/// These modules log errors whenever raft stops during a message or a call, even in an orderly shutdown. The
/// caller receives the reason, and `server.rs` logs it if it is a fault.
const NOISY_AT_SHUTDOWN: [&str; 3] =
    ["openraft::core::heartbeat", "openraft::raft::raft_inner", "openraft::raft::stream_append"];

fn targets(level: LogLevel) -> Targets {
    Targets::new()
        .with_default(level.filter().min(LevelFilter::WARN))
        .with_target(env!("CARGO_CRATE_NAME"), level.filter())
        // sled warns if the program `sync` is missing. `storage/sled.rs` does that job itself.
        .with_target("sled", level.filter().min(LevelFilter::ERROR))
        .with_targets(
            NOISY_WHEN_PEER_IS_DOWN.map(|target| (target, level.filter().min(LevelFilter::ERROR))),
        )
        .with_targets(NOISY_AT_SHUTDOWN.map(|target| (target, LevelFilter::OFF)))
}

struct LineFormat {
    format: LogFormat,
    clock: Arc<dyn Clock>,
}

impl<S, N> FormatEvent<S, N> for LineFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let metadata = event.metadata();
        let mut parts = Parts {
            file: metadata.file().map(str::to_owned),
            line: metadata.line().map(u64::from),
            ..Parts::default()
        };
        event.record(&mut parts);
        let level = level_name(metadata.level());
        let time = Rfc3339(self.clock.wall_ms());
        let caller = parts.caller();
        match self.format {
            LogFormat::Json => {
                write!(writer, r#"{{"level":"{level}","ts":"{time}","caller":"#)?;
                writer.write_str(&json_string(&caller))?;
                writer.write_str(r#","msg":"#)?;
                writer.write_str(&json_string(&parts.message))?;
                if !parts.fields.is_empty() {
                    write!(writer, ",{}", parts.fields)?;
                }
                writer.write_str("}\n")
            }
            LogFormat::Console => {
                write!(writer, "{time}\t{level}\t{caller}\t{}", OneLine(&parts.message))?;
                if !parts.fields.is_empty() {
                    write!(writer, "\t{{{}}}", parts.fields)?;
                }
                writer.write_str("\n")
            }
        }
    }
}

/// The parts of one event.
#[derive(Default)]
struct Parts {
    file: Option<String>,
    line: Option<u64>,
    message: String,
    /// `"name":value` pairs, comma-separated.
    fields: String,
}

impl Parts {
    /// The last two parts of the file's path and the line, as in `leases/expiry.rs:31`. The rest of the path
    /// only shows where the binary was built.
    fn caller(&self) -> String {
        let path = self.file.as_deref().unwrap_or("unknown");
        let start = path.rmatch_indices(['/', '\\']).nth(1).map_or(0, |(at, _)| at + 1);
        format!("{}:{}", &path[start..], self.line.unwrap_or(0))
    }

    fn add(&mut self, field: &Field, json: &str) {
        let name = field.name();
        let separator = if self.fields.is_empty() { "" } else { "," };
        // A second `level` or `ts` in one object would shadow the first in most JSON readers.
        let prefix = if matches!(name, "level" | "ts" | "caller" | "msg") { "field." } else { "" };
        let name = json_string(&format!("{prefix}{name}"));
        let json = if is_secret(field.name()) { r#""[redacted]""# } else { json };
        write!(self.fields, "{separator}{name}:{json}").expect("writing to a String cannot fail");
    }

    fn add_text(&mut self, field: &Field, text: String) {
        match field.name() {
            "message" => self.message = text,
            // Events from the `log` crate carry their source location as fields.
            "log.file" => self.file = Some(text),
            "log.target" | "log.module_path" => {}
            _ => self.add(field, &json_string(&text)),
        }
    }
}

impl Visit for Parts {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add_text(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add_text(field, value.to_owned());
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        let mut text = value.to_string();
        let mut source = value.source();
        while let Some(cause) = source {
            write!(text, ": {cause}").expect("writing to a String cannot fail");
            source = cause.source();
        }
        self.add_text(field, text);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        if field.name() == "log.line" {
            self.line = Some(value);
        } else {
            self.add(field, &value.to_string());
        }
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, &value.to_string());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, if value { "true" } else { "false" });
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        if value.is_finite() {
            self.add(field, &value.to_string());
        } else {
            self.add_text(field, value.to_string());
        }
    }
}

/// Milliseconds since the epoch, printed as RFC 3339 in UTC.
struct Rfc3339(u64);

impl fmt::Display for Rfc3339 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since_epoch = time::Duration::milliseconds(i64::try_from(self.0).unwrap_or(i64::MAX));
        let at = time::UtcDateTime::UNIX_EPOCH.saturating_add(since_epoch);
        // etcd always prints three decimals. The library's own RFC 3339 format omits zeros at the end.
        let (hour, minute, second, ms) = at.as_hms_milli();
        write!(f, "{}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z", at.date())
    }
}

/// Text with escaped unprintable characters, so that a logged value cannot forge a line.
struct OneLine<'a>(&'a str);

impl fmt::Display for OneLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for character in self.0.chars() {
            if is_unprintable(character) {
                write!(f, "{}", character.escape_default())?;
            } else {
                f.write_char(character)?;
            }
        }
        Ok(())
    }
}

fn level_name(level: &Level) -> &'static str {
    match *level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG | Level::TRACE => "debug",
    }
}

fn is_secret(field_name: &str) -> bool {
    ["token", "password", "secret", "authorization"].iter().any(|word| field_name.contains(word))
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Mutex;

    use super::*;
    use crate::clock::ManualClock;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Returns the output of `log`, at 2024-02-29T23:59:59.007Z.
    fn logged(level: LogLevel, format: LogFormat, log: impl FnOnce()) -> String {
        let lines = Lines::default();
        let clock = Arc::new(ManualClock::at_wall_ms(1_709_251_199_007));
        let writer = lines.clone();
        let layer = tracing_subscriber::fmt::layer()
            .event_format(LineFormat { format, clock })
            .with_writer(move || writer.clone());
        let subscriber = tracing_subscriber::registry().with(targets(level)).with(layer);
        tracing::subscriber::with_default(subscriber, log);
        String::from_utf8(lines.0.lock().unwrap().clone()).unwrap()
    }

    #[test]
    fn a_json_line_has_the_four_keys_and_then_the_fields() {
        let line = logged(LogLevel::Info, LogFormat::Json, || {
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
        assert!(caller.starts_with("src/telemetry.rs:"), "{caller}");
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
        let line = logged(LogLevel::Info, LogFormat::Json, || {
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
            let line = logged(LogLevel::Info, format, || tracing::warn!(user = text, "{text}"));
            assert!(line.replace("größe", "").is_ascii() && !line.contains('\x7f'), "{line:?}");
            assert_eq!(line.matches("größe").count(), 2);
        }
    }

    #[test]
    fn an_error_is_logged_with_its_causes() {
        #[derive(Debug, thiserror::Error)]
        #[error("cannot sync the log")]
        struct Outer(#[source] io::Error);
        let line = logged(LogLevel::Info, LogFormat::Json, || {
            let error = Outer(io::Error::other("disk on fire"));
            tracing::error!(error = &error as &(dyn std::error::Error + 'static), "stopping");
        });
        assert!(line.contains(r#""error":"cannot sync the log: disk on fire""#), "{line}");
    }

    #[test]
    fn tokens_and_passwords_are_never_printed() {
        for format in [LogFormat::Json, LogFormat::Console] {
            let line = logged(LogLevel::Info, format, || {
                tracing::info!(auth_token = "hunter2.4", password = ?"hunter2", user = "u", "login");
            });
            assert!(!line.contains("hunter2"), "{line}");
            assert!(line.contains(r#""user":"u""#), "{line}");
        }
    }

    #[test]
    fn a_console_line_separates_its_columns_with_tabs() {
        let line = logged(LogLevel::Info, LogFormat::Console, || {
            tracing::info!(peers = 3u64, "ready\nforged line");
        });
        let columns: Vec<&str> = line.split('\t').collect();
        assert_eq!(columns[0], "2024-02-29T23:59:59.007Z");
        assert_eq!(columns[1], "info");
        assert!(columns[2].starts_with("src/telemetry.rs:"));
        assert_eq!(columns[3..], [r"ready\nforged line", "{\"peers\":3}\n"]);
    }

    #[test]
    fn libraries_log_only_warnings_and_errors() {
        let lines = logged(LogLevel::Debug, LogFormat::Json, || {
            tracing::info!("ours");
            tracing::info!(target: "openraft::core", "chatter");
            tracing::warn!(target: "openraft::core", "theirs");
            tracing::error!(target: "openraft::raft::stream_append", "chatter");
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
        assert_eq!(lines(LogLevel::Debug), if can_debug { "diwes" } else { "iwes" });
        assert_eq!(lines(LogLevel::Info), "iwes");
        assert_eq!(lines(LogLevel::Warn), "wes");
        for severe in [LogLevel::Error, LogLevel::Panic, LogLevel::Fatal] {
            assert_eq!(lines(severe), "es");
        }
    }

    #[test]
    fn times_are_printed_as_rfc_3339() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_709_251_200_000, "2024-03-01T00:00:00.000Z"),
            (1_767_225_599_999, "2025-12-31T23:59:59.999Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
            (u64::MAX, "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(Rfc3339(ms).to_string(), text);
        }
    }

    #[test]
    fn the_caller_field_omits_the_build_path() {
        let caller = |file: &str| {
            Parts { file: Some(file.to_owned()), line: Some(9), ..Parts::default() }.caller()
        };
        assert_eq!(caller("src/node/leases/expiry.rs"), "leases/expiry.rs:9");
        assert_eq!(caller("/home/me/.cargo/sled-1.0.0/src/db.rs"), "src/db.rs:9");
        assert_eq!(caller("db.rs"), "db.rs:9");
        assert_eq!(Parts::default().caller(), "unknown:0");
    }
}
