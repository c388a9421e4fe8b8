//! Output formats: tables for people, JSON for programs.

use clap::{Args, ValueEnum};
use serde::Serialize;

use crate::types::text;

/// etcdctl's variable for the output format. Formats that only etcdctl supports mean a table.
const VARIABLE: &str = "ETCDCTL_WRITE_OUT";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Table,
    Json,
}

/// The output options of a command.
#[derive(Debug, Clone, Default, Args)]
pub struct OutputOptions {
    /// Output format [default: table] [env: ETCDCTL_WRITE_OUT]
    #[arg(short, long, value_enum, value_name = "FORMAT")]
    write_out: Option<Format>,

    /// The same as --write-out json
    #[arg(long, conflicts_with = "write_out")]
    json: bool,
}

impl OutputOptions {
    pub fn is_json(&self) -> bool {
        let variable = || std::env::var(VARIABLE).is_ok_and(|format| format == "json");
        self.json || self.write_out.map_or_else(variable, |format| format == Format::Json)
    }

    /// Whether a table was requested, for commands that print something else by default.
    pub fn is_table(&self) -> bool {
        self.write_out == Some(Format::Table)
    }
}

/// Formats `value` as one line of JSON.
pub fn json_line(value: &impl Serialize) -> String {
    format!("{}\n", text::json(value))
}

/// Bytes as etcd's tools print them: `20 kB`, `1.2 MB`.
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 1_000 {
        return format!("{bytes} B");
    }
    let mut value = bytes as f64;
    let mut unit = "";
    for next in UNITS {
        if value < 1_000.0 {
            break;
        }
        value /= 1_000.0;
        unit = next;
    }
    if value < 10.0 { format!("{value:.1} {unit}") } else { format!("{value:.0} {unit}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_formatted_like_in_etcds_tools() {
        let sizes = [0, 999, 1_000, 20_512, 1_234_567, 123_456_789].map(size);
        assert_eq!(sizes, ["0 B", "999 B", "1.0 kB", "21 kB", "1.2 MB", "123 MB"]);
    }
}
