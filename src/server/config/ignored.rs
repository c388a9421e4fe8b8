//! Finds the settings that have no effect: overridden, misspelt, or replaced by the configuration file.
//!
//! Each gets a warning. If it would have restricted access to a port, the member refuses to start instead. No message contains a
//! value, which may be a secret.

use std::collections::BTreeMap;
use std::ffi::OsString;

use super::args::{flags_by_variable, variable};
use super::file::ParsedFile;
use super::flags;
use super::value::normalize_bool;

/// Variables of the CLI, which often share a member's environment.
const CLI_VARIABLES: [&str; 4] = [
    "HOLDFAST_ENDPOINT_ORDER",
    "HOLDFAST_LABEL",
    "HOLDFAST_PASSWORD_FILE",
    "HOLDFAST_SNAPSHOT_NO_HISTORY",
];
/// Our image lists in this variable where the images of etcd keep their data. It has none of these folders, so one that
/// exists was mounted. On a host they prove nothing, because etcd may be installed beside Holdfast.
pub(crate) const ETCD_FOLDERS: &str = "HOLDFAST_ETCD_FOLDERS";
/// Bitnami's image of etcd demands a password unless this variable is true.
const ALLOW_NO_PASSWORD: &str = "ALLOW_NONE_AUTHENTICATION";
/// How many letters of a misspelt name may be wrong. With three, `ETCDCTL_` would resemble `ETCD_`.
const MAX_TYPOS: usize = 2;

/// Values by the names of their flags.
pub(super) type Values = BTreeMap<&'static str, String>;
type FlagsByVariable = BTreeMap<String, &'static str>;

/// The flags that restrict who may call the client port, and the peer port.
const CLIENT_SECURITY_FLAGS: [&str; 6] = [
    flags::ROOT_PASSWORD_HASH.spec.name,
    flags::TRUSTED_CA_FILE.spec.name,
    flags::CLIENT_CERT_AUTH.spec.name,
    flags::CLIENT_CRL_FILE.spec.name,
    flags::CLIENT_CERT_ALLOWED_CN.spec.name,
    flags::CLIENT_CERT_ALLOWED_HOSTNAME.spec.name,
];
const PEER_SECURITY_FLAGS: [&str; 5] = [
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
    /// Those that would have restricted access to the client port. With any, the member starts only if authentication is on in
    /// its stored state.
    pub client_security: Vec<String>,
    /// The same for the peer port, which has no passwords. With any, the member does not start.
    pub peer_security: Vec<String>,
}

impl Ignored {
    /// Adds a setting that was probably meant to set the flag `meant` to `value`.
    fn add(&mut self, line: String, meant: Option<&str>, value: &str, used: &Values) {
        self.add_if_security(&line, meant, value, used);
        self.warnings.push(line);
    }

    /// Adds the unknown keys of the configuration file, and the settings that its syntax has dropped.
    pub fn add_from_file(&mut self, file: &ParsedFile, used: &Values) {
        let known = flags_by_variable();
        for (name, value) in &file.dropped {
            let flag = known[&*name.to_string_lossy()];
            let line = format!(
                "{flag} in --config-file is under a key that is repeated later, or after a `---`"
            );
            self.add_if_security(&line, Some(flag), &value.to_string_lossy(), used);
        }
        for (key, value) in &file.unknown {
            let line = format!("unrecognized setting in --config-file: {key}");
            self.add(line, meant_flag(&variable(key), &known), value, used);
        }
    }

    fn add_if_security(&mut self, line: &str, meant: Option<&str>, value: &str, used: &Values) {
        let is_on = |value: &str| !value.is_empty() && normalize_bool(value) != "false";
        let has = |flag: &str| used.get(flag).is_some_and(|it| is_on(it));
        // A CA alone makes callers present a certificate.
        let is_implied = |flag: &str| {
            flag == flags::CLIENT_CERT_AUTH.name() && has(flags::TRUSTED_CA_FILE.name())
                || flag == flags::PEER_CLIENT_CERT_AUTH.name()
                    && has(flags::PEER_TRUSTED_CA_FILE.name())
        };
        if let Some(flag) = meant.filter(|flag| is_on(value) && !has(flag) && !is_implied(flag)) {
            if PEER_SECURITY_FLAGS.contains(&flag) {
                self.peer_security.push(line.to_owned());
            } else if CLIENT_SECURITY_FLAGS.contains(&flag)
                && !has(flags::ROOT_PASSWORD_HASH.name())
            {
                self.client_security.push(line.to_owned());
            }
        }
    }
}

/// Each flag and variable whose value differs from the one in `used`. `replaced_by_file` is the reason if there is a file.
pub(super) fn find(
    flags: &Values,
    environment: &[(OsString, OsString)],
    used: &Values,
    replaced_by_file: Option<&str>,
) -> Ignored {
    let known = flags_by_variable();
    let reason = replaced_by_file.unwrap_or("the variable with its newer name has another value");
    let is_used = |flag: &str, value: &str| used.get(flag).is_some_and(|it| it == value);
    let mut ignored = Ignored::default();
    for (flag, value) in flags.iter().filter(|(flag, value)| !is_used(flag, value)) {
        ignored.add(format!("--{flag} is ignored: {reason}"), Some(flag), value, used);
    }
    let hash = flags::ROOT_PASSWORD_HASH.name();
    for (name, value) in environment.iter().filter(|(_, value)| !value.is_empty()) {
        let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
        match known.get(&*name).copied() {
            None if is_for_another_program(&name, &value) => {}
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
fn is_for_another_program(name: &str, value: &str) -> bool {
    let is_service = name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT");
    let is_port = name.contains("_PORT") && (name.contains("_TCP") || value.starts_with("tcp://"));
    is_service || is_port || CLI_VARIABLES.contains(&name) || name == ETCD_FOLDERS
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
    let typos = |known: &str| {
        let known = if without_prefix(name) == name { known } else { without_prefix(known) };
        strsim::levenshtein(without_prefix(name), known)
    };
    // In a short name, two other letters make another word.
    let allowed = if without_prefix(name).len() < 10 { 1 } else { MAX_TYPOS };
    // The distance costs the product of both lengths, and a name can be as long as the environment.
    let similar = known.keys().filter(|it| without_prefix(name).len() <= it.len() + MAX_TYPOS);
    let (typos, nearest) = similar.map(|it| (typos(it), it)).min()?;
    (typos <= allowed).then_some(nearest)
}

fn without_prefix(name: &str) -> &str {
    name.trim_start_matches("ETCD_").trim_start_matches("HOLDFAST_")
}
