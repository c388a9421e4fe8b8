//! Prints answers as etcdctl does. On a terminal, control characters in them are escaped.

use std::io::{self, IsTerminal, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;

use super::{Error, Result};
use holdfast_base::types::text::{escaped, json, printable};
use holdfast_messages::pb::mvccpb::KeyValue;

/// What a shell reports for a process that SIGPIPE has ended.
const EXIT_CLOSED_PIPE: u8 = 141;

#[derive(Debug, Args)]
pub struct Form {
    /// Output format
    #[arg(short, long, env = "ETCDCTL_WRITE_OUT", default_value = "simple", value_parser = ["simple", "table", "json"])]
    write_out: String,
    /// Print keys and values in hexadecimal
    #[arg(long)]
    hex: bool,
}

impl Form {
    pub(super) fn is_json(&self) -> bool {
        self.write_out == "json"
    }

    pub(super) fn is_table(&self) -> bool {
        self.write_out == "table"
    }

    pub(super) fn bytes(&self, bytes: &[u8]) -> Result {
        if self.hex {
            line(String::from_iter(bytes.iter().map(|byte| format!("\\x{byte:02x}"))))
        } else {
            line(bytes)
        }
    }

    pub(super) fn pair(&self, pair: &KeyValue) -> Result {
        self.bytes(&pair.key)?;
        self.bytes(&pair.value)
    }
}

// The format of a listing. Scripts set `ETCDCTL_WRITE_OUT` for other commands and read these as text, so only a flag
// changes it. They may also put any format of etcdctl before every command.
#[derive(Debug, Args)]
pub struct Listing {
    /// Output format: simple or json, and table for `user list`
    #[arg(
        short,
        long,
        value_name = "FORMAT",
        default_value = "simple",
        hide_possible_values = true
    )]
    #[arg(value_parser = ["simple", "table", "json", "fields", "protobuf"])]
    write_out: String,
    /// The same as --write-out json
    #[arg(long)]
    json: bool,
}

impl Listing {
    pub(super) fn is_json(&self) -> bool {
        self.json || self.write_out == "json"
    }

    pub(super) fn is_table(&self) -> bool {
        self.write_out == "table"
    }
}

pub(super) fn json_line(value: &impl serde::Serialize) -> Result {
    line(json(value))
}

pub(super) fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// A name as part of a line. Scripts that need it exactly use JSON.
pub(super) fn shown(name: impl AsRef<[u8]>) -> String {
    escaped(name.as_ref())
}

pub(super) fn line(bytes: impl AsRef<[u8]>) -> Result {
    let mut out = io::stdout();
    let written = if out.is_terminal() {
        String::from_utf8_lossy(bytes.as_ref())
            .split('\n')
            .try_for_each(|line| writeln!(out, "{}", printable(line)))
    } else {
        out.write_all(&[bytes.as_ref(), b"\n"].concat())
    };
    written.map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Error::new(String::new(), EXIT_CLOSED_PIPE),
        _ => format!("standard output: {error}").into(),
    })
}
