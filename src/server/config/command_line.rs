//! Converts a command line written for etcd into the form of our parser.
//!
//! Go accepts long flags with a single dash, so etcd's users write `-name x` and `-name=x`. Container commands for
//! etcd's image, which has no entrypoint, begin with the program, as in `etcd -name x`. Their health check is
//! `etcdctl endpoint health`.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use super::args;

/// A command line, ready for the parser.
#[derive(Debug, PartialEq, Eq)]
pub struct CommandLine {
    /// The first word is the program's own name.
    pub words: Vec<OsString>,
    pub invoked_as: InvokedAs,
}

/// The name by which the program was called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InvokedAs {
    Holdfast,
    /// Run a server.
    Etcd,
    /// Check the health of members, the only command of etcdctl that this program supports under that name.
    Etcdctl,
    /// Any other command of etcdctl.
    OtherEtcdctl,
}

/// The commands that take the flags of a member.
const TAKE_SERVER_FLAGS: [&str; 4] = ["server", "check", "restore", "import"];

/// Rewrites server flags from `-name` to `--name`, and removes the names of etcd's programs. Does not change the
/// arguments of other commands.
pub fn command_line(arguments: impl IntoIterator<Item = OsString>) -> CommandLine {
    let mut arguments = arguments.into_iter().peekable();
    let program = arguments.next().unwrap_or_else(|| "holdfast".into());
    if is_named(&program, "etcdctl") {
        return etcdctl(program, arguments.collect());
    }
    let is_etcd = is_named(&program, "etcd");
    let begins_with_etcd = arguments.next_if(|first| is_named(first, "etcd")).is_some();
    let invoked_as =
        if is_etcd || begins_with_etcd { InvokedAs::Etcd } else { InvokedAs::Holdfast };
    let mut words = vec![program];
    if invoked_as == InvokedAs::Etcd {
        words.push("server".into());
    } else if let Some(command) =
        arguments.next_if(|first| TAKE_SERVER_FLAGS.iter().any(|it| first == it))
    {
        words.push(command);
    } else if !arguments.peek().is_some_and(|first| first.as_encoded_bytes().starts_with(b"-")) {
        words.extend(arguments);
        return CommandLine { words, invoked_as };
    }
    let find = |word: &OsStr| args::named(flag(word)?.0);
    while let Some(word) = arguments.next() {
        if word == "--" {
            words.extend([word].into_iter().chain(arguments));
            break;
        }
        let Some((name, value)) = flag(&word) else {
            words.push(word);
            continue;
        };
        let mut written = OsString::from(format!("--{name}"));
        if let Some(value) = value {
            written.push("=");
            written.push(value);
        } else if find(&word).is_some_and(|flag| flag.value_name.is_some())
            // If the user forgot the value of a flag, the next flag is not its value.
            && let Some(value) = arguments.next_if(|next| find(next).is_none())
        {
            written.push("=");
            written.push(value);
        }
        words.push(written);
    }
    CommandLine { words, invoked_as }
}

fn is_named(word: &OsStr, name: &str) -> bool {
    Path::new(word).file_name() == Some(name.as_ref())
}

/// Converts `etcdctl FLAGS endpoint health FLAGS` into `holdfast health FLAGS`, which has the same flags.
fn etcdctl(program: OsString, mut arguments: Vec<OsString>) -> CommandLine {
    let command = arguments.windows(2).position(|pair| pair == ["endpoint", "health"]);
    let invoked_as = match command {
        Some(at) => {
            arguments.drain(at..at + 2);
            InvokedAs::Etcdctl
        }
        None => InvokedAs::OtherEtcdctl,
    };
    let mut words = vec![program, "health".into()];
    words.extend(arguments);
    CommandLine { words, invoked_as }
}

/// Splits `-name=value` or `--name=value` into name and value. `None` for a plain value, and for `-h`.
fn flag(word: &OsStr) -> Option<(&str, Option<&str>)> {
    let text = word.to_str()?;
    let body = match text.strip_prefix("--") {
        Some(body) => body,
        None => text.strip_prefix('-').filter(|body| body.len() > 1)?,
    };
    if !body.starts_with(|first: char| first.is_ascii_alphabetic()) {
        return None;
    }
    match body.split_once('=') {
        Some((name, value)) => Some((name, Some(value))),
        None => Some((body, None)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten(line: &str) -> (String, InvokedAs) {
        let CommandLine { words, invoked_as } =
            command_line(line.split_whitespace().map(OsString::from));
        let words: Vec<String> = words.into_iter().map(|it| it.into_string().unwrap()).collect();
        (words.join(" "), invoked_as)
    }

    #[test]
    fn server_flags_accept_one_or_two_dashes() {
        for (given, understood) in [
            ("holdfast -name x -data-dir=/d", "holdfast --name=x --data-dir=/d"),
            ("holdfast server -name x", "holdfast server --name=x"),
            (
                "holdfast -strict-reconfig-check -name a",
                "holdfast --strict-reconfig-check --name=a",
            ),
            ("holdfast --quota-backend-bytes -5", "holdfast --quota-backend-bytes=-5"),
            ("holdfast --wal-dir -name a", "holdfast --wal-dir --name=a"),
            ("holdfast -experimental-max-learners 2", "holdfast --experimental-max-learners=2"),
            ("holdfast restore -name x file", "holdfast restore --name=x file"),
            (
                "holdfast import --bump-revision 5 -- -file",
                "holdfast import --bump-revision 5 -- -file",
            ),
            ("holdfast -nmae x", "holdfast --nmae x"),
            ("holdfast -version", "holdfast --version"),
            ("holdfast -h", "holdfast -h"),
            ("holdfast -V", "holdfast -V"),
            ("holdfast", "holdfast"),
            ("holdfast lock a -- job -name x", "holdfast lock a -- job -name x"),
        ] {
            assert_eq!(rewritten(given), (understood.to_owned(), InvokedAs::Holdfast), "{given}");
        }
    }

    #[test]
    fn a_command_for_etcds_image_runs_a_server() {
        for (given, understood) in [
            ("holdfast etcd -name=x", "holdfast server --name=x"),
            ("holdfast /usr/local/bin/etcd --name x", "holdfast server --name=x"),
            ("/usr/local/bin/etcd", "/usr/local/bin/etcd server"),
            ("etcd etcd --help", "etcd server --help"),
        ] {
            assert_eq!(rewritten(given), (understood.to_owned(), InvokedAs::Etcd), "{given}");
        }
        assert_eq!(rewritten("holdfast lock etcd").0, "holdfast lock etcd");
        let (words, invoked_as) = rewritten("etcdctl --endpoints a:1 endpoint health -w json");
        assert_eq!(
            (words.as_str(), invoked_as),
            ("etcdctl health --endpoints a:1 -w json", InvokedAs::Etcdctl)
        );
        assert_eq!(rewritten("/usr/local/bin/etcdctl get x").1, InvokedAs::OtherEtcdctl);
    }
}
