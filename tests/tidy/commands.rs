//! Checks that no match on replicated commands has a wildcard, so that the compiler finds each decision for a new one.

use crate::{check_sources, report};

/// The lines, from one, of the arms `_ =>` that follow an arm for a `Command`.
fn wildcard_arms(code: &str) -> Vec<usize> {
    let lines = Vec::from_iter(code.lines().map(|line| {
        let text = line.trim_start();
        (line.len() - text.len(), text)
    }));
    let follows_command = |at: usize| {
        let indent = lines[at].0;
        let earlier = lines[..at].iter().rev().filter(|(_, text)| !text.is_empty());
        let mut arms = earlier.take_while(|line| line.0 >= indent);
        arms.any(|line| line.0 == indent && line.1.starts_with("Command::"))
    };
    let found =
        (0..lines.len()).filter(|at| lines[*at].1.starts_with("_ =>") && follows_command(*at));
    found.map(|at| at + 1).collect()
}

#[test]
fn no_match_on_commands_has_a_wildcard() {
    assert_eq!(wildcard_arms("match it {\n  Command::Tick => {\n  }\n  _ => {}\n}"), [4]);
    report(check_sources(|source, found| {
        // The CLI has commands of its own.
        if !matches!(source.folder(), "cli" | "main.rs") {
            let advice = "list all commands, or ask state_machine/properties.rs";
            found.extend(wildcard_arms(&source.code).into_iter().map(|it| source.at(it, advice)));
        }
    }));
}
