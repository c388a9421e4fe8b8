//! Recognizes an id of `--once` that is still a template. It never changes, so its job would run once and never again.
//!
//! A refusal has no override, so only forms that ordinary ids do not have count. `$` and `%` alone are ordinary.

/// Shells, Kubernetes and GitHub; Jinja, Helm and Argo; ERB; Ruby and Octopus.
const BRACKETS: [(&str, &str); 6] =
    [("$(", ")"), ("${", "}"), ("`", "`"), ("{{", "}}"), ("<%", "%>"), ("#{", "}")];

/// Refuses an id that was written for a shell or another program, but has not passed through it.
pub fn check_expanded(id: &str) -> Result<(), String> {
    let has_brackets = |(open, close)| {
        id.split_once(open).is_some_and(|(_, rest): (_, &str)| rest.contains::<&str>(close))
    };
    let has = |sign: char, is_template: fn(&str, &str) -> bool| {
        id.match_indices(sign).any(|(at, _)| is_template(&id[..at], &id[at + 1..]))
    };
    let is_url_encoded = id.split('%').skip(1).all(|it| {
        it.as_bytes().first_chunk::<2>().is_some_and(|it| it.iter().all(u8::is_ascii_hexdigit))
    });
    let advice = if BRACKETS.into_iter().any(has_brackets) || has('$', is_variable) {
        "run this line through `sh -c`, with the id outside single quotes, or under Kubernetes use a variable that \
         `env` defines, such as the Job's name"
    } else if !is_url_encoded && has('%', is_format) {
        "let a shell compute it, as in $(date -I)"
    } else {
        return Ok(());
    };
    Err(format!(
        "--once: the id {id:?} was not expanded, so the job would run once and never again; {advice}"
    ))
}

/// `$DATE`, `v$VERSION` or `run-$today`, but not `$5`, `100$USD` or `Outer$Inner`.
fn is_variable(before: &str, after: &str) -> bool {
    let name = leading(after, |it| it.is_alphanumeric() || it == '_');
    let has_only = |letter: fn(&char) -> bool| {
        name.starts_with(|it| letter(&it))
            && name.chars().all(|it| letter(&it) || it.is_ascii_digit() || it == '_')
    };
    has_only(char::is_ascii_uppercase)
        && !before.ends_with(|it: char| it.is_numeric() || it.is_uppercase())
        || has_only(char::is_ascii_lowercase) && !before.ends_with(char::is_alphanumeric)
}

/// `%Y` of `date`, `%i` of systemd, or `%DATE%` and `%DATE:~0,4%` of Windows, but not `100%` or `50%off`.
fn is_format(before: &str, after: &str) -> bool {
    let is_letter = leading(after, char::is_alphanumeric).len() == 1;
    let name = leading(after, |it| it.is_ascii_alphanumeric() || "_.".contains(it));
    let is_closed = after[name.len()..].starts_with('%') || after[name.len()..].starts_with(":~");
    after.starts_with(|it: char| it.is_ascii_alphabetic())
        && !before.ends_with(char::is_numeric)
        && (is_letter || is_closed)
}

fn leading(text: &str, is_part: impl Fn(char) -> bool) -> &str {
    &text[..text.find(|it| !is_part(it)).unwrap_or(text.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_is_refused() {
        let ids = "$(date)|`date`|${DATE}|${{ github.run_id }}|$DATE|v$VERSION|run_$CI_JOB_ID-1|$today|a-$run_id|\
            $env:DATE|%Y-%m-%d|%Y%m%d|backup-%F|%s|\\%F|%i|%DATE%|%date%|%DATE:~0,4%|%build.number%|{{ ds }}|\
            {{workflow.uid}}|<%= id %>|#{Octopus.Release.Number}";
        for id in ids.split('|') {
            assert!(check_expanded(id).is_err_and(|it| it.contains("not expanded")), "{id}");
        }
    }

    #[test]
    fn an_ordinary_id_is_accepted() {
        let ids = r#"2027-01-09T03:00+00:00|a%20b|caf%C3%A9|%C3%BCber%20all|%E9t%E9|100%|50%off|5%-10%|10%a|%|$|
            invoice-$5|5$|US$5|100$USD|SYS$LOGIN|Outer$Inner|job$1|a$b|$aB3xQ|{"a":{"b":1}}|{6F9619FF-8B86}|#42|größe$é"#;
        for id in ids.split('|').map(str::trim) {
            assert_eq!(check_expanded(id), Ok(()), "{id}");
        }
    }
}
