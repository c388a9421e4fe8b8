//! Whether the end of a queue entry was a release or a loss, and which client caused it. The history of locks, the log and
//! the metrics share these rules.
//!
//! etcd's clients release a lock in four ways, and over any connection: they revoke the lease, delete the key, or call
//! Unlock or Resign. So these calls count as a loss only if another user makes them, or if the holder's kind of client
//! never releases that way.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{End, EndedBy, PackedPlace};
use crate::apply::Edit;
use crate::{ClusterVersion, Command, CommandEntry, Principal, Reply};

/// The first cluster version with [`Command::ReportLosses`], and in which the history follows [`Removal::end_of`].
pub const ENDINGS_SINCE: u32 = 5;

/// Why queue entries are removed, and by which client.
#[derive(Debug, Clone, Copy)]
pub struct Removal<'a> {
    pub cause: RemovalCause,
    /// Empty without authentication.
    pub user: &'a str,
    /// The client's address. Empty if it is unknown.
    pub client: &'a str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovalCause {
    /// A release through our own API, or a member's cleanup after a call that failed.
    Release,
    /// etcd's Unlock or Resign.
    Unlock,
    /// A write that deletes the key.
    Delete,
    /// A client revokes the lease.
    Revoke,
    /// The lease has expired.
    Expiry,
    /// A client revokes the lease of a process that has provably ended.
    Crash,
    /// The queue removes a waiter that cannot use its turn.
    Eviction,
}

impl<'a> Removal<'a> {
    pub(super) const EVICTION: Removal<'static> =
        Removal { cause: RemovalCause::Eviction, user: "", client: "" };

    /// Describes the removals of `entry`, other than evictions, which any entry can trigger.
    pub fn of(entry: &'a CommandEntry) -> Removal<'a> {
        let (cause, client) = match &entry.command {
            Command::Write(write) => (RemovalCause::Delete, &write.client[..]),
            Command::LeaseRevoke { client, is_crash, .. } => {
                let cause = match entry.principal {
                    _ if *is_crash => RemovalCause::Crash,
                    // A member revokes the lease that it has created for a call that failed.
                    Some(Principal::Server) => RemovalCause::Release,
                    Some(Principal::User { .. }) | None => RemovalCause::Revoke,
                };
                (cause, &client[..])
            }
            Command::LeaseExpire { .. } | Command::ExpireRequests(_) => (RemovalCause::Expiry, ""),
            Command::Unlock { client, .. } | Command::Leave { client, .. } => {
                (RemovalCause::Unlock, &client[..])
            }
            Command::ReleaseHold(release) => (RemovalCause::Release, &release.client[..]),
            // If another client sends it, the history takes the address from the `ForcedRelease`.
            Command::Release(_) => (RemovalCause::Release, ""),
            // Raising the version to 1 removes the queue entries that have no lease.
            Command::Withdraw { .. } | Command::Session(_) | Command::RaiseVersion(_) => {
                (RemovalCause::Release, "")
            }
            // These remove no queue entry.
            Command::Compact { .. }
            | Command::DropTombstones
            | Command::LeaseGrant { .. }
            | Command::LeaseRenew { .. }
            | Command::Join(_)
            | Command::Proclaim(_)
            | Command::RequestRelease(_)
            | Command::AckReleaseRequest { .. }
            | Command::ReportLosses(_)
            | Command::Auth(_)
            | Command::Alarm(_)
            | Command::PublishMember { .. }
            | Command::Note(_)
            | Command::Tick => (RemovalCause::Release, ""),
        };
        Removal { cause, user: entry.user(), client }
    }

    /// Whether `place` belongs to another user. One from before authentication was enabled may belong to any user.
    pub fn is_by_other_user(&self, place: &PackedPlace) -> bool {
        !self.user.is_empty() && !place.names.user.is_empty() && self.user != place.names.user
    }

    /// How this removal ends `place`, unless that was detached or is recorded as a [`super::ForcedRelease`].
    pub fn end_of(&self, place: &PackedPlace, version: ClusterVersion) -> End {
        match self.cause {
            RemovalCause::Delete if self.is_by_other_user(place) => End::Deleted,
            RemovalCause::Release | RemovalCause::Unlock if self.is_by_other_user(place) => {
                End::ReleasedByOther
            }
            // Sessions never call Unlock or Resign.
            RemovalCause::Unlock if place.has_session() => End::ReleasedByOther,
            _ => self.end_by_own_client(place, version),
        }
    }

    /// [`Removal::end_of`] if the caller is the client of `place`, as the history assumes before [`ENDINGS_SINCE`].
    pub(super) fn end_by_own_client(&self, place: &PackedPlace, version: ClusterVersion) -> End {
        match self.cause {
            RemovalCause::Delete if place.uses_own_api(version) => End::Deleted,
            RemovalCause::Release | RemovalCause::Unlock | RemovalCause::Delete => End::Released,
            RemovalCause::Revoke => End::Revoked,
            RemovalCause::Expiry | RemovalCause::Crash => End::Expired,
            RemovalCause::Eviction => End::Abandoned,
        }
    }

    /// The caller, for the history of `place`. `None` if it has not caused `end`, or is evidently the client of `place`.
    pub(super) fn ended_by(&self, place: &PackedPlace, end: End) -> Option<EndedBy> {
        let is_crash = self.cause == RemovalCause::Crash;
        let is_recorded = match end {
            End::Revoked | End::Deleted | End::ReleasedByOther | End::Forced => true,
            End::Released => !self.client.is_empty() && self.client != place.names.client,
            End::Expired => is_crash,
            End::Detached | End::Abandoned => false,
        };
        is_recorded.then(|| EndedBy {
            user: self.user.to_owned(),
            client: self.client.to_owned(),
            reason: if is_crash { EndedBy::CRASHED.to_owned() } else { String::new() },
            ..EndedBy::default()
        })
    }
}

/// A lock whose holder stopped its work before it released the lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GivenUpHold {
    pub name: Bytes,
    pub token: i64,
    pub cause: GiveUpCause,
}

/// Why a client has stopped its work by its own clock. Entries store the order of the variants, and the history their numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum GiveUpCause {
    Unconfirmed = 1,
    Watchdog = 2,
}

impl GiveUpCause {
    pub const ALL: [GiveUpCause; 2] = [GiveUpCause::Unconfirmed, GiveUpCause::Watchdog];

    pub const fn name(self) -> &'static str {
        match self {
            GiveUpCause::Unconfirmed => "unconfirmed",
            GiveUpCause::Watchdog => "watchdog",
        }
    }

    pub fn from_name(name: &str) -> Option<GiveUpCause> {
        GiveUpCause::ALL.into_iter().find(|cause| cause.name() == name)
    }
}

impl Edit<'_> {
    /// Turns the recorded releases of `holds` into losses, if the entry's user held them.
    pub(crate) fn report_losses(&mut self, holds: &[GivenUpHold]) -> Reply {
        for hold in holds {
            if let Some(place) = self.places.history.note_given_up(hold, self.user) {
                self.places.given_up.push((hold.clone(), place));
            }
        }
        Reply::Done
    }
}
