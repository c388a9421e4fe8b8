//! The files that `holdfast init` makes for the cluster that the manual recommends.

use std::path::{Path, PathBuf};

use crate::addresses::Addresses;
use crate::link::Address;
use crate::program::command;

/// A folder with the settings and certificates of all members, and the administrator's login.
#[derive(Debug)]
pub struct Init {
    folder: PathBuf,
}

impl Init {
    /// Runs the command of `program`. Each of `members` is `NAME=HOST:PORT`.
    pub fn run(program: &Path, folder: PathBuf, members: impl Iterator<Item = String>) -> Init {
        let output = command(program).arg("init").args(members).arg("--out").arg(&folder).output();
        let output = output.expect("the program runs");
        assert!(output.status.success(), "init: {}", String::from_utf8_lossy(&output.stderr));
        Init { folder }
    }

    /// The members as `admin.env` describes them, for the user root.
    pub fn addresses(&self) -> Addresses {
        let text =
            std::fs::read_to_string(self.folder.join("admin.env")).expect("init has made it");
        let value = |start: &str| text.lines().find_map(|it| it.strip_prefix(start)).expect(start);
        let password = value("export ETCDCTL_USER=root:");
        let ca = self.folder.join("ca.crt");
        let urls = value("export ETCDCTL_ENDPOINTS=").split(',');
        urls.map(|url| Address::with_tls(url.into(), &ca).for_user("root", password)).collect()
    }

    /// All flags of the member `name`.
    pub fn flags(&self, name: &str, data_dir: &Path) -> Vec<String> {
        let settings = self.file(name, "holdfast.yaml");
        vec!["--config-file".into(), settings, "--data-dir".into(), data_dir.display().to_string()]
    }

    fn file(&self, name: &str, file: &str) -> String {
        self.folder.join(name).join(file).display().to_string()
    }
}
