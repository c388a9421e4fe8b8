//! `admin.env`: the variables with which the administrator's shell finds the cluster and logs in.
//!
//! Each one is a plain line `export NAME=VALUE`, because scripts read those without a shell.

use std::path::Path;

use holdfast_common::shell::quoted;

use super::files::{at, read_if_present};
use super::plan::{Member, Plan};
use super::{ADMIN_FILE, CA_FILE, Result};

/// Without a password, commands ask for it.
const NEW_FILE: &str = "\
export ETCDCTL_ENDPOINTS=
export ETCDCTL_CACERT=
export ETCDCTL_USER=root
unset ETCDCTL_PASSWORD
";

/// Other shells do not reveal which file they are reading, so they keep the absolute path.
const FIND_CA: &str = r#"# In bash and zsh, this finds ca.crt after the folder has moved.
case ${BASH_SOURCE:-$0} in *admin.env)
    holdfast_ca=$(CDPATH='' cd -- "$(dirname -- "${BASH_SOURCE:-$0}")" > /dev/null && pwd)/ca.crt
    if [ -f "$holdfast_ca" ]; then ETCDCTL_CACERT=$holdfast_ca; fi
    unset holdfast_ca
esac
"#;

/// The new text of the file in `out`. It keeps the administrator's own lines, and the login unless `password` is given.
pub fn text(out: &Path, plan: &Plan, password: Option<&str>) -> Result<String> {
    let endpoints = Vec::from_iter(plan.members.iter().map(Member::endpoint));
    let ca = out.canonicalize().map_err(at(out))?.join(CA_FILE);
    let mut text = read_if_present(&out.join(ADMIN_FILE))?.unwrap_or_else(|| NEW_FILE.to_owned());
    text = with_variable(&text, "ETCDCTL_ENDPOINTS", &endpoints.join(","));
    text = with_variable(&text, "ETCDCTL_CACERT", &ca.display().to_string());
    if let Some(password) = password {
        if password.contains(['\r', '\n']) {
            return Err("admin.env cannot hold a password with a line break: choose another".into());
        }
        text = with_variable(&text, "ETCDCTL_USER", &format!("root:{password}"));
    }
    // Commands refuse a password file beside a password.
    if text.contains("root:") && !text.contains("HOLDFAST_PASSWORD_FILE") {
        text += "unset HOLDFAST_PASSWORD_FILE\n";
    }
    if !text.contains("holdfast_ca=") {
        text += FIND_CA;
    }
    Ok(text)
}

fn with_variable(text: &str, name: &str, value: &str) -> String {
    let start = format!("export {name}=");
    let new = format!("{start}{}", quoted(value));
    let lines = text.lines().map(|line| if line.starts_with(&start) { &new } else { line });
    let mut lines = Vec::from_iter(lines);
    if !lines.contains(&new.as_str()) {
        lines.push(&new);
    }
    lines.join("\n") + "\n"
}
