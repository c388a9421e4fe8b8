//! Accepts a command's flags before the command, as etcdctl does: `holdfast --endpoints a:1 lock jobs`.

use std::ffi::OsString;

use clap::{Arg, Args, Subcommand};

use super::Command;
use super::cluster::ClusterOptions;
use super::output::OutputOptions;

/// Moves flags that precede a command or its subcommand behind it. Returns any other line unchanged, such as that
/// of a server.
///
/// A script may put the flags for the connection and the output before every command, so they are dropped before a
/// command that does not have them.
pub fn move_flags_behind_command(words: Vec<OsString>) -> Vec<OsString> {
    let root = Command::augment_subcommands(clap::Command::new("holdfast"));
    let (mut command, mut names, mut flags) = (&root, Vec::new(), Vec::new());
    // The words before `next` are read, and those before `end` are rearranged.
    let (mut next, mut end, mut moved) = (1, 1, 0);
    while let Some(word) = words.get(next).map(|word| word.to_string_lossy()) {
        if let Some(subcommand) = command.find_subcommand(&*word) {
            names.push(words[next].clone());
            next += 1;
            (command, end, moved) = (subcommand, next, flags.len());
        } else if let Some((flag, has_value)) = find_flag(command, &word) {
            let length = if flag.get_action().takes_values() && !has_value { 2 } else { 1 };
            flags.push((word, next..next + length));
            next += length;
        } else {
            break;
        }
    }
    if moved == 0 {
        return words;
    }
    let common =
        OutputOptions::augment_args(ClusterOptions::augment_args(clap::Command::new("common")));
    let is_kept =
        |word: &str| find_flag(command, word).is_some() || find_flag(&common, word).is_none();
    let kept = flags[..moved].iter().filter(|(word, _)| is_kept(word));
    let kept = kept.flat_map(|(_, range)| &words[range.clone()]);
    words[..1].iter().chain(&names).chain(kept).chain(&words[end..]).cloned().collect()
}

/// The flag that `word` names in `command` or its subcommands, and whether `word` includes a value.
fn find_flag<'a>(command: &'a clap::Command, word: &str) -> Option<(&'a Arg, bool)> {
    let own = command.get_arguments().find_map(|flag| {
        let rest = match word.strip_prefix("--") {
            Some(name) => name
                .strip_prefix(flag.get_long()?)
                .filter(|it| it.is_empty() || it.starts_with('='))?,
            None => word.strip_prefix('-')?.strip_prefix(flag.get_short()?)?,
        };
        Some((flag, !rest.is_empty() || flag.is_require_equals_set()))
    });
    own.or_else(|| command.get_subcommands().find_map(|subcommand| find_flag(subcommand, word)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moved(line: &str) -> String {
        let words = format!("holdfast {line}").split(' ').map(OsString::from).collect();
        move_flags_behind_command(words)[1..].join(" ".as_ref()).into_string().unwrap()
    }

    #[test]
    fn flags_before_a_command_are_moved_behind_it() {
        for (given, understood) in [
            ("--endpoints=a:1 lock x -- job -w", "lock --endpoints=a:1 x -- job -w"),
            ("--user lock --try lock --ttl 5 x", "lock --user lock --try --ttl 5 x"),
            (
                "-w json --insecure-skip-tls-verify locks",
                "locks -w json --insecure-skip-tls-verify",
            ),
            ("-wjson locks --endpoints a:1 show x", "locks show -wjson --endpoints a:1 x"),
            ("--endpoints a:1 --json snapshot status f", "snapshot status --json f"),
        ] {
            assert_eq!(moved(given), understood);
        }
    }

    #[test]
    fn other_lines_are_unchanged() {
        for line in [
            "--name lock",
            "--name a --auto-compaction-mode lock",
            "-name lock",
            "lock --ttl 5 lock -- lock",
            "--endpoints",
            "--help lock",
        ] {
            assert_eq!(moved(line), line);
        }
    }
}
