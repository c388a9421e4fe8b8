//! The releases that `tests/formats/releases` lists.

use std::path::PathBuf;

use crate::program::existing;

/// The variable that names the folder of the released programs.
pub const RELEASES: &str = "HOLDFAST_RELEASES";

/// A release whose files this build opens.
#[derive(Debug, Clone, Copy)]
pub struct Release {
    /// Such as `0.2.0`.
    pub name: &'static str,
    /// The newest cluster version that it supports.
    pub cluster_version: u32,
}

impl Release {
    /// All releases, oldest first.
    pub fn all() -> Vec<Release> {
        let lines = include_str!("../../../formats/releases").lines();
        let parse = |line: &'static str| {
            let mut words = line.split_whitespace();
            Some(Release { name: words.next()?, cluster_version: words.next()?.parse().ok()? })
        };
        lines.filter(|line| !line.starts_with('#')).map(|line| parse(line).expect(line)).collect()
    }

    /// The only one whose members may run beside this build's.
    pub fn latest() -> Release {
        Release::all().pop().expect("there are releases")
    }

    /// # Panics
    ///
    /// If it is not listed.
    pub fn named(name: &str) -> Release {
        let found = Release::all().into_iter().find(|release| release.name == name);
        found.unwrap_or_else(|| panic!("tests/formats/releases does not list {name}"))
    }

    pub fn has_sessions(self) -> bool {
        self.cluster_version >= 2
    }

    /// Its program, in the folder `HOLDFAST_RELEASES`, which has only the latest.
    ///
    /// # Panics
    ///
    /// If it is not there.
    pub fn program(self) -> PathBuf {
        let missing = format!("{RELEASES} names no folder that `.ci/released FOLDER` has filled");
        let folder = PathBuf::from(std::env::var_os(RELEASES).expect(&missing));
        existing(folder.join(self.name), &missing)
    }
}
