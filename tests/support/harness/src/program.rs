//! Which programs the tests run: the server under test, etcd and `etcdctl`.
//!
//! A program that is missing fails the test that needs it, with a line that says how to get it. Such a test has
//! the attribute `#[ignore = "needs TOOL"]`, so that it runs only where the tool is.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// The server under test: `HOLDFAST_BIN`, else the one that cargo has built beside the running test.
///
/// # Panics
///
/// If there is none.
pub fn program() -> &'static Path {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| {
        if let Some(path) = std::env::var_os("HOLDFAST_BIN") {
            return existing(path.into(), "HOLDFAST_BIN names no file");
        }
        // Cargo puts a test into `build/PACKAGE/HASH/out`, below the folder of the programs.
        let own = std::env::current_exe().expect("a program has a path");
        let mut built = own.ancestors().skip(1).take(5).map(|folder| folder.join("holdfast"));
        built.find(|path| path.is_file()).unwrap_or_else(|| {
            panic!("no holdfast binary: run `cargo build` in the repository, or set HOLDFAST_BIN")
        })
    })
}

/// etcd's command line client: `ETCDCTL`, else the first `etcdctl` on the path.
///
/// # Panics
///
/// If there is none.
pub fn etcdctl() -> &'static Path {
    static ETCDCTL: OnceLock<PathBuf> = OnceLock::new();
    ETCDCTL.get_or_init(|| {
        if let Some(path) = std::env::var_os("ETCDCTL") {
            return existing(path.into(), "ETCDCTL names no file");
        }
        let path = std::env::var_os("PATH").unwrap_or_default();
        let found = std::env::split_paths(&path).map(|d| d.join("etcdctl")).find(|p| p.is_file());
        found.unwrap_or_else(|| {
            panic!("no etcdctl: install Debian's etcd-client, or set ETCDCTL to where one lies")
        })
    })
}

/// An etcd server to compare with or to take data from: `ETCD`.
///
/// # Panics
///
/// If it names no file.
pub fn etcd() -> &'static Path {
    static ETCD: OnceLock<PathBuf> = OnceLock::new();
    ETCD.get_or_init(|| {
        let path = std::env::var_os("ETCD").unwrap_or_default();
        existing(
            path.into(),
            "ETCD names no etcd, such as the one that `.ci/etcd FOLDER` downloads",
        )
    })
}

/// A command that runs `path` without inherited `ETCD*` and `HOLDFAST*` variables: these tests set
/// everything by flags.
pub fn command(path: &Path) -> Command {
    let mut command = Command::new(path);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("ETCD") || text.starts_with("HOLDFAST") {
            command.env_remove(&name);
        }
    }
    command
}

pub(crate) fn existing(path: PathBuf, message: &str) -> PathBuf {
    assert!(path.is_file(), "{message}: {}", path.display());
    // Tests run programs in directories of their own.
    path.canonicalize().expect("a file that exists has a real path")
}
