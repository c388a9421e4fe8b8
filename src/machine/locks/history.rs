//! The places that have left their queues: who held or waited for a lock, for how long, and how that ended.
//!
//! From cluster version 2 on, each place that ends adds one numbered row to the replicated state. Compactions do not
//! touch the rows. Old ones are removed by two rules:
//!
//! - a lock keeps its newest holders and, apart from them, its newest waiters. So a busy lock displaces only its own
//!   rows, and waiters that give up displace no holders;
//! - beyond the limits for all locks together, the oldest row goes.
//!
//! A row has a hash of its lock's name in place of the name, which can be as long as a request. From cluster version
//! 3 on, a head with the name and a job's exit code precedes it: see [`Row`].
//!
//! Rows are stored in chunks, because the engine's cost is in the number of pairs. A chunk keeps its removed rows until
//! they are three quarters of it. Loading removes them again: by the first rule, and by the number of the oldest row,
//! which the newest chunk states. A new chunk takes the key of a deleted one, because the engine keeps emptied pages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;
use sha2::{Digest, Sha256};

use super::{PlaceInfo, ReleaseRequest, queue_name};
use crate::machine::apply::Edit;
use crate::machine::{
    Command, CommandEntry, Fault, Machine, NOTES_SINCE, Pair, Principal, Record, codec, schema,
};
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
/// How many consecutive numbers a chunk covers.
const CHUNK_ROWS: u64 = 32;
/// Far above the chunks that the rows and one entry can fill. This bounds the work of loading a damaged key.
const MAX_KEY: u64 = 1 << 24;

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

/// A place, and the exit code of its job.
pub(crate) type PastJob = (PastPlace, Option<u8>);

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
    /// By the number of the row divided by [`CHUNK_ROWS`].
    chunks: BTreeMap<u64, Chunk>,
    /// The chunks to store or to delete.
    changed: BTreeSet<u64>,
    /// The numbers in the keys of deleted chunks. Together with those in use, they have no gap.
    free_keys: BTreeSet<u64>,
}

#[derive(Debug)]
struct Chunk {
    /// The number in its key, which differs between members.
    key: u64,
    rows: u8,
    stored_rows: u8,
}

/// The number of the chunk, that of the oldest row of the whole history, and the rows with their positions.
type StoredChunk<'a> = (u64, u64, Vec<(u8, &'a Bytes)>);

impl End {
    /// How `entry` ends places, unless a place has a cause of its own.
    pub(in crate::machine) fn of(entry: &CommandEntry) -> End {
        match entry.command {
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
        }
    }
}

/// A stored row: an encoded [`PastPlace`], alone or after a head.
///
/// ```text
/// WITH_HEAD, 1 if there is an exit code, the code, the length of the name, the name (none above 255 bytes)
/// ```
struct Row<'a> {
    name: &'a [u8],
    exit_code: Option<u8>,
    place: &'a [u8],
}

const WITH_HEAD: u8 = 2;

impl Row<'_> {
    fn split(row: &[u8]) -> Row<'_> {
        if let [WITH_HEAD, has_code, code, length, rest @ ..] = row
            && let Some((name, place)) = rest.split_at_checked(usize::from(*length))
        {
            return Row { name, exit_code: (*has_code == 1).then_some(*code), place };
        }
        Row { name: &[], exit_code: None, place: row }
    }

    fn decode(&self) -> PastJob {
        (codec::decode(self.place).expect("a row was encoded or checked"), self.exit_code)
    }
}

impl PastPlace {
    fn group(&self) -> Group {
        (u128::from_le_bytes(self.lock), self.granted_at.is_some())
    }
}

impl LockHistory {
    /// Loads the stored pairs.
    pub(in crate::machine) fn load(pairs: &[Pair]) -> Result<LockHistory, Fault> {
        let corrupt = |reason: String| codec::corrupt("the history of locks".to_owned(), reason);
        let mut chunks = BTreeMap::new();
        for (key, value) in pairs {
            let key = schema::past_number(key).ok_or_else(|| codec::bad_key("past places", key))?;
            let (number, oldest, rows): StoredChunk<'_> =
                codec::decode_borrowed(value).map_err(corrupt)?;
            let is_in_order = rows.is_sorted_by(|one, next| one.0 < next.0)
                && rows.last().is_some_and(|(last, _)| u64::from(*last) < CHUNK_ROWS)
                && number < u64::MAX / 2 / CHUNK_ROWS
                && key <= MAX_KEY;
            if !is_in_order || chunks.insert(number, (key, oldest, rows)).is_some() {
                return Err(corrupt(format!("the numbers in chunk {key} are wrong")));
            }
        }
        let used: BTreeSet<u64> = chunks.values().map(|(key, ..)| *key).collect();
        let free_keys = (0..used.last().copied().unwrap_or(0)).filter(|it| !used.contains(it));
        let mut history = LockHistory { free_keys: free_keys.collect(), ..LockHistory::default() };
        for (number, (key, oldest, rows)) in chunks {
            history.chunks.insert(number, Chunk { key, rows: 0, stored_rows: rows.len() as u8 });
            for (position, row) in rows {
                let place: PastPlace = codec::decode(Row::split(row).place).map_err(corrupt)?;
                let number = number * CHUNK_ROWS + u64::from(position);
                history.insert(number, place.group(), row[..].into());
            }
            while let Some((&first, &(group, _))) = history.rows.first_key_value()
                && first < oldest
            {
                history.remove_oldest(group);
            }
        }
        Ok(history)
    }

    /// The chunks without removed rows, under keys that are the same on all members.
    pub(in crate::machine) fn pairs(&self) -> impl Iterator<Item = Pair> {
        let numbers = self.chunks.iter().filter(|(_, it)| it.rows > 0).map(|(number, _)| *number);
        (0..).zip(numbers).map(|(key, number)| (schema::past_key(key).into(), self.encode(number)))
    }

    /// Adds the chunks that have changed to `batch`.
    pub(in crate::machine) fn store(&mut self, batch: &mut Batch) {
        while let Some(number) = self.changed.pop_first() {
            let chunk = self.chunks.get_mut(&number).expect("a chunk is forgotten only here");
            let key = schema::past_key(chunk.key);
            chunk.stored_rows = chunk.rows;
            if chunk.rows > 0 {
                batch.put(key, self.encode(number));
            } else {
                self.free_keys.insert(chunk.key);
                self.chunks.remove(&number);
                batch.remove(key);
            }
        }
    }

    fn encode(&self, chunk: u64) -> Vec<u8> {
        let rows = self.rows.range(chunk * CHUNK_ROWS..(chunk + 1) * CHUNK_ROWS);
        let rows = rows.map(|(number, (_, row))| ((number % CHUNK_ROWS) as u8, Bytes::new(row)));
        let oldest = self.rows.first_key_value().map_or(0, |(number, _)| *number);
        let stored: StoredChunk<'_> = (chunk, oldest, rows.collect());
        codec::encode(&stored, 20 + stored.2.iter().map(|(_, row)| 4 + row.len()).sum::<usize>())
    }

    pub(in crate::machine) fn note_exit(&mut self, name: &[u8], token: i64, user: &str, code: u8) {
        let holders = self.groups.get(&(u128::from_le_bytes(name_hash(name)), true));
        for number in holders.into_iter().flatten().rev() {
            let (_, row) = self.rows.get_mut(number).expect("a number has its row");
            let (place, noted) = Row::split(row).decode();
            if (place.token, &*place.user, noted, row[0]) == (token, user, None, WITH_HEAD) {
                (row[1], row[2]) = (1, code);
                self.changed.insert(number / CHUNK_ROWS);
                return;
            }
        }
    }

    /// With a `name`, the row gets a head.
    fn add(&mut self, place: &PastPlace, name: Option<&[u8]>) {
        let mut row = codec::encode(place, 128);
        if let Some(name) = name {
            let length = u8::try_from(name.len()).unwrap_or(0);
            row = [&[WITH_HEAD, 0, 0, length], &name[..length.into()], &row].concat();
        }
        // The newest row is never removed, so no number is used twice.
        let number = self.rows.last_key_value().map_or(0, |(last, _)| last + 1);
        self.insert(number, place.group(), row.into());
        self.changed.insert(number / CHUNK_ROWS);
        while self.rows.len() > MAX_ROWS || self.size_bytes > MAX_BYTES && self.rows.len() > 1 {
            let (_, (oldest, _)) = self.rows.first_key_value().expect("there are rows");
            self.remove_oldest(*oldest);
        }
    }

    /// Adds the newest row, within the limit of its group.
    fn insert(&mut self, number: u64, group @ (_, was_granted): Group, row: Box<[u8]>) {
        self.size_bytes += row.len();
        self.rows.insert(number, (group, row));
        let next_key = self.chunks.len() as u64;
        let chunk = self.chunks.entry(number / CHUNK_ROWS).or_insert_with(|| Chunk {
            key: self.free_keys.pop_first().unwrap_or(next_key),
            rows: 0,
            stored_rows: 0,
        });
        chunk.rows += 1;
        let numbers = self.groups.entry(group).or_default();
        numbers.push_back(number);
        if numbers.len() > if was_granted { MAX_HOLDERS } else { MAX_WAITERS } {
            self.remove_oldest(group);
        }
    }

    fn remove_oldest(&mut self, group: Group) {
        let numbers = self.groups.get_mut(&group).expect("the group has a row");
        let number = numbers.pop_front().expect("no group is empty");
        if numbers.is_empty() {
            self.groups.remove(&group);
        }
        let (_, row) = self.rows.remove(&number).expect("a number has its row");
        self.size_bytes -= row.len();
        let chunk = self.chunks.get_mut(&(number / CHUNK_ROWS)).expect("a row has its chunk");
        chunk.rows -= 1;
        if chunk.rows * 4 <= chunk.stored_rows {
            self.changed.insert(number / CHUNK_ROWS);
        }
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
        self.places.history.add(&place, Some(name).filter(|_| self.version.number >= NOTES_SINCE));
    }
}

impl Machine {
    /// The places that have left the queue `name` and are still kept, newest first.
    pub fn past_places(&self, name: &[u8]) -> Vec<PastPlace> {
        self.past_jobs(name).into_iter().map(|(place, _)| place).collect()
    }

    /// The last holders of the `limit` locks that were released last, among the wanted names.
    pub(crate) fn recent_jobs(
        &self,
        limit: usize,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Vec<(Vec<u8>, PastJob)> {
        let holders =
            self.places.history.rows.values().rev().filter(|((_, was_granted), _)| *was_granted);
        let mut seen = BTreeSet::new();
        let rows = holders.map(|(_, row)| Row::split(row));
        let rows =
            rows.filter(|row| !row.name.is_empty() && is_wanted(row.name) && seen.insert(row.name));
        rows.take(limit).map(|row| (row.name.to_vec(), row.decode())).collect()
    }

    /// As [`Machine::past_places`], with exit codes.
    pub(crate) fn past_jobs(&self, name: &[u8]) -> Vec<PastJob> {
        let LockHistory { rows, groups, .. } = &self.places.history;
        let lock = u128::from_le_bytes(name_hash(name));
        let groups = groups.range((lock, false)..=(lock, true));
        let mut numbers: Vec<u64> = groups.flat_map(|(_, numbers)| numbers).copied().collect();
        numbers.sort_unstable();
        let decode = |number| Row::split(&rows[number].1).decode();
        numbers.iter().rev().map(decode).collect()
    }
}
