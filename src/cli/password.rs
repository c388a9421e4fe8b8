//! Passwords from a file or from the terminal.

use std::io::{self, IsTerminal};
use std::path::Path;

use holdfast_client::internal::Password;

/// The first line of a file, without its line break.
pub fn from_file(path: &Path) -> Result<String, String> {
    Password::from_file(path).map(|password| password.text)
}

/// Asks without an echo. `None` without a terminal.
pub fn ask(question: &str) -> Option<Result<String, String>> {
    let asked = io::stdin().is_terminal().then(|| rpassword::prompt_password(question))?;
    Some(asked.map_err(|error| format!("cannot read a password from the terminal: {error}")))
}
