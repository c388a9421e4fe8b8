//! `--env-file`: variables from a file, because cron and CI runners have none of a shell's.

#[cfg(all(test, target_os = "linux"))]
mod differential;
mod syntax;

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use holdfast_common::text::decode;

use self::syntax::Variables;
use super::environment::is_etcdctls;
use super::login;

/// The system refuses to start a job with a longer variable.
const MAX_BYTES: usize = 128 << 10;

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
        match value.filter(|it| !it.is_empty() || !is_etcdctls(&name)) {
            // SAFETY: the caller guarantees that no other thread is running.
            Some(value) => unsafe { std::env::set_var(name, value) },
            // SAFETY: as above.
            None => unsafe { std::env::remove_var(name) },
        }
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
    syntax::parse(decode(&bytes)?).map_err(|(number, problem)| format!("line {number} {problem}"))
}
