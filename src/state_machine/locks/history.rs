//! The places that have left their queues: who held or waited for a lock, for how long, and how that ended.
//!
//! From cluster version 2 on, each place that ends adds one numbered row to the replicated state. Compactions do not
//! touch the rows. Old ones are removed by two rules:
//!
//! - a lock keeps its newest holders and, apart from them, its newest waiters. So a busy lock displaces only its own
//!   rows, and waiters that give up displace no holders;
//! - beyond the limits for all locks together, the oldest row goes. From cluster version 4 on, that is the oldest row of
//!   the user with the most, or an earlier one of the same lock.
//!
//! A row has a hash of its lock's name in place of the name, which can be as long as a request. From cluster version
//! 3 on, a head with the name and the holder's later notes precedes it: see [`Row`].

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{
    ENDINGS_SINCE, GiveUpCause, GivenUpHold, LockHistory, OWNED_LEASES_SINCE, PackedPlace,
    PlaceInfo, PlaceRole, ReleaseRequest, Removal, queue_name,
};
use crate::apply::Edit;
use crate::{Machine, NOTES_SINCE, OWNERS_SINCE};
use holdfast_base::encoding;
use holdfast_base::types::Timestamp;
use holdfast_mvcc::Record;

/// The first cluster version with a history of locks.
pub const HISTORY_SINCE: u32 = 2;

/// A place that has left its queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastPlace {
    lock: NameHash,
    pub token: i64,
    pub owner: String,
    pub client: String,
    pub user: String,
    pub weight: u32,
    pub limit: u32,
    /// Only places of sessions have one.
    pub slot: Option<u32>,
    pub joined_at: Timestamp,
    pub granted_at: Option<Timestamp>,
    pub ended_at: Timestamp,
    pub end: End,
    /// The caller that has ended it. With [`End::Expired`], its reason names a crash, a call without a lease, or why the
    /// holder gave up.
    pub ended_by: Option<EndedBy>,
    pub release_request: Option<ReleaseRequest>,
}

/// How a place has ended. The order is part of the stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    Released,
    Expired,
    Revoked,
    Forced,
    ReleasedByOther,
    /// The key of a client of our own API, or of another user, was deleted as an ordinary key.
    Deleted,
    /// The key was put again without its lease.
    Detached,
    /// The turn came to a waiter whose session was absent.
    Abandoned,
}

/// The client that has ended another client's place.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedBy {
    pub by: String,
    pub reason: String,
    pub user: String,
    pub client: String,
}

impl EndedBy {
    /// The reason of [`End::Expired`] if a client has reported that the holder's process ended.
    pub const CRASHED: &'static str = "crashed";
    /// The reason of [`End::Expired`] if the server had created the lease, whose client may not know that it must renew it.
    pub const NO_LEASE: &'static str = "no_lease";
}

/// A place, and the exit code of its job.
pub type PastJob = (PastPlace, Option<u8>);

type NameHash = [u8; 16];

/// The rows that share a limit: those of one lock that were granted, or were not.
pub(super) type Group = (NameHash, bool);

/// A stored row: an encoded [`PastPlace`], alone or after a head.
///
/// ```text
/// WITH_HEAD, notes, the exit code, the length of the name, the name (none above 255 bytes)
/// ```
///
/// The lowest bit of the notes is set if there is an exit code. The others are a [`GiveUpCause`], or zero.
struct Row<'a> {
    name: &'a [u8],
    exit_code: Option<u8>,
    given_up: Option<GiveUpCause>,
    place: &'a [u8],
}

const WITH_HEAD: u8 = 2;
const HAS_CODE: u8 = 1;

impl Row<'_> {
    fn split(row: &[u8]) -> Row<'_> {
        if let [WITH_HEAD, notes, code, length, rest @ ..] = row
            && let Some((name, place)) = rest.split_at_checked(usize::from(*length))
        {
            let exit_code = (notes & HAS_CODE != 0).then_some(*code);
            let given_up = GiveUpCause::ALL.into_iter().find(|cause| *cause as u8 == notes >> 1);
            return Row { name, exit_code, given_up, place };
        }
        Row { name: &[], exit_code: None, given_up: None, place: row }
    }

    fn decode(&self) -> PastJob {
        let mut place: PastPlace =
            encoding::decode(self.place).expect("a row was encoded or checked");
        if let Some(cause) = self.given_up {
            // Commands of earlier releases show this end as a loss too.
            place.end = End::Expired;
            place.ended_by =
                Some(EndedBy { reason: cause.name().to_owned(), ..EndedBy::default() });
        }
        (place, self.exit_code)
    }

    /// Much cheaper than [`Row::decode`].
    fn token(&self) -> i64 {
        let start: (NameHash, i64) =
            encoding::decode_start(self.place).expect("a row was encoded or checked");
        start.1
    }
}

impl PastPlace {
    fn group(&self) -> Group {
        (self.lock, self.granted_at.is_some())
    }
}

/// Checks a stored row. Returns its group and its user.
pub(super) fn check_row(row: &[u8]) -> Result<(Group, String), String> {
    encoding::decode(Row::split(row).place).map(|place: PastPlace| (place.group(), place.user))
}

impl LockHistory {
    pub(crate) fn note_exit(&mut self, name: &[u8], token: i64, user: &str, code: u8) {
        if let Some(number) = self.find_hold(name, token, user, |(_, code)| code.is_none()) {
            let row = self.row_mut(number);
            row[1] |= HAS_CODE;
            row[2] = code;
        }
    }

    /// Turns the release of `hold` by `user` into a loss, and returns its place. `None` if there is no such release.
    pub(super) fn note_given_up(&mut self, hold: &GivenUpHold, user: &str) -> Option<PastPlace> {
        let row = self.row_mut(self.find_release(hold, user)?);
        row[1] |= (hold.cause as u8) << 1;
        Some(Row::split(row).decode().0)
    }

    fn find_release(&self, hold: &GivenUpHold, user: &str) -> Option<u64> {
        self.find_hold(&hold.name, hold.token, user, |(place, _)| place.end == End::Released)
    }

    /// The number of the newest wanted row of this hold, among those that have a head for notes.
    fn find_hold(
        &self,
        name: &[u8],
        token: i64,
        user: &str,
        is_wanted: fn(&PastJob) -> bool,
    ) -> Option<u64> {
        self.numbers((name_hash(name), true)).rfind(|number| {
            let bytes = self.row(*number);
            let row = Row::split(bytes);
            let job = (bytes[0] == WITH_HEAD && row.token() == token).then(|| row.decode());
            job.is_some_and(|job| job.0.user == user && is_wanted(&job))
        })
    }
}

fn name_hash(name: &[u8]) -> NameHash {
    *Sha256::digest(name).first_chunk().expect("the digest has 32 bytes")
}

impl Edit<'_> {
    /// Adds the place of `record`, which is leaving its queue, to the history.
    pub(super) fn record_end(
        &mut self,
        record: &Record,
        packed: &PackedPlace,
        info: PlaceInfo,
        removal: Removal<'_>,
    ) {
        let is_kept = self.version.number >= HISTORY_SINCE;
        let Some(name) = queue_name(record.key()).filter(|_| is_kept) else { return };
        let token = record.create_revision();
        let has_endings = self.version.number >= ENDINGS_SINCE;
        let is_detached = info.registration.as_ref().is_some_and(|it| it.lease != record.lease());
        // A release by another client is recorded just before it deletes the key.
        let forced = self.places.forced.back().map(|(_, forced)| forced);
        let forced = forced.filter(|it| it.token == token && it.at == self.now && it.name == name);
        let releaser = forced.and_then(|forced| forced.releaser.as_ref());
        let end = match forced {
            Some(_) if releaser.is_some_and(|it| !it.by_force) => End::ReleasedByOther,
            Some(_) => End::Forced,
            None if is_detached => End::Detached,
            None if has_endings => removal.end_of(packed, *self.version),
            None => removal.end_by_own_client(packed, *self.version),
        };
        let ended_by = forced.map(|forced| EndedBy {
            by: forced.by.clone(),
            reason: if end == End::Forced { forced.reason.clone() } else { String::new() },
            user: self.user.to_owned(),
            client: releaser.map(|it| it.client.clone()).unwrap_or_default(),
        });
        let ended_by = ended_by.or_else(|| removal.ended_by(packed, end).filter(|_| has_endings));
        let had_no_lease =
            end == End::Expired && info.owns_lease && self.version.number >= OWNED_LEASES_SINCE;
        let no_lease = || EndedBy { reason: EndedBy::NO_LEASE.to_owned(), ..EndedBy::default() };
        let ended_by = ended_by.or_else(|| had_no_lease.then(no_lease));
        let only_waited = has_endings && self.places.is_partly_granted(packed);
        let place = PastPlace {
            lock: name_hash(name),
            token,
            owner: info.owner,
            client: info.client,
            user: info.registration.map(|it| it.user).unwrap_or_default(),
            weight: info.share.map_or(1, |share| share.weight),
            limit: info.share.map_or(1, |share| share.limit),
            slot: info.share.and_then(|share| share.slot),
            joined_at: info.joined_at,
            granted_at: info.granted_at.filter(|_| !only_waited),
            ended_at: self.now,
            end,
            ended_by,
            release_request: info.release_request,
        };
        let has_shares = self.version.number >= OWNERS_SINCE;
        self.places.history.add(place.group(), &place.user, has_shares, |row| {
            if self.version.number >= NOTES_SINCE {
                let length = u8::try_from(name.len()).unwrap_or(0);
                row.extend([WITH_HEAD, 0, 0, length]);
                row.extend_from_slice(&name[..length.into()]);
            }
            encoding::append(&place, row);
        });
    }
}

impl Machine {
    /// Since when `place`, of [`Machine::place_changes`], has held its lock. `None` if its client could not begin to work.
    pub fn working_since(&self, place: &PackedPlace) -> Option<Timestamp> {
        let (role, since) = place.role()?;
        let is_guard = place.names.owner == crate::Restoration::GUARD_OWNER;
        (role == PlaceRole::Holds && !is_guard && !self.places.is_partly_granted(place))
            .then_some(since)
    }

    /// The releases that the newest entry has turned into losses.
    pub fn given_up_holds(&self) -> &[(GivenUpHold, PastPlace)] {
        &self.places.given_up
    }

    /// Whether a report of `hold` by `user` would have an effect.
    pub fn is_recorded_as_released(&self, hold: &GivenUpHold, user: &str) -> bool {
        self.places.history.find_release(hold, user).is_some()
    }

    /// The places that have left the queue `name` and are still kept, newest first.
    pub fn past_places(&self, name: &[u8]) -> Vec<PastPlace> {
        self.past_jobs(name).into_iter().map(|(place, _)| place).collect()
    }

    /// The last holders of the `limit` locks that were released last, among the wanted names.
    pub fn recent_jobs(
        &self,
        limit: usize,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Vec<(Vec<u8>, PastJob)> {
        let mut seen = BTreeSet::new();
        let rows = self.places.history.holders().map(Row::split);
        let rows =
            rows.filter(|row| !row.name.is_empty() && is_wanted(row.name) && seen.insert(row.name));
        rows.take(limit).map(|row| (row.name.to_vec(), row.decode())).collect()
    }

    /// As [`Machine::past_places`], with exit codes.
    pub fn past_jobs(&self, name: &[u8]) -> Vec<PastJob> {
        let (history, lock) = (&self.places.history, name_hash(name));
        let mut numbers =
            Vec::from_iter(history.numbers((lock, false)).chain(history.numbers((lock, true))));
        numbers.sort_unstable();
        let decode = |number: &u64| Row::split(history.row(*number)).decode();
        numbers.iter().rev().map(decode).collect()
    }
}
