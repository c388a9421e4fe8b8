//! What operators run around a cluster: the Helm chart, the plain manifests, the alerts and the dashboard.
//!
//! `.ci/run operations` installs Helm, kubectl, kube-apiserver and Prometheus, and runs these tests.

mod api_server;
mod chart;
mod night;
mod pods;
mod prometheus;
mod runbooks;
mod scrape;

use std::path::{Path, PathBuf};
use std::process::Command;

/// A file of the repository.
fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

fn read(path: &str) -> String {
    std::fs::read_to_string(repository(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The first block of code under a heading of a page in `docs/operate/`.
fn printed(page: &str, heading: &str) -> String {
    printed_at(page, heading, 0)
}

/// As [`printed`], for the block with this `index`.
fn printed_at(page: &str, heading: &str, index: usize) -> String {
    let page = read(&format!("docs/operate/{page}.md"));
    let section = page
        .split("\n##")
        .find(|it| it.trim_start_matches(['#', ' ']).lines().next() == Some(heading));
    let block = section.expect(heading).split("```").nth(2 * index + 1).expect("a block");
    let (_language, code) = block.split_once('\n').expect("code");
    code.to_owned()
}

/// Runs `command` to its end. Returns its output, or everything that it printed if it fails.
fn attempt(command: &mut Command) -> Result<String, String> {
    let output = command.output();
    let output = output
        .unwrap_or_else(|error| panic!("{command:?}: {error}: `.ci/run operations` installs it"));
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        Ok(printed)
    } else {
        Err(printed + &String::from_utf8_lossy(&output.stderr))
    }
}

/// The output of a command that must succeed.
#[track_caller]
fn run(command: &mut Command) -> String {
    match attempt(command) {
        Ok(output) => output,
        Err(printed) => panic!("{command:?} failed: {printed}"),
    }
}

fn items(list: &serde_json::Value) -> &[serde_json::Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

#[track_caller]
fn text(value: &serde_json::Value) -> &str {
    value.as_str().expect("a string")
}
