//! The syntax of an env file: what systemd's `EnvironmentFile` and Compose's `env_file` have in common.
//!
//! ```text
//! A=up to the end of the line     B='as it is'     C="with \" \\ \$"
//! ```
//!
//! Nothing is expanded or run. A value that the two programs read differently is refused, and no library has that rule.
//!
//! systemd skips a line that begins with `export`, so such a line was written for a shell. It may end with a comment and
//! spell a quote as `'\''`, as `admin.env` does, but it cannot have what a shell would expand.

use std::collections::BTreeMap;

const BLANKS: [char; 2] = [' ', '\t'];
/// The first and the last line of the shell code in the `admin.env` of `init`, which only corrects a moved path.
const ADMIN_CODE: (&str, &str) = ("case ${BASH_SOURCE:-$0} in", "\nesac");

/// A variable without a value is removed.
pub type Variables = BTreeMap<String, Option<String>>;

/// Why a line is refused. No text quotes the line, because that may have a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    #[error("is not NAME=VALUE")]
    NoAssignment,
    #[error(
        "has a $ or ` that Compose or a shell would expand: write the value out, or put it in single quotes"
    )]
    Expansion,
    #[error(
        "has a backslash that systemd and Compose read differently: put the value in single quotes"
    )]
    Backslash,
    #[error(
        "has a # that Compose takes for a comment, and systemd for part of the value: move a comment to a line \
         of its own, or put the whole value in single quotes"
    )]
    Comment,
    #[error(
        "has a value with an unusual space at one end, which only Compose drops: remove it, or put the value in \
         single quotes"
    )]
    Space,
    #[error(
        "has a carriage return, which only systemd takes for the end of a line: save the file with Unix line ends"
    )]
    CarriageReturn,
    #[error("has a quote that is never closed")]
    OpenQuote,
    #[error(
        "has a value that continues after its closing quote, which systemd and Compose read differently: put the \
         whole value in double quotes, with a backslash before each \", \\ and $"
    )]
    AfterQuote,
}

/// The error has the number of the line.
pub fn parse(text: &str) -> Result<Variables, (usize, Problem)> {
    let (mut variables, mut rest) = (Variables::new(), text.trim_start());
    while !rest.is_empty() {
        let number = || 1 + text[..text.len() - rest.len()].matches('\n').count();
        rest = statement(rest, &mut variables).map_err(|it| (number(), it))?.trim_start();
    }
    Ok(variables)
}

/// Reads the statement with which `text` begins, and returns what follows it.
fn statement<'a>(text: &'a str, variables: &mut Variables) -> Result<&'a str, Problem> {
    if text.starts_with(['#', ';']) {
        return Ok(split_line(text)?.1);
    }
    if text.starts_with(ADMIN_CODE.0) {
        return Ok(text.split_once(ADMIN_CODE.1).ok_or(Problem::NoAssignment)?.1);
    }
    if let Some(text) = text.strip_prefix("unset ") {
        let (line, rest) = split_line(text)?;
        variables.insert(name(line)?, None);
        return Ok(rest);
    }
    let exported = text.strip_prefix("export").filter(|it| it.starts_with(BLANKS));
    let (left, right) = exported.unwrap_or(text).split_once('=').ok_or(Problem::NoAssignment)?;
    let (name, is_for_shell) = (name(left)?, exported.is_some());
    let (value, rest) = match right.trim_start_matches(BLANKS).split_at_checked(1) {
        Some(("'", inside)) => end_quoted(single_quoted(inside, is_for_shell)?, is_for_shell)?,
        Some(("\"", inside)) => end_quoted(double_quoted(inside, is_for_shell)?, is_for_shell)?,
        _ => unquoted(right, is_for_shell)?,
    };
    variables.insert(name, Some(value));
    Ok(rest)
}

/// The first line, and the rest.
fn split_line(text: &str) -> Result<(&str, &str), Problem> {
    let (line, rest) = text.split_once('\n').unwrap_or((text, ""));
    let line = line.trim_end_matches([' ', '\t', '\r']);
    if line.contains('\r') { Err(Problem::CarriageReturn) } else { Ok((line, rest)) }
}

fn name(text: &str) -> Result<String, Problem> {
    let name = text.trim_matches(BLANKS);
    let is_valid = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    if is_valid && !name.is_empty() { Ok(name.to_owned()) } else { Err(Problem::NoAssignment) }
}

/// A value, and the text after it.
type Read<'a> = (String, &'a str);

fn unquoted(text: &str, is_for_shell: bool) -> Result<Read<'_>, Problem> {
    let (line, rest) = split_line(text)?;
    let value = line.trim_start_matches(BLANKS);
    let value = match value.split_once(" #") {
        Some((value, _)) if is_for_shell => value.trim_end_matches(BLANKS),
        Some(_) => return Err(Problem::Comment),
        // Only a shell sees a comment here, but a tab before it is hardly meant as part of a value.
        None if is_for_shell && line.contains(" #") || line.contains("\t#") => {
            return Err(Problem::Comment);
        }
        None => value,
    };
    if value.contains('\\') {
        Err(Problem::Backslash)
    } else if value.char_indices().any(|(at, _)| is_expanded(&value[at..], is_for_shell)) {
        Err(Problem::Expansion)
    } else if value.trim() != value {
        Err(Problem::Space)
    } else {
        Ok((value.to_owned(), rest))
    }
}

/// `text` follows the opening quote.
fn single_quoted(mut text: &str, is_for_shell: bool) -> Result<Read<'_>, Problem> {
    let mut value = String::new();
    loop {
        let (part, rest) = text.split_once('\'').ok_or(Problem::OpenQuote)?;
        value += part;
        match rest.strip_prefix(r"\''").filter(|_| is_for_shell) {
            Some(next) => text = next,
            None => return Ok((value, rest)),
        }
        value.push('\'');
    }
}

/// `text` follows the opening quote.
fn double_quoted(text: &str, is_for_shell: bool) -> Result<Read<'_>, Problem> {
    let (mut value, mut characters) = (String::new(), text.chars());
    loop {
        let rest = characters.as_str();
        // Compose turns `\$` into `$$` before it expands.
        if is_expanded(rest, is_for_shell) || rest.starts_with(r"$\$") {
            return Err(Problem::Expansion);
        }
        match characters.next().ok_or(Problem::OpenQuote)? {
            '"' => return Ok((value, characters.as_str())),
            '\\' => match characters.next().ok_or(Problem::OpenQuote)? {
                escaped @ ('"' | '\\' | '$') => value.push(escaped),
                // Only Compose has the escapes of C, and only systemd those of a shell.
                'a' | 'b' | 'f' | 'n' | 'r' | 't' | 'v' | '0' | '`' | '\n' => {
                    return Err(Problem::Backslash);
                }
                other => value.extend(['\\', other]),
            },
            other => value.push(other),
        }
    }
}

/// Checks the rest of the line after a closing quote.
fn end_quoted((value, text): Read<'_>, is_for_shell: bool) -> Result<Read<'_>, Problem> {
    let (line, rest) = split_line(text)?;
    match line.trim_start_matches(BLANKS).chars().next() {
        None => Ok((value, rest)),
        Some('#') if is_for_shell && line.starts_with(BLANKS) => Ok((value, rest)),
        Some('#') => Err(Problem::Comment),
        Some(_) => Err(Problem::AfterQuote),
    }
}

/// Whether `text` begins with something that Compose or a shell would replace.
fn is_expanded(text: &str, is_for_shell: bool) -> bool {
    match text.as_bytes() {
        [b'$' | b'`', ..] if is_for_shell => true,
        [b'$', next, ..] => next.is_ascii_alphabetic() || b"_{$".contains(next),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::shell::quoted;

    use super::Problem::*;
    use super::*;

    fn only_a(value: &str) -> Result<Variables, (usize, Problem)> {
        Ok(Variables::from([("A".to_owned(), Some(value.to_owned()))]))
    }

    #[test]
    fn a_value_is_read_as_systemd_and_compose_read_it() {
        for (text, value) in [
            ("A=b:c/d,e=f", "b:c/d,e=f"),
            ("  A = b c  \r\n\r\n# A=c\r\n; A=d", "b c"),
            ("A=#Kx9v2", "#Kx9v2"),
            (r#"A={"a":"b"}"#, r#"{"a":"b"}"#),
            ("A=O'Neil's", "O'Neil's"),
            ("A=b#c&d;`e` $5 $", "b#c&d;`e` $5 $"),
            ("A=\"b c\"\t", "b c"),
            (r#"A='p$w "x" #\y'"#, r#"p$w "x" #\y"#),
            (r"A='Kx9\'", r"Kx9\"),
            (r#"A="it's \"p\$w\" \\n \d""#, r#"it's "p$w" \n \d"#),
            ("A='first\n# second\nB=third'\n", "first\n# second\nB=third"),
            ("A=first\nA=ößer", "ößer"),
            ("A=", ""),
            ("export A=b#c # costs $5", "b#c"),
            ("export A=\"b\" # it's\r\n", "b"),
        ] {
            assert_eq!(parse(text), only_a(value), "{text}");
        }
    }

    #[test]
    fn a_doubtful_line_is_refused_with_its_number() {
        for (line, problem) in [
            ("A=pass$word", Expansion),
            ("A=pass$$", Expansion),
            (r#"A="${HOME}/x""#, Expansion),
            ("export A=$(cat file)", Expansion),
            ("export A=\"`cat file`\"", Expansion),
            (r"A=CORP\nadine", Backslash),
            (r#"A="CORP\nadine""#, Backslash),
            ("A=b\\\nc", Backslash),
            ("A=b # comment", Comment),
            ("A=b\t# comment", Comment),
            ("A='b' # comment", Comment),
            ("export A= # comment", Comment),
            ("A=b\u{a0}", Space),
            ("A=b\rB=c", CarriageReturn),
            ("# comment\rA=b", CarriageReturn),
            ("A='b\nB=c", OpenQuote),
            ("A='b\nB='c'", AfterQuote),
            (r"A='it'\''s'", AfterQuote),
            ("A: b\nB=c", NoAssignment),
            ("=b", NoAssignment),
            ("A", NoAssignment),
        ] {
            assert_eq!(parse(&format!("Z='1\n2'\n\n{line}\n")), Err((4, problem)), "{line}");
        }
    }

    #[test]
    fn any_password_of_admin_env_is_read_back() {
        let pieces = ["", "a", "'", "\"", "\\", "$", "`", "#", " ", "\t", "=", "é", "\u{a0}"];
        let mut passwords = vec![String::new()];
        for _ in 0..4 {
            let longer = passwords.iter().flat_map(|it| pieces.map(|piece| it.clone() + piece));
            passwords = longer.collect();
        }
        for password in passwords {
            let line = format!("export A={}\n# it's\n", quoted(&password));
            assert_eq!(parse(&line), only_a(&password), "{line}");
        }
    }
}
