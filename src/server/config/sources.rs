//! Merges flags, variables and the configuration file, and names each setting that has no effect.
//!
//! ```text
//! no file          flags, then variables
//! a portable file  flags, then the file, then variables
//! any other file   only the file, as in etcd
//! ```
//!
//! A request to hold the cluster version applies beside any file, because a risen version cannot be lowered.
//! No warning contains a value, which may be a secret.

use std::collections::BTreeMap;
use std::ffi::OsString;

use super::args::flags_by_variable;
use super::{ConfigError, ServerArgs, file, flags};

/// Variables of the commands, which often share a member's environment.
const OF_COMMANDS: [&str; 3] =
    ["HOLDFAST_ENDPOINT_ORDER", "HOLDFAST_PASSWORD_FILE", "HOLDFAST_SNAPSHOT_NO_HISTORY"];
/// Our image lists in this variable where the images of etcd keep their data. It has none of these folders, so one that
/// exists was mounted. On a host they prove nothing, because etcd may be installed beside Holdfast.
pub(crate) const ETCD_FOLDERS: &str = "HOLDFAST_ETCD_FOLDERS";
/// Bitnami's image of etcd demands a password unless this variable is true.
const ALLOW_NO_PASSWORD: &str = "ALLOW_NONE_AUTHENTICATION";
/// How many letters of a misspelt name may be wrong. With three, `ETCDCTL_` would resemble `ETCD_`.
const MAX_TYPOS: usize = 2;

/// Values by the names of their flags.
type Values = BTreeMap<&'static str, String>;

impl ServerArgs {
    /// Adds the settings of the environment and of the file. Returns warnings.
    pub(super) fn gather(
        &mut self,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Vec<String>, ConfigError> {
        let of_command_line = self.clone();
        let environment = self.without_carriage_returns(Vec::from_iter(environment));
        self.fill_from(environment.clone())?;
        let hold = self
            .text(&flags::HOLD_VERSION)
            .map(|text| (text.to_owned(), self.get(flags::HOLD_VERSION)));
        let mut warnings = Vec::new();
        let mut file_reason = None;
        if let Some(path) = self.get(flags::CONFIG_FILE)? {
            let found = file::read(&path)?;
            *self = if found.folder.is_some() {
                of_command_line.clone()
            } else {
                ServerArgs::default()
            };
            self.fill_from(found.settings)?;
            file_reason =
                Some("--config-file replaces all flags and variables; set it in that file");
            if let Some(folder) = found.folder {
                self.fill_from(environment.clone())?;
                let data_dir = self.given.entry(flags::DATA_DIR.name());
                data_dir.or_insert_with(|| folder.join("data").display().to_string());
                file_reason = Some("--config-file has another value; change it in that file");
            }
            self.given.insert(flags::CONFIG_FILE.name(), path);
            warnings = found.warnings;
        }
        let mut used = self.given.clone();
        if let Some((text, holds)) =
            hold.filter(|(text, _)| Some(&**text) != self.text(&flags::HOLD_VERSION))
        {
            if holds.is_err() {
                let text = "HOLDFAST_HOLD_VERSION or its flag is neither true nor false, and counts as true";
                warnings.push(text.to_owned());
            }
            if holds != Ok(false) {
                self.given.insert(flags::HOLD_VERSION.name(), "true".to_owned());
                used.insert(flags::HOLD_VERSION.name(), text);
            }
        }
        warnings.extend(ignored(&of_command_line.given, &environment, &used, file_reason));
        // As in etcd, an empty value of these counts as not given.
        for flag in
            [flags::DISCOVERY, flags::TLS].into_iter().flatten().chain([&flags::LOG_FORMAT.spec])
        {
            self.given.retain(|name, text| *name != flag.name || !text.is_empty());
        }
        Ok(warnings)
    }

    /// Removes what a shell leaves of the line ends of an env file with CRLF, except where a member may have run with
    /// it: in a path that exists, and in the token from which its ids derive.
    fn without_carriage_returns(
        &self,
        mut environment: Vec<(OsString, OsString)>,
    ) -> Vec<(OsString, OsString)> {
        let stripped = |value: &OsString| value.to_str()?.strip_suffix('\r').map(OsString::from);
        // No member has run with a carriage return in its name.
        let name = environment
            .iter()
            .find(|(name, _)| name == "ETCD_NAME" && self.text(&flags::NAME).is_none());
        let keeps_token = name.is_none_or(|(_, value)| stripped(value).is_none());
        for (name, value) in &mut environment {
            if let Some(clean) = stripped(value)
                && !(keeps_token && name == "ETCD_INITIAL_CLUSTER_TOKEN")
                && !std::path::Path::new(value).exists()
            {
                *value = clean;
            }
        }
        environment
    }
}

/// A warning for each flag and variable whose value is not the one in `used`.
fn ignored(
    flags: &Values,
    environment: &[(OsString, OsString)],
    used: &Values,
    file_reason: Option<&str>,
) -> Vec<String> {
    let known = flags_by_variable();
    let reason = file_reason.unwrap_or("the variable with its newer name has another value");
    let is_used = |flag: &str, value: &str| used.get(flag).is_some_and(|it| it == value);
    let mut warnings = Vec::new();
    for (flag, _) in flags.iter().filter(|(flag, value)| !is_used(flag, value)) {
        warnings.push(format!("--{flag} is ignored: {reason}"));
    }
    for (name, value) in environment.iter().filter(|(_, value)| !value.is_empty()) {
        let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
        warnings.extend(match known.get(&*name).copied() {
            None if is_for_others(&name, &value) => None,
            None if asks_for_password(&name, &value)
                && !used.contains_key(flags::ROOT_PASSWORD_HASH.name()) =>
            {
                Some(open_cluster(unrecognized(&name, known.keys())))
            }
            None => unrecognized(&name, known.keys()),
            Some(flag) if is_used(flag, &value) => None,
            Some(flag) if flags.get(flag).is_some_and(|given| is_used(flag, given)) => {
                Some(format!("{name} is ignored: --{flag} has another value"))
            }
            Some(_) => Some(format!("{name} is ignored: {reason}")),
        });
    }
    warnings.sort_unstable();
    warnings
}

/// Whether the variable is for the commands or the image, or one that Kubernetes sets for a Service named etcd or holdfast.
fn is_for_others(name: &str, value: &str) -> bool {
    let is_service = name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT");
    let is_port = name.contains("_PORT") && (name.contains("_TCP") || value.starts_with("tcp://"));
    is_service || is_port || OF_COMMANDS.contains(&name) || name == ETCD_FOLDERS
}

/// Whether the user of this variable, which has no flag, probably expects that the cluster demands a password.
fn asks_for_password(name: &str, value: &str) -> bool {
    if name == ALLOW_NO_PASSWORD {
        return !["yes", "true", "1"].contains(&value.trim().to_ascii_lowercase().as_str());
    }
    let name = name.to_ascii_uppercase();
    let is_password = |word| ["PASSWORD", "PASSWD", "PASS", "PWD"].contains(&word);
    without_prefix(&name) != name && name.split('_').any(is_password)
}

/// Adds the consequence to the warning for such a variable. Only the stored state shows whether logins are on.
fn open_cluster(warning: Option<String>) -> String {
    let warning = warning.unwrap_or_else(|| format!("{ALLOW_NO_PASSWORD} is ignored"));
    format!(
        "{warning}; it sets no password, so the cluster is open to every client until authentication is on: \
         run `holdfast user add root` and `holdfast auth enable`, or make the cluster with `holdfast init`"
    )
}

/// The warning for a variable without a flag, if it has one of our prefixes or resembles a known one.
fn unrecognized<'a>(name: &str, known: impl Iterator<Item = &'a String>) -> Option<String> {
    // After a mistake in an env file, the name can include a part of the value.
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "_-".contains(it);
    let word = name.split(|it| !is_plain(it)).find(|it| !["", "export"].contains(it))?;
    let usual = word.to_ascii_uppercase().replace('-', "_");
    let is_ours = without_prefix(&usual) != usual;
    let typos = |known: &str| match is_ours {
        true => edit_distance(without_prefix(&usual), without_prefix(known)),
        false => edit_distance(&usual, known),
    };
    // In a short name, two other letters make another word.
    let allowed = if without_prefix(&usual).len() < 10 { 1 } else { MAX_TYPOS };
    let nearest = known.map(|it| (typos(it), it)).min().filter(|(typos, _)| *typos <= allowed);
    let advice = match nearest {
        None if !is_ours => return None,
        _ if word != name => ": remove the other characters around its name".to_owned(),
        Some((_, meant)) => format!(": did you mean {meant}?"),
        None => String::new(),
    };
    Some(format!("unrecognized environment variable {word}{advice}"))
}

fn without_prefix(name: &str) -> &str {
    name.trim_start_matches("ETCD_").trim_start_matches("HOLDFAST_")
}

/// How many bytes must be inserted, removed or replaced. It is exact only up to [`MAX_TYPOS`].
fn edit_distance(one: &str, other: &str) -> usize {
    if one.len().abs_diff(other.len()) > MAX_TYPOS {
        return usize::MAX;
    }
    let mut above = Vec::from_iter(0..=other.len());
    for ours in one.bytes() {
        let mut row = vec![above[0] + 1];
        for (at, theirs) in other.bytes().enumerate() {
            let replaced = above[at] + usize::from(ours != theirs);
            row.push(replaced.min(above[at + 1] + 1).min(row[at] + 1));
        }
        above = row;
    }
    above[other.len()]
}
