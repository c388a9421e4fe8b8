//! The JSON gateway: requests and answers as text, which a member of Holdfast and one of etcd must both
//! give.
//!
//! They are in `tests/compat/gateway/`, one file per topic, and each file gets a fresh store. [`script`]
//! describes the language, [`http`] sends the requests.

mod http;
mod script;

use std::path::Path;

use holdfast_harness::Cluster;
use holdfast_harness::program::{etcd, program};

use crate::gateway::script::{Script, all};

/// Whether to rewrite the scripts with the answers of `program`.
fn records(program: &str) -> bool {
    std::env::var("HOLDFAST_JSON_RECORD").is_ok_and(|whose| whose == program)
}

/// With `HOLDFAST_JSON_RECORD=holdfast` what differs from etcd is written into the scripts, to be read
/// and explained.
#[tokio::test]
#[ignore = "runs real members: .ci/run members"]
async fn holdfast_answers_json_as_the_scripts_say() {
    let mut failures = Vec::new();
    for mut script in all() {
        let mut found = answers(program(), &script).await;
        found.iter_mut().flatten().for_each(remove_repeated_message);
        if records("holdfast") {
            script.record(found, |step| &mut step.ours);
        } else {
            failures.extend(script.differences(&found, |step| step.of_holdfast()));
        }
    }
    assert!(failures.is_empty(), "Holdfast differs:\n\n{}", failures.join("\n"));
}

/// With `HOLDFAST_JSON_RECORD=etcd` the scripts are rewritten with etcd's answers.
#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_answers_json_as_the_scripts_say() {
    let mut failures = Vec::new();
    for mut script in all() {
        let found = answers(etcd(), &script).await;
        if records("etcd") {
            script.record(found, |step| &mut step.answer);
        } else {
            failures.extend(script.differences(&found, |step| &step.answer));
        }
    }
    assert!(failures.is_empty(), "etcd differs:\n\n{}", failures.join("\n"));
}

/// For clients of etcd 3.5, each error of Holdfast repeats its message as `error`. The scripts leave that out.
fn remove_repeated_message(line: &mut String) {
    let Some(code) = line.find(r#""code":"#) else { return };
    let start = line.find(r#""error":""#).expect(line);
    let message = line[start..code - 1].replacen("error", "message", 1);
    assert!(line.contains(&message), "{line}");
    line.replace_range(start..code, "");
}

/// What a lone member of `program` answers to each step.
async fn answers(program: &Path, script: &Script) -> Vec<Vec<String>> {
    let mut flags: Vec<&str> = script.flags.iter().map(String::as_str).collect();
    if !flags.iter().any(|flag| flag.starts_with("--cors")) {
        // The default of etcd, but not ours.
        flags.push("--cors=*");
    }
    let cluster = Cluster::start_program(program, 1, &flags).await;
    let mut client = http::Client::new(cluster.client_port(0));
    let mut answers = Vec::new();
    for step in &script.steps {
        answers.push(client.execute(step).await);
    }
    answers
}
