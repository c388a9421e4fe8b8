//! A private network namespace and mount namespace for the run.
//!
//! The bridge, its rules, the mounts and the members' namespaces belong to these, and the members
//! exit with the runner. So no name can collide with another run, and the kernel removes everything
//! however the runner ends.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// Set in the environment of a runner that has entered the namespaces.
const INSIDE: &str = "HOLDFAST_FAULTS_INSIDE";

/// Re-executes this program inside the namespaces, unless it already runs in them. `HOLDFAST_BIN`
/// passes the program under test to the checks.
///
/// # Errors
///
/// If that fails, for example without root.
pub fn enter(binary: &Path) -> Result<(), String> {
    if std::env::var_os(INSIDE).is_some() {
        return holdfast_e2e::shell::run("ip", &["link", "set", "lo", "up"]).map(|_| ());
    }
    if !rustix::process::geteuid().is_root() {
        return Err("namespaces, mounts and packet filters need root".to_owned());
    }
    let current_exe =
        std::env::current_exe().map_err(|e| format!("no path of this program: {e}"))?;
    let error = Command::new("unshare")
        .args(["--net", "--mount", "--propagation", "private", "--"])
        .arg(current_exe)
        .args(std::env::args_os().skip(1))
        .env(INSIDE, "1")
        .env("HOLDFAST_BIN", binary)
        .exec();
    Err(format!("cannot run unshare: {error}"))
}
