//! Batches in one buffer, for their way to the state writer.
//!
//! A [`Batch`] has two allocations for each change. If another thread frees them a tenth of a second later, the applier
//! misses the processor's cache at each of its own allocations. So entries encode their changes directly into one buffer.

use std::{fmt, io};

use super::{Batch, Change};

/// Receives a key and its value.
pub type PutVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> io::Result<()> + 'a;

/// Puts of records that are encoded only while the engine takes them, because a copy of all would be too large.
pub trait DeferredPuts: fmt::Debug + Send + Sync {
    /// The number of puts, and their approximate size in bytes.
    fn size(&self) -> (usize, usize);

    /// Calls `visit` with each put, in order, until it fails.
    fn encode(&self, visit: &mut PutVisitor<'_>) -> io::Result<()>;
}

pub(super) enum Part<'a> {
    Item(Item<'a>),
    Deferred(&'a dyn DeferredPuts),
}

/// The changes of batches, in order.
#[derive(Debug, Default)]
pub struct FlatBatch {
    /// For each key: its [`Kind`], its length and that of its value, the key, and the value.
    bytes: Vec<u8>,
    /// Each follows the changes before its offset in `bytes`.
    deferred: Vec<(usize, Box<dyn DeferredPuts>)>,
    keys: usize,
    len_bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Put,
    /// See [`Batch::created`].
    Create,
    Remove,
}

/// The kind, the key and the value of a change.
pub(super) type Item<'a> = (Kind, &'a [u8], &'a [u8]);

const HEAD_BYTES: usize = 9;

impl FlatBatch {
    pub fn with_capacity(bytes: usize) -> FlatBatch {
        FlatBatch { bytes: Vec::with_capacity(bytes), ..FlatBatch::default() }
    }

    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.add(Kind::Put, &[key.as_ref()], |bytes| bytes.extend_from_slice(value.as_ref()));
    }

    pub fn remove(&mut self, key: impl AsRef<[u8]>) {
        self.add(Kind::Remove, &[key.as_ref()], |_| {});
    }

    /// Adds a change of the key that consists of these parts. `append_value` may only append.
    pub fn add(&mut self, kind: Kind, key: &[&[u8]], append_value: impl FnOnce(&mut Vec<u8>)) {
        let head_at = self.bytes.len();
        self.bytes.extend_from_slice(&[kind as u8; HEAD_BYTES]);
        key.iter().for_each(|part| self.bytes.extend_from_slice(part));
        let value_at = self.bytes.len();
        append_value(&mut self.bytes);
        let (key_bytes, value_bytes) =
            (value_at - head_at - HEAD_BYTES, self.bytes.len() - value_at);
        let length = |it| u32::try_from(it).expect("a pair fits into an entry").to_le_bytes();
        let head = &mut self.bytes[head_at..][..HEAD_BYTES];
        head[1..5].copy_from_slice(&length(key_bytes));
        head[5..].copy_from_slice(&length(value_bytes));
        self.keys += 1;
        self.len_bytes += key_bytes + value_bytes;
    }

    /// Moves the contents of `batch` here.
    pub fn append(&mut self, batch: &mut Batch) {
        for (kind, key, value) in batch.items() {
            self.add(kind, &[key], |bytes| bytes.extend_from_slice(value));
        }
        batch.clear();
    }

    /// Adds `puts` after the present changes.
    pub fn defer(&mut self, puts: Box<dyn DeferredPuts>) {
        let (keys, bytes) = puts.size();
        self.keys += keys;
        self.len_bytes += bytes;
        self.deferred.push((self.bytes.len(), puts));
    }

    /// As [`Batch::len_bytes`].
    pub fn len_bytes(&self) -> usize {
        self.len_bytes
    }

    pub fn keys(&self) -> usize {
        self.keys
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = Part<'_>> {
        let (mut rest, mut deferred) = (&self.bytes[..], self.deferred.iter().peekable());
        std::iter::from_fn(move || {
            if let Some((_, puts)) =
                deferred.next_if(|(offset, _)| offset + rest.len() == self.bytes.len())
            {
                return Some(Part::Deferred(puts.as_ref()));
            }
            let head = rest.split_off(..HEAD_BYTES)?;
            let mut part = |at: usize| {
                rest.split_off(..u32::from_le_bytes(*head[at..].first_chunk()?) as usize)
            };
            let kind = [Kind::Put, Kind::Create, Kind::Remove][usize::from(head[0])];
            Some(Part::Item((kind, part(1)?, part(5)?)))
        })
    }
}

impl Batch {
    pub(super) fn items(&self) -> impl Iterator<Item = Item<'_>> {
        let mut created = self.created.iter().peekable();
        let changes = self.changes.iter().enumerate().map(move |(at, change)| match change {
            Change::Put { key, value } if created.next_if_eq(&&at).is_some() => {
                (Kind::Create, &key[..], &value[..])
            }
            Change::Put { key, value } => (Kind::Put, &key[..], &value[..]),
            Change::Remove { key } => (Kind::Remove, &key[..], &[][..]),
        });
        changes.chain(self.garbage.iter().map(|key| (Kind::Remove, &key[..], &[][..])))
    }

    /// Adds the changes of `flat`, and encodes its deferred puts.
    pub fn extend(&mut self, flat: &FlatBatch) -> io::Result<()> {
        for part in flat.parts() {
            match part {
                Part::Item((Kind::Create, key, value)) => self.create(key, value),
                Part::Item(item) => self.push(item),
                Part::Deferred(puts) => puts.encode(&mut |key, value| {
                    self.put(key, value);
                    Ok(())
                })?,
            }
        }
        Ok(())
    }

    pub(super) fn push(&mut self, (kind, key, value): Item<'_>) {
        match kind {
            Kind::Put | Kind::Create => self.put(key, value),
            Kind::Remove => self.remove(key),
        }
    }

    pub(super) fn clear(&mut self) {
        self.changes.clear();
        self.garbage.clear();
        self.created.clear();
    }
}
