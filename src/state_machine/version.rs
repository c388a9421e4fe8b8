//! The cluster version: which commands, stored forms, messages between members and rules of apply may be
//! used.
//!
//! During an upgrade, members of two releases run side by side and must apply each entry with the same
//! effect. So nothing new may be used before every member supports it. The version is replicated and only
//! rises, by [`Command::RaiseVersion`](super::Command): see `node/upgrade/`.
//!
//! | version | since | allows |
//! | --- | --- | --- |
//! | 0 | 0.1.0 | |
//! | 1 | 0.2.0 | entries in format 3; the meta record in format 3, which names the release that can read the state |
//! | | | a HashKV that does not change with a compaction at its revision |
//! | | | an alarm for a member that differs from the majority, which refuses no writes |
//! | | | places in queues are registered (`locks/registration.rs`): decimal lease ids count, data does not |
//! | | | the client and user of a forced release; revisions that grow with the time of a restore |
//! | | | snapshots that clients save are in etcd's format |
//! | | | several commands in one entry of the log (`group.rs`) |
//! | 2 | 0.3.0 | alarm NOSPACE does not refuse a lock call that only repeats an earlier one (`alarm.rs`) |
//! | | | members clear the NOSPACE alarms that they raised; the command `DropTombstones` |
//! | | | sessions, with places that have a weight and a limit (`locks/sessions.rs`); shared fences; the command `ExpireRequests` |
//! | | | the history of locks (`locks/history.rs`) |
//! | 3 | 0.4.0 | the command `Note` (`notes.rs`); names and exit codes in the history of locks |
//! | | | sessions remember their logins, and their streams continue at the next leader |
//! | | | waiters that are absent or lack rights block no queue (`locks/holders.rs`); NOSPACE allows a downgrade |
//! | | | the tombstone of a session's place remembers whether that was shared (`record.rs`) |
//! | | | a series of a session's commands with one envelope (`group.rs`) |
//! | 4 | 0.5.0 | a user's old password, and its right to make backups (`auth/user.rs`); sessions remember the age of their login |
//! | | | leases have users (`lease.rs`), and other users cannot use a session without a place (`auth/rights.rs`) |
//! | | | a full store grants locks from a reserve (`reserve.rs`); the form `LeaseGrantForLock` |
//! | | | the largest user makes room in the history of locks |
//! | 5 | 0.7.0 | the form `Ending` (`codec/stored_command.rs`); the history of locks names who has ended a place (`locks/endings.rs`) |
//! | | | it records a request that still waits for one of its names as a waiter for all |
//! | 6 | 0.9.0 | `apply` limits the work of a transaction (`txn_limit.rs`), and the size of the list of forced releases |
//! | | | the write `DeleteData`; a session cannot enter beside etcd's `RWMutex` (`locks/rw_mutex.rs`) |
//! | | | the call `Crash`, which the history records as a crash of the holder (`locks/endings.rs`) |
//! | | | a chain of commands, which ends at its first failure (`group.rs`) |
//! | 7 | 0.10.0 | Unlock and Resign end a lease that the server has created; the history explains its expiry (`locks/commands.rs`) |
//! | | | a key that has left its lease blocks its lock until it is deleted (`locks/registration.rs`) |
//! | | | the longest TTL of recent locks (`locks/longest_ttl.rs`) |
//! | | | numbered writes (`receipts.rs`); a Detach frees unreported grants; a forced release names its request |
//! | | | places have a kind and a label (`locks/annotation.rs`); the history keeps its rows by class (`locks/history_class.rs`) |
//!
//! `apply` knows every version, because old logs are replayed. All other code knows two: [`ClusterVersion::FLOOR`], and the
//! newest. `docs/internals/contributing.md` has the rules for a change, and `tests/applied/` fails if one breaks them.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Fault;
use holdfast_base::types::Release;

/// The feature level that all members of a cluster support.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterVersion {
    pub number: u32,
    /// The first release that supports it. It is stored with the number, so that an earlier release can
    /// name the one to start.
    pub release: Release,
}

/// The version as the first bytes of a stored value.
pub(super) type VersionBytes = [u8; 10];

impl ClusterVersion {
    /// The version of an empty state. It cannot begin higher, because old logs are replayed from here.
    pub const FIRST: ClusterVersion =
        ClusterVersion { number: 0, release: Release { major: 0, minor: 1, patch: 0 } };

    /// The version of the previous release. No member serves clients below it.
    pub const FLOOR: ClusterVersion =
        ClusterVersion { number: 6, release: Release { major: 0, minor: 9, patch: 0 } };

    /// The newest version that this release supports.
    pub const SUPPORTED: ClusterVersion =
        ClusterVersion { number: 7, release: Release { major: 0, minor: 10, patch: 0 } };

    /// # Errors
    ///
    /// [`Fault::LaterVersion`] if this release does not support this version.
    pub(super) fn check(self) -> Result<(), Fault> {
        if self.number > ClusterVersion::SUPPORTED.number {
            return Err(Fault::LaterVersion(self));
        }
        Ok(())
    }

    /// Little-endian. No later release may change this form.
    pub(super) fn to_bytes(self) -> VersionBytes {
        let Release { major, minor, patch } = self.release;
        let mut bytes = [0; 10];
        bytes[..4].copy_from_slice(&self.number.to_le_bytes());
        for (chunk, part) in bytes[4..].as_chunks_mut().0.iter_mut().zip([major, minor, patch]) {
            *chunk = part.to_le_bytes();
        }
        bytes
    }

    pub(super) fn from_bytes(bytes: VersionBytes) -> ClusterVersion {
        let [a, b, c, d, rest @ ..] = bytes;
        let [major, minor, patch] =
            [[rest[0], rest[1]], [rest[2], rest[3]], [rest[4], rest[5]]].map(u16::from_le_bytes);
        let number = u32::from_le_bytes([a, b, c, d]);
        ClusterVersion { number, release: Release { major, minor, patch } }
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_round_trips() {
        let release = Release { major: 1, minor: 258, patch: u16::MAX };
        let version = ClusterVersion { number: 70_000, release };
        assert_eq!(ClusterVersion::from_bytes(version.to_bytes()), version);
        assert_eq!(version.to_bytes(), [112, 17, 1, 0, 1, 0, 2, 1, 255, 255]);
    }

    #[test]
    fn this_release_supports_what_it_may_write() {
        const { assert!(ClusterVersion::FLOOR.number <= ClusterVersion::SUPPORTED.number) };
        ClusterVersion::SUPPORTED.check().expect("its own");
        let later =
            ClusterVersion { number: 99, release: Release { major: 7, minor: 8, patch: 9 } };
        let fault = later.check().expect_err("a later release's").to_string();
        assert!(fault.contains("start release 7.8.9 or later"), "{fault}");
    }
}
