//! One line of the log: how an event becomes one, and its two formats.

use std::fmt::{self, Write as _};

use holdfast_common::secrets::hide;
use tracing::field::{Field, Visit};
use tracing::{Event, Level};

use super::LogFormat;
use holdfast_base::clock::Rfc3339;
use holdfast_base::types::CHANGE;
use holdfast_base::types::text::{is_unprintable, json as json_string};

/// An event, ready to be written.
#[derive(Default)]
pub struct Line {
    pub level: &'static str,
    /// Milliseconds since the epoch.
    pub at_ms: u64,
    pub file: Option<String>,
    pub line: Option<u64>,
    pub message: String,
    /// `,"name":value` for each field.
    pub fields: String,
    /// Equal for lines that repeat each other: the message, and the fields that are no measurements.
    pub meaning: String,
    /// Whether it has the target [`CHANGE`].
    pub is_change: bool,
}

impl Line {
    pub fn new(event: &Event<'_>, at_ms: u64) -> Line {
        let metadata = event.metadata();
        let mut line = Line {
            level: level_name(metadata.level()),
            at_ms,
            file: metadata.file().map(str::to_owned),
            line: metadata.line().map(u64::from),
            is_change: metadata.target() == CHANGE,
            ..Line::default()
        };
        event.record(&mut line);
        line.meaning += &line.message;
        line
    }

    /// This line in place of `count` repetitions that end with it.
    pub fn repeated(mut self, count: u64, now_ms: u64) -> Line {
        self.fields += &format!(r#","repeated":{count},"last_at":"{}""#, Rfc3339(self.at_ms));
        Line { at_ms: now_ms, ..self }
    }

    pub fn text(&self, format: LogFormat) -> String {
        let Line { level, message, fields, .. } = self;
        let (time, caller) = (Rfc3339(self.at_ms), self.caller());
        match (format, fields.strip_prefix(',')) {
            (LogFormat::Json, _) => {
                let (caller, message) = (json_string(&caller), json_string(message));
                let head = format!(r#""level":"{level}","ts":"{time}","caller":{caller}"#);
                format!("{{{head},\"msg\":{message}{fields}}}\n")
            }
            (LogFormat::Console, fields) => {
                let fields = fields.map(|fields| format!("\t{{{fields}}}")).unwrap_or_default();
                format!("{time}\t{level}\t{caller}\t{}{fields}\n", OneLine(message))
            }
        }
    }

    /// The last two parts of the file's path and the line, as in `leases/expiry.rs:31`. The rest of the path
    /// only shows where the binary was built.
    fn caller(&self) -> String {
        let path = self.file.as_deref().unwrap_or("unknown");
        let start = path.rmatch_indices(['/', '\\']).nth(1).map_or(0, |(at, _)| at + 1);
        format!("{}:{}", &path[start..], self.line.unwrap_or(0))
    }

    fn add(&mut self, field: &Field, json: &str) {
        let name = field.name();
        // A second `level` or `ts` in one object would shadow the first in most JSON readers.
        let prefix = if matches!(name, "level" | "ts" | "caller" | "msg") { "field." } else { "" };
        let name = json_string(&format!("{prefix}{name}"));
        let json = if is_secret(field.name()) { r#""[redacted]""# } else { json };
        write!(self.fields, ",{name}:{json}").expect("writing to a String cannot fail");
        let meant = match field.name() {
            // Each connection of a host has another port.
            "peer" => json.rsplit_once(':').map_or(json, |(host, _)| host),
            name if is_measurement(name) => "",
            _ => json,
        };
        write!(self.meaning, "{name}:{meant},").expect("writing to a String cannot fail");
    }

    fn add_text(&mut self, field: &Field, text: String) {
        // These are names that the cluster stores and lists anyway, whatever they look like.
        let is_name = matches!(field.name(), "lock" | "key" | "first" | "last");
        let text = if is_name { text } else { hide(&text).into_owned() };
        match field.name() {
            "message" => self.message = text,
            // Events from the `log` crate carry their source location as fields.
            "log.file" => self.file = Some(text),
            "log.target" | "log.module_path" => {}
            _ => self.add(field, &json_string(&text)),
        }
    }
}

impl Visit for Line {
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

/// Whether a field may differ between lines that report the same.
fn is_measurement(field_name: &str) -> bool {
    ["_ms", "_s", "_bytes"].iter().any(|unit| field_name.ends_with(unit))
        || ["index", "revision", "chunks", "waiting", "calls", "lines"].contains(&field_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_caller_field_omits_the_build_path() {
        let caller = |file: &str| {
            Line { file: Some(file.to_owned()), line: Some(9), ..Line::default() }.caller()
        };
        assert_eq!(caller("src/node/leases/expiry.rs"), "leases/expiry.rs:9");
        assert_eq!(caller("/home/me/.cargo/sled-1.0.0/src/db.rs"), "src/db.rs:9");
        assert_eq!(caller("db.rs"), "db.rs:9");
        assert_eq!(Line::default().caller(), "unknown:0");
    }
}
