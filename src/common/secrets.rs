//! Keeps a secret that was given in the wrong place out of errors and logs.
//!
//! Keys, tokens and logins in URLs have a form, so [`hide`] finds them in any text. A password has none. So a value
//! that could not be used is shown only if it evidently is a [path](shown_path) or an [address](shown_address).

use std::borrow::Cow;
use std::ops::Range;
use std::path::Path;

const HIDDEN: &str = "[not shown]";
const HIDDEN_PATH: &str = "[not shown: a relative path that does not exist, or the content of a file instead of its path]";
/// The shortest private key, one for Ed25519, has 64 characters of base64.
const MIN_KEY_CHARS: usize = 60;
/// How PEM and DER begin in base64.
const KEY_PREFIXES: [&str; 5] = ["LS0t", "MC", "ME", "MH", "MI"];
const PATH_PREFIXES: [&str; 5] = ["/", "./", "../", "~/", "\\"];
const EXTENSIONS: [&str; 11] =
    ["pem", "crt", "cer", "key", "txt", "yaml", "yml", "json", "conf", "env", "db"];
/// The query of a URL is hidden if it has one of these. Any other may be part of a lock's name or a job's id.
const SECRET_WORDS: [&str; 6] = ["auth", "key", "pass", "secret", "sig", "token"];

/// Replaces each PEM block, key in base64, JWT, token of a member, and login or secret query of a URL.
pub fn hide(text: &str) -> Cow<'_, str> {
    let (mut shown, mut copied) = (String::new(), 0);
    for (at, _) in text.char_indices() {
        if at >= copied
            && let Some(secret) = secret_at(text, at)
        {
            shown += &text[copied..secret.start];
            shown += HIDDEN;
            copied = secret.end;
        }
    }
    if copied == 0 { Cow::Borrowed(text) } else { Cow::Owned(shown + &text[copied..]) }
}

/// Whether [`hide`] would change `text` before any query, which may be harmless.
pub fn has_secret(text: &str) -> bool {
    matches!(hide(text.split('?').next().unwrap_or_default()), Cow::Owned(_))
}

/// Whether `path` is no secret in the place of a file's name.
pub fn is_evident_path(path: &Path) -> bool {
    let text = path.to_string_lossy();
    let has_form = PATH_PREFIXES.iter().any(|it| text.starts_with(it))
        || path.is_absolute()
        || path.extension().is_some_and(|it| EXTENSIONS.iter().any(|known| it == *known))
        || path.parent().is_some_and(Path::exists);
    path.exists() || has_form && !text.contains('\n') && !has_secret(&text)
}

/// The path of a file that cannot be read, for an error.
pub fn shown_path(path: &Path) -> Cow<'_, str> {
    if is_evident_path(path) { path.to_string_lossy() } else { HIDDEN_PATH.into() }
}

/// A malformed URL or address, for an error. It needs a scheme or a port, because `app:PASSWORD` has neither.
pub fn shown_address(address: &str) -> Cow<'_, str> {
    let scheme = address.find("://").map(|at| &address[..at + "://".len()]);
    if scheme.is_none() && !has_port(address) {
        return HIDDEN.into();
    }
    match address.rsplit_once('@') {
        Some((login, host)) => {
            let scheme = scheme.filter(|it| login.starts_with(it)).unwrap_or_default();
            hide(&format!("{scheme}{HIDDEN}@{host}")).into_owned().into()
        }
        None => match address.rsplit_once(':') {
            // A comma in a password cuts its URL there.
            Some((user, port)) if user.contains("://") && is_no_port(port) => {
                format!("{}:{HIDDEN}", hide(user)).into()
            }
            _ => hide(address),
        },
    }
}

/// Whether the text after the last colon of a URL begins with neither a port nor the end of an IPv6 address.
fn is_no_port(rest: &str) -> bool {
    let port = rest.split(['/', '?', '#']).next().unwrap_or_default();
    !port.ends_with(']') && !port.bytes().all(|it| it.is_ascii_digit())
}

fn has_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
}

/// The secret that a text has at this offset. Messages escape, quote and shorten values, so each form allows for that.
fn secret_at(text: &str, at: usize) -> Option<Range<usize>> {
    let (before, rest) = text.split_at(at);
    if let Some(authority) = rest.strip_prefix("://") {
        return login_length(authority).map(|length| at + 3..at + 3 + length);
    }
    if let Some(query) = rest.strip_prefix('?').map(word).filter(|it| is_secret_query(it)) {
        let is_in_url = before.rsplit([' ', '"']).next().is_some_and(|it| it.contains("://"));
        return is_in_url.then(|| at + 1..at + 1 + query.len());
    }
    let is_in_word = before.ends_with(|it: char| it.is_ascii_alphanumeric());
    let length = if rest.starts_with("-----BEGIN ") {
        pem_length(rest)
    } else if is_in_word && !before.ends_with("\\n") {
        return None;
    } else {
        let is_new_word = before.is_empty() || before.ends_with([' ', '\n', '"', '\'', '=']);
        let login = is_new_word.then(|| bare_login_length(rest)).flatten();
        login
            .or_else(|| key_length(rest))
            .or_else(|| jwt_length(rest))
            .or_else(|| token_length(rest))?
    };
    Some(at..at + length)
}

fn is_secret_query(query: &str) -> bool {
    let mut names =
        query.split('&').filter_map(|it| Some(it.split_once('=')?.0.to_ascii_lowercase()));
    names.any(|name| SECRET_WORDS.iter().any(|word| name.contains(word)))
}

/// A password may contain any sign, so the login lasts until the last `@` before the end of the word or the next URL.
fn login_length(authority: &str) -> Option<usize> {
    let own = word(authority).split("://").next()?;
    // A path may have that sign too.
    let has_only_host = own.split_once('/').is_some_and(|(host, _)| !host.contains([':', '@']));
    own.rfind('@').filter(|_| !has_only_host)
}

/// The login in `USER:PASSWORD@HOST:PORT`, which is an endpoint without its scheme.
fn bare_login_length(text: &str) -> Option<usize> {
    let (login, host) = word(text).rsplit_once('@')?;
    let (user, _) = login.split_once(':').filter(|_| !login.contains("://"))?;
    (!user.contains('=') && has_port(host.trim_end_matches([':', ';', ',', '\''])))
        .then_some(login.len())
}

/// It ends at a quote too, so that a line of JSON stays valid.
fn word(text: &str) -> &str {
    let word = text.split(|it: char| it.is_whitespace() || it == '"').next();
    word.unwrap_or_default().trim_end_matches('\\')
}

/// A block without an end takes the rest of the text.
fn pem_length(block: &str) -> usize {
    let end = block.find("-----END").map(|at| at + "-----END".len());
    let closed = end.and_then(|at| Some(at + block[at..].find("-----")? + "-----".len()));
    closed.unwrap_or(block.len())
}

fn base64_length(text: &str) -> usize {
    text.find(|it: char| !it.is_ascii_alphanumeric() && !"+/=-_…".contains(it))
        .unwrap_or(text.len())
}

/// Includes the further lines of the key, whatever has become of their breaks.
fn key_length(text: &str) -> Option<usize> {
    KEY_PREFIXES.iter().find(|it| text.starts_with(**it))?;
    // A name or a path with hyphens or in capitals is no key.
    let mut line = base64_length(text.split('-').next()?);
    let is_mixed = text[..line].contains(|it: char| it.is_ascii_lowercase());
    let mut length = (line >= MIN_KEY_CHARS && is_mixed).then_some(line)?;
    let breaks = ["\r\n", "\n", "\\r\\n", "\\n", "??", "?", " "];
    while line >= MIN_KEY_CHARS
        && let Some(next) = breaks.iter().find_map(|it| text[length..].strip_prefix(it))
    {
        line = base64_length(next);
        // The message continues here, perhaps with "not".
        if next[..line].bytes().all(|it| it.is_ascii_lowercase()) {
            break;
        }
        length = text.len() - next.len() + line;
    }
    Some(length)
}

fn jwt_length(text: &str) -> Option<usize> {
    let mut rest = text.strip_prefix("eyJ")?;
    for _ in 0..2 {
        let (part, after) = rest.split_at(base64_length(rest));
        // A shortened token may have lost a dot.
        rest = after.strip_prefix('.').or(part.contains('…').then_some(after))?;
    }
    Some(text.len() - rest.len() + base64_length(rest))
}

/// A member's token is 32 hexadecimal digits, a dot and a number.
fn token_length(text: &str) -> Option<usize> {
    let (random, rest) = text.split_at_checked(32)?;
    let index = rest.strip_prefix('.')?;
    let after = index.trim_start_matches(|it: char| it.is_ascii_digit());
    // A host or a file may begin like that.
    let is_name = after.trim_start_matches(['.', '-']).starts_with(char::is_alphanumeric);
    let is_token = after.len() < index.len() && random.bytes().all(|it| it.is_ascii_hexdigit());
    (is_token && !is_name).then_some(text.len() - after.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These have the form of keys, but are none.
    fn secrets() -> Vec<String> {
        let line = "sEcret+/".repeat(8);
        let body = format!("MI{}\n{line}\nsEcret==", &line[2..]);
        let pem = format!("-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----");
        let tokens = ["eyJsEcret.sEcret-_.sEcret", "0123456789abcdef0123456789abcdef.17"];
        let keys = [pem, body.replace('\n', ""), body, format!("LS0t{line}")];
        keys.into_iter().chain(tokens.map(str::to_owned)).collect()
    }

    #[test]
    fn a_secret_is_hidden_however_a_message_has_written_it() {
        for secret in secrets() {
            for line_break in ["\n", "\r\n", "\\n", "?", " "] {
                let text =
                    format!("--key=\"é/{}\": no such file", secret.replace('\n', line_break));
                assert_eq!(hide(&text), "--key=\"é/[not shown]\": no such file");
            }
        }
        assert_eq!(
            hide("--endpoints=app:sEcret@a:1: refused"),
            "--endpoints=[not shown]@a:1: refused"
        );
        assert_eq!(
            hide("\"http://a:1/?token=sEcret\" or?a=b"),
            "\"http://a:1/?[not shown]\" or?a=b"
        );
        assert_eq!(
            hide(&format!("MI{} not acquired", "aB".repeat(31))),
            "[not shown] not acquired"
        );
        assert_eq!(hide("cut: -----BEGIN PRIVATE KEY-----\nsEcret"), "cut: [not shown]");
        assert_eq!(
            hide("http://a:1,https://app:p@s/s@b:2,http://token@c: refused by me@d"),
            "http://a:1,https://[not shown]@b:2,http://[not shown]@c: refused by me@d"
        );
    }

    #[test]
    fn ordinary_names_stay() {
        let hash = "0123456789abcdef".repeat(4);
        for text in [
            &format!("lock \"MIGRATION/{}\" is busy", "A_".repeat(40)),
            "MIGRATION/tenant-550e8400-e29b-41d4-a716-446655440000/add-index not acquired",
            &format!("image/{hash}.1 and cs_test_{}", "a1B2".repeat(15)),
            "unix:///run/holdfast@a.sock and http://host/user@example and alice@laptop:4711",
            r#"{"endpoint":"http://a:1","error":"by me@b"}"#,
            &format!("{}.10.0.0.1.example:2379", &hash[..32]),
            "holdfast runs feed 'https://shop.example/feed?day=1' --clear",
            "one of its PEM sections lacks the line -----BEGIN; copy the file again",
        ] {
            assert_eq!(hide(text), text);
        }
    }

    #[test]
    fn only_evident_paths_and_addresses_are_shown() {
        for path in ["/missing/ca", "./ca", "ca.crt", "trust/missing", "Cargo.toml"] {
            assert_eq!(shown_path(Path::new(path)), path);
        }
        for address in ["ftp://a", "a b:2379", "http://[::1]", "http://a:65536/b"] {
            assert_eq!(shown_address(address), address);
        }
        assert_eq!(shown_address("app:sEcret@a:1"), "[not shown]@a:1");
        assert_eq!(shown_address("http://app:a sEcret@a:1"), "http://[not shown]@a:1");
        assert_eq!(shown_address("http://app:sEcret"), "http://app:[not shown]");
        let passwords = ["sEcret", "app:sEcret", "sEc/ret", "p@ss.word"].map(str::to_owned);
        for secret in secrets().into_iter().chain(passwords) {
            assert_eq!(shown_path(Path::new(&secret)), HIDDEN_PATH);
            assert_eq!(shown_address(&secret), HIDDEN);
        }
    }
}
