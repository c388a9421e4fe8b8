//! Releases of Holdfast.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A release, ordered from oldest to newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Release {
    pub major: u16,
    pub minor: u16,
    pub patch: u16,
}

impl Release {
    /// The release of this program.
    pub const CURRENT: Release = Release {
        major: number(env!("CARGO_PKG_VERSION_MAJOR")),
        minor: number(env!("CARGO_PKG_VERSION_MINOR")),
        patch: number(env!("CARGO_PKG_VERSION_PATCH")),
    };

    /// The only other release whose members may run beside this one's.
    pub const PREVIOUS: Release = Release { major: 0, minor: 9, patch: 0 };

    /// `None` for text that is no release, such as `etcd 3.7.0`.
    pub fn parse(text: &str) -> Option<Release> {
        let parts: Option<Vec<u16>> = text.split('.').map(|part| part.parse().ok()).collect();
        let [major, minor, patch] = parts?[..] else { return None };
        Some(Release { major, minor, patch })
    }

    /// If members of this release must not run beside the current one's: why, and what to do. It follows a member's name.
    pub fn skipped_upgrade(self) -> Option<String> {
        let (previous, current) = (Release::PREVIOUS, Release::CURRENT);
        (self < previous).then(|| {
            format!(
                "runs release {self}, but a rolling upgrade to {current} begins at {previous}: upgrade every member to \
                 {previous} first, or stop all members and start them all with {current}"
            )
        })
    }
}

const fn number(text: &str) -> u16 {
    match u16::from_str_radix(text, 10) {
        Ok(number) => number,
        Err(_) => panic!("cargo only accepts numeric version parts"),
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Release { major, minor, patch } = self;
        write!(f, "{major}.{minor}.{patch}")
    }
}
