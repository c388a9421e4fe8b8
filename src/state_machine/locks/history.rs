//! The places that have left their queues: who held or waited for a lock, for how long, and how that ended.
//!
//! From cluster version 2 on, each place that ends adds one numbered row to the replicated state. Compactions do not
//! touch the rows. Old ones are removed by two rules:
//!
//! - a lock keeps its newest rows of each [`Class`]. So a busy lock displaces only its own rows, waiters that give up
//!   displace no holders, and short holds displace no losses;
//! - beyond the limits for all locks together, the oldest row goes. From cluster version 4 on, that is the oldest row of
//!   the user with the most, or an earlier one of the same lock. From version 7 on, it is of that user's fullest share.
//!
//! A row has a hash of its lock's name in place of the name, which can be as long as a request. [`Row`] adds what came later.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::history_class::Class;
use super::history_row::{Row, Times, set_exit_code, set_given_up};
use super::{
    ANNOTATIONS_SINCE, ENDINGS_SINCE, GivenUpHold, LockHistory, OWNED_LEASES_SINCE, PackedPlace,
    PlaceInfo, PlaceRole, ReleaseRequest, Removal, queue_name,
};
use crate::apply::Edit;
use crate::{Machine, OWNERS_SINCE};
use holdfast_base::types::Timestamp;
use holdfast_mvcc::Record;

/// The first cluster version with a history of locks.
pub const HISTORY_SINCE: u32 = 2;

/// A place that has left its queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastPlace {
    pub(super) lock: NameHash,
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
    /// Stored in the head of its row.
    #[serde(skip)]
    pub label: String,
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

pub(super) type NameHash = [u8; 16];

/// The rows that share a limit: those of one lock and class.
pub(super) type Group = (NameHash, Class);

impl PastPlace {
    /// Whether it held the lock, and that ended against its client's will. Many clients release by revoking their lease.
    pub fn is_loss(&self) -> bool {
        let is_other_user = |by: &EndedBy| !by.user.is_empty() && by.user != self.user;
        self.granted_at.is_some()
            && match self.end {
                End::Released | End::Abandoned => false,
                End::Revoked => {
                    !self.user.is_empty() && self.ended_by.as_ref().is_some_and(is_other_user)
                }
                End::Expired
                | End::Forced
                | End::ReleasedByOther
                | End::Deleted
                | End::Detached => true,
            }
    }
}

impl LockHistory {
    pub(crate) fn note_exit(&mut self, name: &[u8], token: i64, user: &str, code: u8) {
        if let Some(number) = self.find_hold(name, token, user, |(_, code)| code.is_none()) {
            set_exit_code(self.row_mut(number), code);
            if code != 0 {
                self.reclassify(number, Class::Failure);
            }
        }
    }

    /// Turns the release of `hold` by `user` into a loss, and returns its place. `None` if there is no such release.
    pub(super) fn note_given_up(&mut self, hold: &GivenUpHold, user: &str) -> Option<PastPlace> {
        let number = self.find_release(hold, user)?;
        set_given_up(self.row_mut(number), hold.cause);
        let place = self.place(number);
        self.reclassify(number, Class::Failure);
        Some(place)
    }

    fn find_release(&self, hold: &GivenUpHold, user: &str) -> Option<u64> {
        self.find_hold(&hold.name, hold.token, user, |(place, _)| place.end == End::Released)
    }

    /// The number of a wanted row of this hold, among those that have a head for notes. It is the newest of its class.
    fn find_hold(
        &self,
        name: &[u8],
        token: i64,
        user: &str,
        is_wanted: fn(&PastJob) -> bool,
    ) -> Option<u64> {
        let lock = name_hash(name);
        Class::HOLDS.into_iter().flat_map(|class| self.numbers((lock, class)).rev()).find(
            |number| {
                let row = Row::split(self.row(*number));
                let job = (row.has_head && row.times().token == token).then(|| row.decode());
                job.is_some_and(|job| job.0.user == user && is_wanted(&job))
            },
        )
    }

    pub(super) fn place(&self, number: u64) -> PastPlace {
        Row::split(self.row(number)).decode().0
    }

    /// The rows of one lock and class that have ended at `since` or later, with their numbers, newest first.
    pub(super) fn ended_since(
        &self,
        name: &[u8],
        class: Class,
        since: Timestamp,
    ) -> impl Iterator<Item = (u64, Times<'_>)> {
        let numbers = self.numbers((name_hash(name), class)).rev();
        let rows = numbers.map(|number| (number, Row::split(self.row(number)).times()));
        rows.take_while(move |(_, times)| times.ended_at >= since)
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
            label: info.annotation.label,
        };
        let version = *self.version;
        let class = match version.number >= ANNOTATIONS_SINCE {
            true => Class::of(&place),
            false => Class::before_version_7(&place),
        };
        let write = |row: &mut Vec<u8>| Row::write(row, name, &place, class, version);
        let has_shares = version.number >= OWNERS_SINCE;
        self.places.history.add((place.lock, class), &place.user, has_shares, write);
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

    /// The last `limit` holds that were lost, among the wanted names.
    pub fn recent_losses(
        &self,
        limit: usize,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Vec<(Vec<u8>, PastJob)> {
        let rows = self.places.history.holders().map(Row::split);
        let rows = rows.filter(|row| row.class.is_none_or(|class| class == Class::Failure));
        let rows = rows.filter(|row| !row.name.is_empty() && is_wanted(row.name));
        let jobs = rows.map(|row| (row.name, row.decode())).filter(|(_, job)| job.0.is_loss());
        jobs.take(limit).map(|(name, job)| (name.to_vec(), job)).collect()
    }

    /// As [`Machine::past_places`], with exit codes.
    pub fn past_jobs(&self, name: &[u8]) -> Vec<PastJob> {
        let (history, lock) = (&self.places.history, name_hash(name));
        let numbers = Class::ALL.into_iter().flat_map(|class| history.numbers((lock, class)));
        let mut numbers = Vec::from_iter(numbers);
        numbers.sort_unstable();
        let decode = |number: &u64| Row::split(history.row(*number)).decode();
        numbers.iter().rev().map(decode).collect()
    }
}
