//! What remains of an env file's syntax in our variables. `docker run --env-file` keeps quotes, and a shell keeps the
//! carriage returns of a file from Windows.

use std::io::{self, Write};

use super::login::{PASSWORD, PASSWORD_FILE, USER};

/// Removes etcdctl's empty environment variables, because they count as not set. First drops a carriage return at the
/// end of a variable, except from a password, which may really end so. Warns of that, and of enclosing quotes.
///
/// # Safety
///
/// No other thread may be running.
pub unsafe fn remove_empty_env_vars() {
    for (name, value) in std::env::vars_os() {
        let (Some(name), Some(value)) = (name.to_str(), value.to_str()) else { continue };
        if !is_etcdctls(name) && !matches!(name, PASSWORD_FILE | "HOLDFAST_ENDPOINT_ORDER") {
            continue;
        }
        let clean = value.strip_suffix('\r').unwrap_or(value);
        let password = match name {
            PASSWORD => Some(clean),
            USER => clean.split_once(':').map(|(_, password)| password),
            _ => None,
        };
        if is_quoted(clean) || password.is_some_and(is_quoted) {
            warn(&format!(
                "quotes are part of the value of {name}; `docker run --env-file` does not remove them, so leave \
                 them out of its file"
            ));
        }
        if is_etcdctls(name) && clean.is_empty() {
            // SAFETY: the caller guarantees that no other thread is running.
            unsafe { std::env::remove_var(name) }
        } else if clean != value && password.is_some() {
            warn(&format!(
                "the password in {name} ends with a carriage return; if authentication fails, save your env file \
                 with Unix line ends"
            ));
        } else if clean != value {
            // SAFETY: as above.
            unsafe { std::env::set_var(name, clean) }
        }
    }
}

/// Whether `name` is one of etcdctl's variables, which count as not set if they are empty.
pub(super) fn is_etcdctls(name: &str) -> bool {
    name.starts_with("ETCDCTL_")
}

fn is_quoted(text: &str) -> bool {
    matches!(text.trim().as_bytes(), [b'"', .., b'"'] | [b'\'', .., b'\''])
}

fn warn(text: &str) {
    // `notice` would start a thread. A failure could only be reported on standard error.
    _ = writeln!(io::stderr(), "holdfast: warning: {text}");
}
