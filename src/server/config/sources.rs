//! Merges flags, variables and the configuration file, and names each setting that has no effect.
//!
//! ```text
//! no file          flags, then variables
//! a portable file  flags, then the file, then variables
//! any other file   only the file, as in etcd
//! ```
//!
//! A request to hold the cluster version applies beside any file, because a risen version cannot be lowered. So does the pause
//! of a restore, which belongs to one command.
//! A member does not start open beside an ignored setting of protection: see [`Ignored`].
//! No warning contains a value, which may be a secret.

use std::collections::BTreeMap;
use std::ffi::OsString;

use super::args::{flags_by_variable, variable};
use super::value::normalize_bool;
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
type FlagsByVariable = BTreeMap<String, &'static str>;

/// The flags that restrict who may call the client port, and the peer port.
const PROTECTING_CLIENTS: [&str; 6] = [
    flags::ROOT_PASSWORD_HASH.spec.name,
    flags::TRUSTED_CA_FILE.spec.name,
    flags::CLIENT_CERT_AUTH.spec.name,
    flags::CLIENT_CRL_FILE.spec.name,
    flags::CLIENT_CERT_ALLOWED_CN.spec.name,
    flags::CLIENT_CERT_ALLOWED_HOSTNAME.spec.name,
];
const PROTECTING_PEERS: [&str; 5] = [
    flags::PEER_TRUSTED_CA_FILE.spec.name,
    flags::PEER_CLIENT_CERT_AUTH.spec.name,
    flags::PEER_CRL_FILE.spec.name,
    flags::PEER_CERT_ALLOWED_CN.spec.name,
    flags::PEER_CERT_ALLOWED_HOSTNAME.spec.name,
];

/// The settings that have no effect, each as a line for the operator.
#[derive(Debug, Clone, Default)]
pub(super) struct Ignored {
    pub warnings: Vec<String>,
    /// Those that ask for a protection of the client port which the member lacks. It may start only if logins are on,
    /// which its stored state decides.
    pub of_clients: Vec<String>,
    /// The same for the peer port, which no login protects.
    pub of_peers: Vec<String>,
}

impl Ignored {
    /// Adds a setting that was probably meant to give `value` to the flag `meant`.
    fn add(&mut self, line: String, meant: Option<&str>, value: &str, used: &Values) {
        self.add_if_protecting(&line, meant, value, used);
        self.warnings.push(line);
    }

    fn add_if_protecting(&mut self, line: &str, meant: Option<&str>, value: &str, used: &Values) {
        let is_on = |value: &str| !value.is_empty() && normalize_bool(value) != "false";
        let has = |flag: &str| used.get(flag).is_some_and(|it| is_on(it));
        // A CA alone makes callers present a certificate.
        let is_implied = |flag: &str| {
            flag == flags::CLIENT_CERT_AUTH.name() && has(flags::TRUSTED_CA_FILE.name())
                || flag == flags::PEER_CLIENT_CERT_AUTH.name()
                    && has(flags::PEER_TRUSTED_CA_FILE.name())
        };
        if let Some(flag) = meant.filter(|flag| is_on(value) && !has(flag) && !is_implied(flag)) {
            if PROTECTING_PEERS.contains(&flag) {
                self.of_peers.push(line.to_owned());
            } else if PROTECTING_CLIENTS.contains(&flag) && !has(flags::ROOT_PASSWORD_HASH.name()) {
                self.of_clients.push(line.to_owned());
            }
        }
    }
}

impl ServerArgs {
    /// Adds the settings of the environment and of the file.
    pub(super) fn gather(
        &mut self,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Ignored, ConfigError> {
        let of_command_line = self.clone();
        let environment = self.without_carriage_returns(Vec::from_iter(environment));
        self.fill_from(environment.clone())?;
        let hold = self
            .text(&flags::HOLD_VERSION)
            .map(|text| (text.to_owned(), self.get(flags::HOLD_VERSION)));
        let mut warnings = Vec::new();
        let (mut file_reason, mut unknown_keys, mut dropped) = (None, Vec::new(), Vec::new());
        if let Some(path) = self.get(flags::CONFIG_FILE)? {
            let found = file::read(&path)?;
            let pause = self.given.remove_entry(flags::RESTORE_PAUSE.name());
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
                self.folder = Some(folder);
                file_reason = Some("--config-file has another value; change it in that file");
            }
            self.given.extend(pause);
            self.given.insert(flags::CONFIG_FILE.name(), path);
            (warnings, unknown_keys, dropped) = (found.warnings, found.unknown, found.dropped);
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
        let mut ignored = ignored(&of_command_line.given, &environment, &used, file_reason);
        warnings.append(&mut ignored.warnings);
        let known = flags_by_variable();
        for (name, value) in dropped {
            let flag = known[&*name.to_string_lossy()];
            let line = format!(
                "{flag} in --config-file is under a key that is repeated later, or after a `---`"
            );
            ignored.add_if_protecting(&line, Some(flag), &value.to_string_lossy(), &used);
        }
        for (key, value) in unknown_keys {
            let line = format!("unrecognized setting in --config-file: {key}");
            ignored.add(line, meant_flag(&variable(&key), &known), &value, &used);
        }
        ignored.warnings.extend(warnings);
        // As in etcd, an empty value of these counts as not given.
        for flag in
            [flags::DISCOVERY, flags::TLS].into_iter().flatten().chain([&flags::LOG_FORMAT.spec])
        {
            self.given.retain(|name, text| *name != flag.name || !text.is_empty());
        }
        Ok(ignored)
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

/// Each flag and variable whose value is not the one in `used`.
fn ignored(
    flags: &Values,
    environment: &[(OsString, OsString)],
    used: &Values,
    file_reason: Option<&str>,
) -> Ignored {
    let known = flags_by_variable();
    let reason = file_reason.unwrap_or("the variable with its newer name has another value");
    let is_used = |flag: &str, value: &str| used.get(flag).is_some_and(|it| it == value);
    let mut ignored = Ignored::default();
    for (flag, value) in flags.iter().filter(|(flag, value)| !is_used(flag, value)) {
        ignored.add(format!("--{flag} is ignored: {reason}"), Some(flag), value, used);
    }
    let hash = flags::ROOT_PASSWORD_HASH.name();
    for (name, value) in environment.iter().filter(|(_, value)| !value.is_empty()) {
        let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
        match known.get(&*name).copied() {
            None if is_for_others(&name, &value) => {}
            None if name == ALLOW_NO_PASSWORD => {
                let allows = ["yes", "true", "1"].contains(&&*value.trim().to_ascii_lowercase());
                if !allows && !used.contains_key(hash) {
                    ignored.add(format!("{name} is ignored"), Some(hash), "true", used);
                }
            }
            None => {
                if let Some((line, meant)) = unrecognized(&name, &known) {
                    ignored.add(line, meant, &value, used);
                }
            }
            Some(flag) if is_used(flag, &value) => {}
            // The operator has overridden it on purpose.
            Some(flag) if flags.get(flag).is_some_and(|given| is_used(flag, given)) => {
                ignored.warnings.push(format!("{name} is ignored: --{flag} has another value"));
            }
            Some(flag) => {
                ignored.add(format!("{name} is ignored: {reason}"), Some(flag), &value, used)
            }
        }
    }
    ignored.warnings.sort_unstable();
    ignored
}

/// Whether the variable is for the commands or the image, or one that Kubernetes sets for a Service named etcd or holdfast.
fn is_for_others(name: &str, value: &str) -> bool {
    let is_service = name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT");
    let is_port = name.contains("_PORT") && (name.contains("_TCP") || value.starts_with("tcp://"));
    is_service || is_port || OF_COMMANDS.contains(&name) || name == ETCD_FOLDERS
}

/// The warning for a variable without a flag, if it has one of our prefixes or resembles a known one, and the flag that
/// was probably meant.
fn unrecognized(name: &str, known: &FlagsByVariable) -> Option<(String, Option<&'static str>)> {
    // After a mistake in an env file, the name can include a part of the value.
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "_-".contains(it);
    let word = name.split(|it| !is_plain(it)).find(|it| !["", "export"].contains(it))?;
    let usual = word.to_ascii_uppercase().replace('-', "_");
    let advice = match nearest(&usual, known) {
        None if without_prefix(&usual) == usual => return None,
        _ if word != name => ": remove the other characters around its name".to_owned(),
        Some(meant) => format!(": did you mean {meant}?"),
        None => String::new(),
    };
    Some((format!("unrecognized environment variable {word}{advice}"), meant_flag(&usual, known)))
}

/// The flag that an unknown variable, in upper case, probably stands for.
fn meant_flag(name: &str, known: &FlagsByVariable) -> Option<&'static str> {
    let has = |words: &[&str]| name.split('_').any(|word| words.contains(&word));
    // As Bitnami's ETCD_ROOT_PASSWORD. Without ROOT, it may be the password of a client.
    if has(&["ROOT"]) && has(&["PASSWORD", "PASSWD", "PASS", "PWD"]) {
        return Some(flags::ROOT_PASSWORD_HASH.name());
    }
    nearest(name, known).map(|variable| known[variable])
}

/// The known variable that `name`, in upper case, is a misspelling of.
fn nearest<'a>(name: &str, known: &'a FlagsByVariable) -> Option<&'a String> {
    // CA is only two letters from CRL. The first of these names is one of older releases of etcd.
    let name = name.replace("PEER_CA_FILE", "PEER_TRUSTED_CA_FILE");
    let name = &name.replace("CLIENT_CA_FILE", "TRUSTED_CA_FILE");
    let typos = |known: &str| match without_prefix(name) != name {
        true => edit_distance(without_prefix(name), without_prefix(known)),
        false => edit_distance(name, known),
    };
    // In a short name, two other letters make another word.
    let allowed = if without_prefix(name).len() < 10 { 1 } else { MAX_TYPOS };
    let (typos, nearest) = known.keys().map(|it| (typos(it), it)).min()?;
    (typos <= allowed).then_some(nearest)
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
