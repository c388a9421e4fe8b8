//! `--env-file`: variables from a file, because cron and CI runners have none of a shell's.
//!
//! Each line is `NAME=VALUE`, perhaps after `export`, with a shell's quotes and comments. Nothing is expanded or run.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use holdfast_common::text::decode;

use super::login;

/// The system refuses to start a job with a longer variable.
const MAX_BYTES: usize = 128 << 10;
/// The first and the last line of the shell code in the `admin.env` of `init`, which only corrects a moved path.
const ADMIN_CODE: (&str, &str) = ("case ${BASH_SOURCE:-$0} in", "esac");

/// A variable without a value is removed.
type Variables = BTreeMap<String, Option<String>>;

/// Sets the variables of each `--env-file` in `matches`, and returns whether there is any such file. The command line
/// must then be parsed again, because variables are the defaults of flags.
///
/// # Errors
///
/// The file and what is wrong with it. The text quotes no value, because that may be a password.
///
/// # Safety
///
/// No other thread may be running.
pub unsafe fn load_env_files(matches: &ArgMatches) -> Result<bool, String> {
    let commands = std::iter::successors(Some(matches), |it| Some(it.subcommand()?.1));
    let paths = commands.filter_map(|it| it.try_get_many::<PathBuf>("env_file").ok().flatten());
    let paths = Vec::from_iter(paths.flatten());
    let mut variables = Variables::new();
    for path in &paths {
        // What names no file may be the file's content, given by mistake.
        let shown = if path.exists() { format!(" {}", path.display()) } else { String::new() };
        let about = |problem| format!("--env-file{shown}: {problem}");
        variables.extend(read(path).map_err(about)?);
    }
    // A password in the file replaces the caller's own, in whichever variable that is.
    let passwords = [login::PASSWORD, login::PASSWORD_FILE];
    let value = |name: &str| variables.get(name).and_then(Option::as_deref).unwrap_or_default();
    if value(login::USER).contains(':') || passwords.iter().any(|name| !value(name).is_empty()) {
        for name in passwords {
            variables.entry(name.to_owned()).or_default();
        }
    }
    for (name, value) in variables {
        match value {
            // SAFETY: the caller guarantees that no other thread is running.
            Some(value) => unsafe { std::env::set_var(name, value) },
            // SAFETY: as above.
            None => unsafe { std::env::remove_var(name) },
        }
    }
    if !paths.is_empty() {
        // SAFETY: as above.
        unsafe { super::remove_empty_env_vars() }
    }
    Ok(!paths.is_empty())
}

#[allow(clippy::disallowed_methods, reason = "commands are not simulated")]
fn read(path: &Path) -> Result<Variables, String> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes))
        .map_err(|error| error.to_string())?;
    if bytes.len() > MAX_BYTES {
        return Err(format!("it is larger than {} KiB", MAX_BYTES >> 10));
    }
    parse(decode(&bytes)?)
}

/// Goes line by line, so that an error has a number, and a stray quote cannot swallow the next variables.
fn parse(text: &str) -> Result<Variables, String> {
    let mut variables = Variables::new();
    let mut lines = text.lines().flat_map(|line| line.split('\r')).map(str::trim).zip(1..);
    while let Some((line, number)) = lines.next() {
        if line.starts_with(ADMIN_CODE.0) {
            lines.find(|(line, _)| *line == ADMIN_CODE.1);
        } else if let Some(name) = line.strip_prefix("unset ").filter(|it| is_name(it)) {
            variables.insert(name.to_owned(), None);
        } else {
            let assigned = assignment(line).map_err(|it| format!("line {number} {it}"))?;
            variables.extend(assigned.map(|(name, value)| (name, Some(value))));
        }
    }
    Ok(variables)
}

fn is_name(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// `None` for a comment or an empty line.
fn assignment(line: &str) -> Result<Option<(String, String)>, &'static str> {
    let read = |line: &str| dotenvy::from_read_iter(line.as_bytes()).next().transpose().ok();
    let malformed = "is not NAME=VALUE; put a value with spaces or special characters in single quotes, on one line";
    // A shell expands `$`, and systemd and Docker do not. So accept it only where both mean the same. Texts have no NUL.
    let literal = read(&line.replace('$', "\0").replace("\\\0", "\\$")).ok_or(malformed)?;
    let literal = literal.map(|(name, value)| (name, value.replace('\0', "$")));
    if read(line).as_ref() != Some(&literal) {
        return Err(
            "has a $, and nothing is expanded: write the value out, or put it in single quotes",
        );
    }
    Ok(literal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_read_as_people_write_it() {
        for (line, value) in [
            ("A=b:c/d,e=f", "b:c/d,e=f"),
            ("  export A = b  \r\n\r\n# A=c\r\n", "b"),
            ("A=b#c # costs $5", "b#c"),
            ("A=\"b c\"\t", "b c"),
            (r#"A='p$w "x" #\y'"#, r#"p$w "x" #\y"#),
            (r"A='it'\''s'", "it's"),
            (r#"A="p\$w""#, "p$w"),
            ("A=first\nA=größer", "größer"),
            ("# first\rA=b\r", "b"),
            ("A=", ""),
        ] {
            let expected = Variables::from([("A".to_owned(), Some(value.to_owned()))]);
            assert_eq!(parse(line), Ok(expected), "{line}");
        }
    }

    #[test]
    fn a_doubtful_line_is_refused_by_its_number_without_its_text() {
        for (line, cause) in [
            ("A=s3cret$word", "has a $"),
            ("A=\"$MY_HOME/s3cret\"", "has a $"),
            ("A=s3cret word", "is not NAME=VALUE"),
            ("A: s3cret", "is not NAME=VALUE"),
            ("A='s3cret\nB=c'", "is not NAME=VALUE"),
            ("s3cret", "is not NAME=VALUE"),
        ] {
            let error = parse(&format!("# first\n{line}\n")).unwrap_err();
            assert!(error.starts_with(&format!("line 2 {cause}")), "{line}: {error}");
            assert!(!error.contains("s3cret"));
        }
    }
}
