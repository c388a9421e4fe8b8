//! Verifies a snapshot in memory that does not depend on its size, because backup jobs run with small limits.
//!
//! The hash finds damage from the network or the disk. Each page and record is decoded as well, because etcd computes
//! its hash over whatever its own disk returns. Nothing is kept once it is decoded, so relations between the parts, such
//! as that of a key to its lease, are left to [`super::restore`].
//!
//! A backup job may keep its program after the members were upgraded. So only the hash protects the tables of a later cluster version.
//!
//! In memory are one page or block with its largest value, and the hashes of [`KeyCount`].

use std::error::Error;
use std::fs::File;
use std::io;
use std::path::Path;

use super::archive::{ArchiveError, HashedFile, read_snapshot};
use super::bolt::{Bolt, BoltError};
use super::etcd::{self, Change, Layer, Metadata};
use super::format::{Header, record_head};
use super::key_count::{KeyCount, MAX_HASHES};
use super::longest_ttl::LongestTtl;
use holdfast_base::types::MemberId;
use holdfast_mvcc::stored;
use holdfast_state_machine::{Fault, Pair, StatePart, schema};

/// Only the hash protects a larger pair of the tables, such as a huge role from etcd, because decoding takes several copies.
const MAX_DECODED_BYTES: usize = 1 << 20;

/// What a verified file holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Totals {
    pub revision: i64,
    pub keys: usize,
    pub leases: usize,
    /// That of the header.
    pub longest_ttl: LongestTtl,
}

/// Reads all of the snapshot at `path`. For about a million keys or more, it needs nine bytes a record in that directory.
///
/// # Errors
///
/// If the file is damaged or truncated, has no hash, or has parts that this release cannot read.
pub fn verify(path: &Path) -> Result<Totals, ArchiveError> {
    let mut file = open(path)?;
    let tables = Tables::read(&mut file)?;
    let mut count = KeyCount::new(path.parent().unwrap_or(path), MAX_HASHES);
    let newest = read_records(&mut file, &mut count)?;
    let keys = count.finish()?;
    let (Writer::Holdfast(header) | Writer::Etcd(Metadata { header, .. })) = &tables.writer;
    let longest_ttl = LongestTtl::in_header(header);
    Ok(Totals {
        revision: tables.revision(newest)?,
        keys,
        leases: tables.totals.leases,
        longest_ttl,
    })
}

/// What all snapshots of one cluster have in common: its id and its incarnation. etcd's files have neither.
///
/// # Errors
///
/// If the hash of the file is wrong or missing, or its tables are damaged.
pub fn origin(path: &Path) -> Result<(String, Option<Vec<u8>>), ArchiveError> {
    let Tables { writer, totals } = Tables::read(&mut open(path)?)?;
    let (Writer::Holdfast(header) | Writer::Etcd(Metadata { header, .. })) = writer;
    Ok((header.cluster_id, totals.incarnation))
}

fn open(path: &Path) -> Result<HashedFile, ArchiveError> {
    let file = HashedFile::open(path, true)?;
    if file.has_hash { Ok(file) } else { Err(ArchiveError::MissingHash) }
}

/// What is kept of all pairs except the records.
struct Tables {
    writer: Writer,
    totals: TableTotals,
}

/// The program that has written a file, and its description of the file.
enum Writer {
    Holdfast(Header),
    Etcd(Metadata),
}

#[derive(Default)]
struct TableTotals {
    /// From Holdfast's metadata pair.
    revision: Option<i64>,
    /// Whether that pair, which comes first, names a cluster version that this release lacks.
    is_later: bool,
    leases: usize,
    /// The stored record of the reserved member.
    incarnation: Option<Vec<u8>>,
}

impl Tables {
    fn read(file: &mut HashedFile) -> Result<Tables, ArchiveError> {
        let mut totals = TableTotals::default();
        if let Some(header) = file.header.clone() {
            read_snapshot(&mut file.file, |key, value| match is_record(key) {
                true => Ok(()),
                false => totals.add(Layer::Base, key, value),
            })?;
            return Ok(Tables { writer: Writer::Holdfast(header), totals });
        }
        let mut bolt = open_bolt(file)?;
        let writer = if etcd::is_from_holdfast(&bolt) {
            let add = |layer, key: &[u8], value: &[u8]| totals.add(layer, key, value);
            Writer::Holdfast(etcd::read_holdfast_buckets(&mut bolt, add)?)
        } else {
            let add = |part| totals.leases += usize::from(matches!(part, StatePart::Lease { .. }));
            Writer::Etcd(etcd::read_etcd_buckets(&mut bolt, add)?)
        };
        Ok(Tables { writer, totals })
    }

    /// The revision of the state, whose last change is at `newest`.
    fn revision(&self, newest: i64) -> Result<i64, ArchiveError> {
        let declared = match &self.writer {
            Writer::Etcd(metadata) => return Ok(metadata.revision(newest)?),
            Writer::Holdfast(header) if self.totals.is_later => return Ok(header.revision),
            Writer::Holdfast(header) => header.revision,
        };
        match self.totals.revision {
            None => Err(invalid("the state has no revision")),
            Some(found) if found != declared => Err(invalid(format!(
                "its header says revision {declared}, its state is at {found}"
            ))),
            Some(found) if newest > found => Err(invalid(format!(
                "it has a change at revision {newest}, its state is at {found}"
            ))),
            Some(found) => Ok(found),
        }
    }
}

impl TableTotals {
    fn add(&mut self, layer: Layer, key: &[u8], value: &[u8]) -> Result<(), ArchiveError> {
        if schema::subject(key).is_none() && !self.is_later {
            let table = key[..key.len().min(1)].escape_ascii();
            return Err(invalid(format!("this release does not know the table \"{table}\"")));
        }
        // A lease is counted whatever its size, which depends on the name of its user.
        self.leases +=
            usize::from(layer == Layer::Base && key.first() == Some(&schema::LEASE_PREFIX));
        if key.len() + value.len() > MAX_DECODED_BYTES {
            return Ok(());
        }
        if key == schema::member_key(MemberId(0)) {
            self.incarnation = Some(value.to_vec());
        }
        if !self.is_later {
            let pair: Pair = (key.to_vec(), value.to_vec());
            match StatePart::decode(&pair) {
                Ok(StatePart::Meta(meta)) => self.revision = Some(meta.revision),
                Ok(_) => {}
                Err(Fault::LaterVersion(_)) => self.is_later = true,
                Err(fault) => return Err(fault.into()),
            }
        }
        Ok(())
    }
}

/// Decodes all records and adds them to `count`. Returns the revision of the last change, or zero.
fn read_records(file: &mut HashedFile, count: &mut KeyCount<'_>) -> Result<i64, ArchiveError> {
    let mut newest = 0;
    if file.header.is_some() {
        read_snapshot(&mut file.file, |key, value| {
            if let Some(revision) = stored::record_revision(key)
                && let Some((key, is_tombstone)) = record_head(value)
            {
                newest = revision.main;
                count.add(key, is_tombstone)?;
            } else if is_record(key)
                // This names the damage, or reads a later form.
                && let StatePart::Record(record) = StatePart::decode(&(key.to_vec(), value.to_vec()))?
            {
                newest = record.mod_revision().main;
                count.add(record.key(), record.is_tombstone())?;
            }
            Ok::<(), ArchiveError>(())
        })?;
        return Ok(newest);
    }
    etcd::read_changes(&mut open_bolt(file)?, |revision, change| {
        newest = revision.main;
        match change {
            Change::Empty => {}
            Change::Delete { key } => count.add(&key, true)?,
            Change::Put { key, .. } => count.add(&key, false)?,
        }
        Ok::<(), ArchiveError>(())
    })?;
    Ok(newest)
}

fn open_bolt(file: &mut HashedFile) -> Result<Bolt<&mut File>, BoltError> {
    Bolt::open(&mut file.file, file.content_bytes)
}

fn is_record(key: &[u8]) -> bool {
    key.first() == Some(&schema::RECORD_PREFIX)
}

fn invalid(reason: impl Into<Box<dyn Error + Send + Sync>>) -> ArchiveError {
    io::Error::new(io::ErrorKind::InvalidData, reason).into()
}
