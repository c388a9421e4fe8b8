//! Passwords from a file or from the terminal.

use std::io::{self, IsTerminal};
use std::path::Path;

use crate::types::text::decode;
use crate::vfs::read_key_file;

/// The first line of a file, without its line break.
pub fn from_file(path: &Path) -> Result<String, String> {
    let text =
        read_key_file(path).map_err(|error| error.to_string()).and_then(|bytes| decode(&bytes));
    let line = text.and_then(|text| match text.split(['\r', '\n']).next() {
        None | Some("") => Err("its first line is empty; put the password there".to_owned()),
        Some(line) => Ok(line.to_owned()),
    });
    line.map_err(|problem| format!("{}: {problem}", path.display()))
}

/// Asks without an echo. `None` without a terminal.
pub fn ask(question: &str) -> Option<Result<String, String>> {
    let asked = io::stdin().is_terminal().then(|| rpassword::prompt_password(question))?;
    Some(asked.map_err(|error| format!("cannot read a password from the terminal: {error}")))
}
