//! The places that have left their queues: who held or waited for a lock, for how long, and how that ended.
//!
//! From cluster version 2 on, each place that ends adds one numbered row to the replicated state. Compactions do not
//! touch the rows. Old ones are removed by two rules:
//!
//! - a lock keeps its newest holders and, apart from them, its newest waiters. So a busy lock displaces only its own
//!   rows, and waiters that give up displace no holders;
//! - beyond the limits for all locks together, the oldest row goes.
//!
//! A row has a hash of its lock's name in place of the name, which can be as long as a request.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{PlaceInfo, ReleaseRequest, queue_name};
use crate::machine::apply::Edit;
use crate::machine::{Command, CommandEntry, Fault, Machine, Principal, Record, codec, schema};
use crate::storage::Batch;
use crate::types::Timestamp;

/// The first cluster version with a history of locks.
pub const HISTORY_SINCE: u32 = 2;

/// The limits of one lock.
const MAX_HOLDERS: usize = 100;
const MAX_WAITERS: usize = 50;
/// The limits of all locks together. The size is that of the encoded rows.
const MAX_ROWS: usize = 20_000;
const MAX_BYTES: usize = 4 << 20;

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
    /// Set with [`End::Forced`] and [`End::ReleasedByOther`].
    pub taker: Option<Taker>,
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
    /// The key of a client of our own API was deleted as an ordinary key.
    Deleted,
    /// The key was put again without its lease.
    Detached,
    /// The turn came to a waiter whose session was absent.
    Abandoned,
}

/// The client that has ended another client's place.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taker {
    pub by: String,
    pub reason: String,
    pub user: String,
    pub client: String,
}

type NameHash = [u8; 16];

/// The rows that share a limit: those of one lock that were granted, or were not.
type Group = (u128, bool);

#[derive(Debug, Default)]
pub struct LockHistory {
    /// Encoded, by number.
    rows: BTreeMap<u64, (Group, Box<[u8]>)>,
    /// The numbers of the rows, ascending. Never empty.
    groups: BTreeMap<Group, VecDeque<u64>>,
    size_bytes: usize,
}

impl End {
    /// How `entry` ends places, unless a place has a cause of its own.
    pub(in crate::machine) fn of(entry: &CommandEntry) -> End {
        match entry.command {
            Command::LeaseExpire { .. } => End::Expired,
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
        }
    }
}

impl PastPlace {
    fn group(&self) -> Group {
        (u128::from_le_bytes(self.lock), self.granted_at.is_some())
    }
}

impl LockHistory {
    /// Adds a stored row. Rows must be loaded in the order of their keys.
    pub(in crate::machine) fn load(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let number = schema::past_number(key).ok_or_else(|| codec::bad_key("past place", key))?;
        let place: PastPlace = codec::decode(value)
            .map_err(|reason| codec::corrupt(format!("past place {number}"), reason))?;
        self.insert(number, place.group(), value);
        Ok(())
    }

    /// The stored pairs, in order.
    pub(in crate::machine) fn pairs(&self) -> impl Iterator<Item = ([u8; 9], &[u8])> {
        self.rows.iter().map(|(number, (_, row))| (schema::past_key(*number), &row[..]))
    }

    fn add(&mut self, place: &PastPlace, batch: &mut Batch) {
        // The newest row is never removed, so no number is used twice.
        let number = self.rows.last_key_value().map_or(0, |(last, _)| last + 1);
        let (group, row) = (place.group(), codec::encode(place, 128));
        let in_group = self.insert(number, group, &row);
        batch.put(schema::past_key(number), row);
        if in_group > if place.granted_at.is_some() { MAX_HOLDERS } else { MAX_WAITERS } {
            self.remove_oldest(group, batch);
        }
        while self.rows.len() > MAX_ROWS || self.size_bytes > MAX_BYTES && self.rows.len() > 1 {
            let (_, (oldest, _)) = self.rows.first_key_value().expect("there are rows");
            self.remove_oldest(*oldest, batch);
        }
    }

    /// Returns the number of rows in `group`.
    fn insert(&mut self, number: u64, group: Group, row: &[u8]) -> usize {
        self.size_bytes += row.len();
        self.rows.insert(number, (group, row.into()));
        let numbers = self.groups.entry(group).or_default();
        numbers.push_back(number);
        numbers.len()
    }

    fn remove_oldest(&mut self, group: Group, batch: &mut Batch) {
        let numbers = self.groups.get_mut(&group).expect("the group has a row");
        let number = numbers.pop_front().expect("no group is empty");
        if numbers.is_empty() {
            self.groups.remove(&group);
        }
        let (_, row) = self.rows.remove(&number).expect("a number has its row");
        self.size_bytes -= row.len();
        batch.remove(schema::past_key(number));
    }
}

fn name_hash(name: &[u8]) -> NameHash {
    *Sha256::digest(name).first_chunk().expect("the digest has 32 bytes")
}

impl Edit<'_> {
    /// Adds the place of `record`, which is leaving its queue, to the history.
    pub(super) fn record_end(&mut self, record: &Record, info: PlaceInfo) {
        let is_kept = self.version.number >= HISTORY_SINCE;
        let Some(name) = queue_name(record.key()).filter(|_| is_kept) else { return };
        let token = record.create_revision();
        let uses_own_api = info.session || info.share.is_some() || !info.owner.is_empty();
        let is_detached = info.registration.as_ref().is_some_and(|it| it.lease != record.lease());
        // A release by another client is recorded just before it deletes the key.
        let forced = self.places.forced.back().map(|(_, forced)| forced);
        let forced = forced.filter(|it| it.token == token && it.at == self.now && it.name == name);
        let releaser = forced.and_then(|forced| forced.releaser.as_ref());
        let end = match self.end {
            _ if releaser.is_some_and(|it| !it.by_force) => End::ReleasedByOther,
            _ if forced.is_some() => End::Forced,
            _ if is_detached => End::Detached,
            End::Deleted if !uses_own_api => End::Released,
            end => end,
        };
        let taker = forced.map(|forced| Taker {
            by: forced.by.clone(),
            reason: if end == End::Forced { forced.reason.clone() } else { String::new() },
            user: self.user.to_owned(),
            client: releaser.map(|it| it.client.clone()).unwrap_or_default(),
        });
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
            granted_at: info.granted_at,
            ended_at: self.now,
            end,
            taker,
            release_request: info.release_request,
        };
        self.places.history.add(&place, self.writer.batch());
    }
}

impl Machine {
    /// The places that have left the queue `name` and are still kept, newest first.
    pub fn past_places(&self, name: &[u8]) -> Vec<PastPlace> {
        let LockHistory { rows, groups, .. } = &self.places.history;
        let lock = u128::from_le_bytes(name_hash(name));
        let groups = groups.range((lock, false)..=(lock, true));
        let mut numbers: Vec<u64> = groups.flat_map(|(_, numbers)| numbers).copied().collect();
        numbers.sort_unstable();
        let decode = |number| codec::decode(&rows[number].1).expect("a row was encoded or checked");
        numbers.iter().rev().map(decode).collect()
    }
}
