//! Runs system tools to completion.

use std::io::Write;
use std::process::{Command, Stdio};

/// Runs a program and returns its output.
///
/// # Errors
///
/// If it is missing or does not exit with 0. The error includes its standard error.
pub fn run(program: &str, arguments: &[&str]) -> Result<String, String> {
    run_with_input(program, arguments, "")
}

/// As [`run`], with this on its standard input.
pub fn run_with_input(program: &str, arguments: &[&str], input: &str) -> Result<String, String> {
    let what = || format!("{program} {}", arguments.join(" "));
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|e| format!("{}: {e}", what()))?;
    let mut stdin = child.stdin.take().expect("piped");
    // If the program does not read its input, its own error explains why.
    let _ = stdin.write_all(input.as_bytes());
    drop(stdin);
    let output = child.wait_with_output().map_err(|e| format!("{}: {e}", what()))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{}: {}: {}", what(), output.status, message.trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
