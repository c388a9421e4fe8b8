//! Checks the deliberate defects of the server and the libraries: each has a test, and none obscures its rule.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::{collect_files, line_of, report, without_comments_and_strings};

/// Each folder with defects, and the call that switches one on. Python's defects are patches in its tests.
const SWITCHES: [(&str, &str); 3] =
    [("src", "mutant::is("), ("clients/rust/src", "defect("), ("clients/go", "defect.On(")];

/// The code files below `folder` with their texts, except those that define the switches.
fn sources(folder: &str) -> impl Iterator<Item = (PathBuf, String)> {
    let mut paths = Vec::new();
    collect_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join(folder), &mut paths);
    paths.retain(|path| path.extension().is_some_and(|it| it == "rs" || it == "go"));
    paths.retain(|path| !path.ends_with("mutant.rs") && !path.ends_with("defect.rs"));
    paths.into_iter().map(|path| (path.clone(), fs::read_to_string(path).unwrap()))
}

/// Whether the switch at the offset `at` opens an `if` that can be deleted without changing the plain rule.
fn is_separate_statement(code: &str, at: usize) -> bool {
    let (before, statement) = code.split_at(at);
    let line_start = before.rsplit('\n').next().unwrap_or_default();
    if !matches!(line_start.trim_start(), "if " | "if crate::" | "if holdfast_base::") {
        return false;
    }
    let after_switch = statement.split_once(')').map_or("", |(_, rest)| rest.trim_start());
    if !after_switch.starts_with(['{', '&']) {
        return false;
    }
    let mut depth = 0;
    for (offset, character) in statement.char_indices() {
        match character {
            '(' | '{' => depth += 1,
            '}' if depth == 1 => return !statement[offset + 1..].trim_start().starts_with("else"),
            ')' | '}' => depth -= 1,
            '|' if depth == 0 => return false,
            _ => {}
        }
    }
    false
}

#[test]
fn every_defect_is_a_statement_beside_the_plain_rule() {
    let mut found = Vec::new();
    for (folder, switch) in SWITCHES {
        let mut checked = 0;
        for (path, text) in sources(folder) {
            let code = without_comments_and_strings(&text);
            for (at, _) in code.match_indices(switch) {
                checked += 1;
                if !is_separate_statement(&code, at) {
                    let place = format!("{}:{}", path.display(), line_of(&code, at));
                    let form = format!("if {switch}NAME) [&& ...] {{ ... }}");
                    found.push(format!("{place}: write `{form}` beside the rule, without `else`"));
                }
            }
        }
        assert!(checked > 0, "{folder} has no `{switch}`: update SWITCHES");
    }
    report(found);
}

#[test]
fn a_defect_inside_a_rule_is_found() {
    let accepts = |code: &str| is_separate_statement(code, code.find("on(").unwrap());
    assert!(accepts("  if on() { return; }\n  rule()"));
    assert!(accepts("if crate::on()\n && all.any(|it| a || b) { if a { b } else { c } }"));
    for code in [
        "let skip = on();",
        "if rule || on() {}",
        "if on() || rule {}",
        "if on() && a || rule {}",
        "if on() == false { rule() }",
        "if !on() { rule() }",
        "if on() { 0 } else { rule() }",
        "} else if on() {}",
        "_ if on() => {}",
    ] {
        assert!(!accepts(code), "{code}");
    }
}

#[test]
fn every_mutant_is_in_the_table_and_every_line_of_it_is_a_mutant() {
    let lines = include_str!("../mutants/table").lines().filter(|line| !line.starts_with('#'));
    let mut listed: Vec<&str> = lines.filter_map(|line| line.split_whitespace().next()).collect();
    listed.sort_unstable();
    // A set, because a defect may have to get past two checks.
    let mut switched = BTreeSet::new();
    for (_, text) in sources("src") {
        for call in text.split("mutant::is(\"").skip(1) {
            switched.insert(call.split('"').next().unwrap_or_default().to_owned());
        }
    }
    assert_eq!(listed, Vec::from_iter(switched));
}
