//! Who has ended a place, and whether that was a release or a loss. The history, the log and the metrics share these rules.
//!
//! etcd's clients release by revoking their lease, deleting their key, Unlock or Resign, and over any connection. So such
//! a call takes a lock away only if another user makes it, or if the holder's kind of client never releases that way.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{End, PackedPlace, ReleaseHold, Taker};
use crate::apply::Edit;
use crate::{ClusterVersion, Command, CommandEntry, Principal, Rejection, Reply};
use holdfast_base::types::LeaseId;

/// The first cluster version with [`Ending`], and in which the history follows [`Ender`].
pub const ENDINGS_SINCE: u32 = 5;

/// A command that explains the end of places. The order of the variants in this file is part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    /// `call`, with the address of its client.
    Call { client: String, call: EndingCall },
    /// The user of the entry had given these holds up before it released them.
    GivenUp(Vec<GivenUpHold>),
}

/// The commands that can end another client's place, and have no address of their own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndingCall {
    LeaseRevoke {
        id: LeaseId,
    },
    Unlock {
        key: Bytes,
    },
    Leave {
        key: Bytes,
        create_revision: i64,
    },
    ReleaseHold(ReleaseHold),
    /// Revokes the lease of a process that has provably ended.
    Crash {
        id: LeaseId,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GivenUpHold {
    pub name: Bytes,
    pub token: i64,
    pub cause: GiveUpCause,
}

/// Why a client has stopped its work by its own clock. The history stores the numbers.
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

impl EndingCall {
    /// The first cluster version in which it may be proposed.
    pub fn since(&self) -> u32 {
        if matches!(self, EndingCall::Crash { .. }) { 6 } else { ENDINGS_SINCE }
    }

    /// The command for this call from the address `client`.
    pub fn by(self, client: String) -> Command {
        Command::Ending(Ending::Call { client, call: self })
    }

    /// The command with the same rights, effect and answer.
    pub fn without_client(&self) -> Command {
        match self.clone() {
            EndingCall::LeaseRevoke { id } | EndingCall::Crash { id } => {
                Command::LeaseRevoke { id }
            }
            EndingCall::Unlock { key } => Command::Unlock { key },
            EndingCall::Leave { key, create_revision } => Command::Leave { key, create_revision },
            EndingCall::ReleaseHold(release) => Command::ReleaseHold(release),
        }
    }
}

/// The caller of an entry, and how its command ends places.
#[derive(Debug, Clone, Copy)]
pub struct Ender<'a> {
    /// Empty without a login.
    pub user: &'a str,
    /// Empty if the command has no address.
    pub client: &'a str,
    /// The end of a place that has no cause of its own.
    pub usual: End,
    /// Whether it is etcd's Unlock or Resign.
    is_by_key: bool,
    /// Whether it is [`EndingCall::Crash`], whose places end as [`End::Expired`] with the reason [`Ender::CRASHED`].
    pub is_crash: bool,
}

impl<'a> Ender<'a> {
    pub const CRASHED: &'static str = "crashed";
    /// The reason of [`End::Expired`] if the server had created the lease, whose client may not know that it must renew it.
    pub const NO_LEASE: &'static str = "no_lease";

    /// The queue itself, when it removes a waiter that cannot use its turn.
    pub(super) const QUEUE: Ender<'static> =
        Ender { user: "", client: "", usual: End::Abandoned, is_by_key: false, is_crash: false };

    pub fn of(entry: &'a CommandEntry) -> Ender<'a> {
        let (client, command) = match &entry.command {
            Command::Ending(Ending::Call { client, call }) => (&client[..], &call.without_client()),
            command @ (Command::WriteFrom(write) | Command::FencedShared { write, .. }) => {
                (&write.client[..], command)
            }
            command => ("", command),
        };
        let is_crash = matches!(
            entry.command,
            Command::Ending(Ending::Call { call: EndingCall::Crash { .. }, .. })
        );
        let usual = match command {
            _ if is_crash => End::Expired,
            Command::LeaseExpire { .. } | Command::ExpireRequests(_) => End::Expired,
            // A member revokes the lease that it has created for a call which has given up.
            Command::LeaseRevoke { .. } if entry.principal != Some(Principal::Server) => {
                End::Revoked
            }
            Command::DeleteRange(_)
            | Command::Txn(_)
            | Command::Fenced(_)
            | Command::FencedShared { .. }
            | Command::WriteFrom(_) => End::Deleted,
            _ => End::Released,
        };
        let is_by_key = matches!(command, Command::Unlock { .. } | Command::Leave { .. });
        Ender { user: entry.user(), client, usual, is_by_key, is_crash }
    }

    /// A place from before authentication was enabled may be that of any user.
    pub fn is_other_user(&self, place: &PackedPlace) -> bool {
        !self.user.is_empty() && !place.names.user.is_empty() && self.user != place.names.user
    }

    /// How the entry has ended `place`, unless that was detached or is recorded as a [`super::ForcedRelease`].
    pub fn end_of(&self, place: &PackedPlace, version: ClusterVersion) -> End {
        let is_other = self.is_other_user(place);
        match self.usual {
            End::Deleted if !is_other && !place.uses_own_api(version) => End::Released,
            End::Released if is_other || self.is_by_key && place.has_session() => {
                End::ReleasedByOther
            }
            usual => usual,
        }
    }

    /// The caller for the row of `place`, unless it has not caused `end` or is evidently the client of the place.
    pub(super) fn taker(&self, place: &PackedPlace, end: End) -> Option<Taker> {
        let is_named = match end {
            End::Revoked | End::Deleted | End::ReleasedByOther | End::Forced => true,
            End::Released => !self.client.is_empty() && self.client != place.names.client,
            End::Expired => self.is_crash,
            End::Detached | End::Abandoned => false,
        };
        is_named.then(|| Taker {
            user: self.user.to_owned(),
            client: self.client.to_owned(),
            reason: if self.is_crash { Ender::CRASHED.to_owned() } else { String::new() },
            ..Taker::default()
        })
    }
}

impl Edit<'_> {
    pub(crate) fn ending(&mut self, ending: &Ending) -> Result<Reply, Rejection> {
        match ending {
            Ending::Call { call, .. } => match call {
                EndingCall::LeaseRevoke { id } | EndingCall::Crash { id } => self.revoke(*id),
                EndingCall::Unlock { key } => Ok(self.unlock(key)),
                EndingCall::Leave { key, create_revision } => Ok(self.leave(key, *create_revision)),
                EndingCall::ReleaseHold(release) => Ok(self.release_hold(release)),
            },
            Ending::GivenUp(holds) => {
                for hold in holds {
                    if let Some(place) = self.places.history.note_given_up(hold, self.user) {
                        self.places.given_up.push((hold.clone(), place));
                    }
                }
                Ok(Reply::Done)
            }
        }
    }
}
