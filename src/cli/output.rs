//! Output formats: tables for people, JSON for programs.

use std::io::{self, Write};

use clap::{Args, ValueEnum};
use holdfast_common::secrets::hide;
use serde::Serialize;

use holdfast_base::types::text;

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

// The output options of a command that prints one value. Scripts capture it, and set [`VARIABLE`] for other commands.
#[derive(Debug, Clone, Args)]
pub struct ValueOutput {
    /// Output format [default: only the value]
    #[arg(short, long, value_enum, value_name = "FORMAT")]
    write_out: Option<Format>,

    /// The same as --write-out json
    #[arg(long, conflicts_with = "write_out")]
    json: bool,
}

impl ValueOutput {
    pub fn is_json(&self) -> bool {
        self.json || self.write_out == Some(Format::Json)
    }
}

/// Prints the result of a check, which may repeat settings, without the secrets in them. A closed output is not an
/// error, because the exit code contains the result.
pub fn print_report(text: &str) {
    _ = io::stdout().write_all(hide(text).as_bytes());
}

/// Writes to standard output at once.
pub fn write_out(text: &str) -> io::Result<()> {
    let mut out = io::stdout();
    out.write_all(text.as_bytes()).and_then(|()| out.flush())
}

/// Formats `value` as one line of JSON.
pub fn json_line(value: &impl Serialize) -> String {
    format!("{}\n", text::json(value))
}
