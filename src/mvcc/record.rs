//! One version of one key, in a single allocation.
//!
//! The history has a record for each change since the last compaction, a million or more, and three tables
//! refer to each. So a record is one allocation behind a thin pointer. A handle takes 8 bytes, and a record
//! takes 40 bytes besides its key and value. The create revision, version and lease are stored only if they
//! differ from their defaults.
//!
//! Each write of a key reads these fields of the previous record, which is rarely in the CPU cache. So they
//! are at the start of the allocation, where they are loaded together.
//!
//! A full store must have room for the tombstones of all its keys. So the tombstone of a long key refers to the pair
//! that it deletes, and has no copy of the key.

use std::fmt;
use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwapAny;
use bytes::Bytes;
use triomphe::{Arc, HeaderWithLength, ThinArc, UniqueArc};

use holdfast_base::types::{LeaseId, Revision};

/// One version of one key: the result of a put, or the tombstone of a delete (version 0, no value). A clone
/// refers to the same allocation.
#[derive(Clone)]
pub struct Record(ThinArc<Header, u8>);

struct Header {
    main: i64,
    sub: u32,
    /// The length of the key, and in the lowest bits the flags for stored numbers. It selects the field of `link`, so it
    /// must never change.
    key_bytes_and_flags: u32,
    link: Link,
}

/// `deleted` if the flags include [`SHARES_KEY`], and `end` otherwise. An enum would add a word to every record.
union Link {
    /// Zero until [`Record::set_end`]. Then the tombstone's sub revision, two flags, and the distance to its main revision.
    end: ManuallyDrop<AtomicU64>,
    /// The pair that has the key of this tombstone.
    deleted: ManuallyDrop<Record>,
}

const HAS_ENDED: u64 = 1 << 32;
const WAS_SHARED: u64 = 1 << 33;
const LIFETIME_SHIFT: u32 = 34;

impl Drop for Header {
    fn drop(&mut self) {
        if self.shares_key() {
            // SAFETY: the flags name the field that `Header::new` has set, and it is not used again.
            unsafe { ManuallyDrop::drop(&mut self.link.deleted) }
        }
    }
}

impl Header {
    fn new(
        Revision { main, sub }: Revision,
        key_bytes_and_flags: u32,
        deleted: Option<Record>,
    ) -> Header {
        assert_eq!(key_bytes_and_flags & SHARES_KEY == SHARES_KEY, deleted.is_some());
        let link = match deleted {
            Some(pair) => Link { deleted: ManuallyDrop::new(pair) },
            None => Link { end: ManuallyDrop::default() },
        };
        Header { main, sub, key_bytes_and_flags, link }
    }

    fn shares_key(&self) -> bool {
        self.key_bytes_and_flags & SHARES_KEY == SHARES_KEY
    }

    fn deleted(&self) -> Option<&Record> {
        // SAFETY: the flags name the field that `Header::new` has set.
        if self.shares_key() { Some(unsafe { &self.link.deleted }) } else { None }
    }

    fn end(&self) -> Option<&AtomicU64> {
        // SAFETY: the flags name the field that `Header::new` has set.
        if self.shares_key() { None } else { Some(unsafe { &self.link.end }) }
    }

    fn mod_revision(&self) -> Revision {
        Revision::new(self.main, self.sub)
    }
}

/// The fields of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordParts<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub create_revision: i64,
    pub mod_revision: Revision,
    pub version: i64,
    pub lease: LeaseId,
}

/// What a deleted key was that has the form of a session's place. Observers of elections read the history, whose pairs do
/// not show it. The order of the variants is part of the stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum FormerRole {
    Data,
    Place { shared_since: Option<i64> },
}

impl FormerRole {
    fn to_bytes(self) -> [u8; NUMBER_BYTES] {
        let number = match self {
            FormerRole::Data => -1,
            FormerRole::Place { shared_since } => shared_since.unwrap_or(0),
        };
        number.to_ne_bytes()
    }
}

/// Flags for the numbers that are stored before the key and value, eight bytes each in this order. A number
/// is stored only if it differs from its default.
const CREATED_EARLIER: u32 = 1;
const LATER_VERSION: u32 = 2;
const HAS_LEASE: u32 = 4;
/// All numbers are zero, and none is stored.
const TOMBSTONE: u32 = 8;
/// A tombstone that stores [`Record::former_role`].
const WITH_ROLE: u32 = TOMBSTONE | CREATED_EARLIER;
/// A tombstone with [`Link::deleted`]. Its own key is empty, and the number of this flag is zero.
const SHARES_KEY: u32 = TOMBSTONE | LATER_VERSION;

/// Copying a key of up to this length takes little memory, and saves its readers a cache miss.
const MAX_COPIED_KEY_BYTES: usize = 16;
/// A tombstone may outlive its pair by one compaction. So it refers to the pair only if the value exceeds the key by at
/// most this, which keeps the memory that it retains near the size that it counts for.
const MAX_RETAINED_EXCESS_BYTES: usize = 128;

const FLAG_BITS: u32 = 4;
const NUMBER_BYTES: usize = 8;

impl Record {
    /// # Panics
    ///
    /// If the key has 256 MiB or more.
    pub fn new(parts: RecordParts<'_>) -> Record {
        let RecordParts { key, value, create_revision, mod_revision, version, lease } = parts;
        let key_bytes =
            u32::try_from(key.len()).ok().filter(|bytes| bytes >> (32 - FLAG_BITS) == 0);
        let key_bytes = key_bytes.expect("a key is smaller than a request");
        let (mut flags, mut numbers, mut stored) = (0, [[0; NUMBER_BYTES]; 3], 0);
        if (create_revision, version, lease) == (0, 0, LeaseId::NONE) {
            flags = TOMBSTONE;
        } else {
            for (flag, number, default) in [
                (CREATED_EARLIER, create_revision, mod_revision.main),
                (LATER_VERSION, version, 1),
                (HAS_LEASE, lease.0, LeaseId::NONE.0),
            ] {
                if number != default {
                    flags |= flag;
                    numbers[stored] = number.to_ne_bytes();
                    stored += 1;
                }
            }
        }
        let head = Header::new(mod_revision, key_bytes << FLAG_BITS | flags, None);
        Record(allocate(head, [numbers[..stored].as_flattened(), key, value]))
    }

    /// A tombstone of `key`.
    pub fn tombstone(key: &[u8], mod_revision: Revision) -> Record {
        let (create_revision, version, lease) = (0, 0, LeaseId::NONE);
        Record::new(RecordParts { key, value: &[], create_revision, mod_revision, version, lease })
    }

    /// A tombstone that remembers what its key was. No read, event or hash shows that.
    pub fn tombstone_with(key: &[u8], at: Revision, role: FormerRole) -> Record {
        let key_bytes =
            u32::try_from(key.len() << FLAG_BITS).expect("a key is smaller than a request");
        let head = Header::new(at, key_bytes | WITH_ROLE, None);
        Record(allocate(head, [&role.to_bytes(), key, &[]]))
    }

    /// The tombstone that deletes this pair.
    pub fn deletion(&self, at: Revision, role: Option<FormerRole>) -> Record {
        let sharing = |flags, role: &[u8]| {
            let head = Header::new(at, flags, Some(self.clone()));
            Record(allocate(head, [role, &[0; NUMBER_BYTES], &[]]))
        };
        match (self.lends_key(), role) {
            (true, Some(role)) => sharing(SHARES_KEY | WITH_ROLE, &role.to_bytes()),
            (true, None) => sharing(SHARES_KEY, &[]),
            (false, Some(role)) => Record::tombstone_with(self.key(), at, role),
            (false, None) => Record::tombstone(self.key(), at),
        }
    }

    /// Whether [`Record::deletion`] refers to this record instead of copying its key.
    pub fn lends_key(&self) -> bool {
        let key_bytes = self.key().len();
        key_bytes > MAX_COPIED_KEY_BYTES
            && self.value().len() <= key_bytes + MAX_RETAINED_EXCESS_BYTES
            && !self.is_tombstone()
    }

    pub fn former_role(&self) -> Option<FormerRole> {
        let number =
            self.0.slice.first_chunk().filter(|_| self.flags() & WITH_ROLE == WITH_ROLE)?;
        Some(match i64::from_ne_bytes(*number) {
            ..0 => FormerRole::Data,
            since => FormerRole::Place { shared_since: (since > 0).then_some(since) },
        })
    }

    /// Makes the only put of a place also stand for its `tombstone`: see `mvcc/ended.rs`.
    pub fn set_end(&self, tombstone: &Record) {
        let Revision { main, sub } = tombstone.mod_revision();
        let was_shared = tombstone.former_role() != Some(FormerRole::Place { shared_since: None });
        let flags = if was_shared { HAS_ENDED | WAS_SHARED } else { HAS_ENDED };
        let lifetime = (main - self.head().main).cast_unsigned();
        let end = self.head().end().expect("a put has its own key");
        end.store(lifetime << LIFETIME_SHIFT | flags | u64::from(sub), Ordering::Release);
    }

    /// The revision of that tombstone.
    pub fn end(&self) -> Option<Revision> {
        let end = self.head().end()?.load(Ordering::Acquire);
        (end != 0).then(|| {
            Revision::new(self.head().main + (end >> LIFETIME_SHIFT).cast_signed(), end as u32)
        })
    }

    /// A copy of that tombstone.
    pub fn own_tombstone(&self) -> Option<Record> {
        let end = self.end()?;
        let was_shared = self.head().end()?.load(Ordering::Relaxed) & WAS_SHARED != 0;
        let shared_since = was_shared.then_some(self.head().main);
        Some(Record::tombstone_with(self.key(), end, FormerRole::Place { shared_since }))
    }

    pub fn parts(&self) -> RecordParts<'_> {
        RecordParts {
            key: self.key(),
            value: self.value(),
            create_revision: self.create_revision(),
            mod_revision: self.mod_revision(),
            version: self.version(),
            lease: self.lease(),
        }
    }

    pub fn key(&self) -> &[u8] {
        let owner = self.head().deleted().unwrap_or(self);
        &owner.0.slice[owner.key_offset()..owner.value_offset()]
    }

    pub fn value(&self) -> &[u8] {
        &self.0.slice[self.value_offset()..]
    }

    /// Returns the key and value without copying them.
    pub fn shared(&self) -> (Bytes, Bytes) {
        struct Owner(Record);
        impl AsRef<[u8]> for Owner {
            fn as_ref(&self) -> &[u8] {
                &self.0.0.slice
            }
        }
        if let Some(deleted) = self.head().deleted() {
            return (deleted.shared().0, Bytes::new());
        }
        let whole = Bytes::from_owner(Owner(self.clone()));
        let (key, value) = (self.key_offset(), self.value_offset());
        (whole.slice(key..value), whole.slice(value..))
    }

    pub fn create_revision(&self) -> i64 {
        self.number(CREATED_EARLIER, self.head().main)
    }

    pub fn mod_revision(&self) -> Revision {
        self.head().mod_revision()
    }

    pub fn version(&self) -> i64 {
        self.number(LATER_VERSION, 1)
    }

    pub fn lease(&self) -> LeaseId {
        LeaseId(self.number(HAS_LEASE, LeaseId::NONE.0))
    }

    pub fn is_tombstone(&self) -> bool {
        self.version() == 0
    }

    fn head(&self) -> &Header {
        &self.0.header.header
    }

    fn flags(&self) -> u32 {
        self.head().key_bytes_and_flags & ((1 << FLAG_BITS) - 1)
    }

    fn key_offset(&self) -> usize {
        let numbers = self.flags() & (CREATED_EARLIER | LATER_VERSION | HAS_LEASE);
        numbers.count_ones() as usize * NUMBER_BYTES
    }

    fn value_offset(&self) -> usize {
        self.key_offset() + (self.head().key_bytes_and_flags >> FLAG_BITS) as usize
    }

    fn number(&self, flag: u32, default: i64) -> i64 {
        let flags = self.flags();
        if flags & TOMBSTONE != 0 {
            return 0;
        }
        if flags & flag == 0 {
            return default;
        }
        let at = (flags & (flag - 1)).count_ones() as usize * NUMBER_BYTES;
        let number = self.0.slice[at..].first_chunk();
        i64::from_ne_bytes(*number.expect("the flag is set only if the number is stored"))
    }
}

/// Allocates a record with `head` and `parts`. Writes them directly to their final place, because startup
/// creates a million records.
fn allocate(head: Header, parts: [&[u8]; 3]) -> ThinArc<Header, u8> {
    let bytes = parts.iter().map(|part| part.len()).sum();
    let head = HeaderWithLength::new(head, bytes);
    let mut whole = UniqueArc::from_header_and_uninit_slice(head, bytes);
    let mut rest = &mut whole.slice[..];
    for part in parts {
        let (target, tail) = rest.split_at_mut(part.len());
        let target = target.as_mut_ptr().cast::<u8>();
        // SAFETY: `target` is as long as the part, and there is no other reference to the new allocation.
        unsafe { target.copy_from_nonoverlapping(part.as_ptr(), part.len()) };
        rest = tail;
    }
    assert!(rest.is_empty(), "the parts fill the allocation");
    // SAFETY: the parts were written without gaps, and nothing is left after the last.
    let whole = unsafe { whole.assume_init_slice_with_header() };
    Arc::into_thin(whole.shareable())
}

impl PartialEq for Record {
    fn eq(&self, other: &Record) -> bool {
        self.parts() == other.parts()
    }
}

impl Eq for Record {}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.parts();
        f.debug_struct("Record")
            .field("key", &parts.key.escape_ascii().to_string())
            .field("value", &parts.value.escape_ascii().to_string())
            .field("create_revision", &parts.create_revision)
            .field("mod_revision", &parts.mod_revision)
            .field("version", &parts.version)
            .field("lease", &parts.lease)
            .finish()
    }
}

/// A cell for one record, of the size of a pointer. One thread writes and any number of threads read,
/// without locks.
#[derive(Default)]
pub struct RecordCell(ArcSwapAny<Option<ThinArc<Header, u8>>>);

impl RecordCell {
    /// A new cell with `record` in it. This is several times as fast as [`RecordCell::set`], which must
    /// consider readers.
    pub fn new(record: Record) -> RecordCell {
        RecordCell(ArcSwapAny::new(Some(record.0)))
    }

    pub fn get(&self) -> Option<Record> {
        self.0.load_full().map(Record)
    }

    pub fn set(&self, record: Option<Record>) {
        self.0.store(record.map(|record| record.0));
    }

    pub fn take(&self) -> Option<Record> {
        self.0.swap(None).map(Record)
    }

    /// The revision of the stored record, if any.
    pub fn mod_revision(&self) -> Option<Revision> {
        let record = self.0.load();
        record.as_ref().map(|record| record.header.header.mod_revision())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_returns_the_fields_that_it_was_created_with() {
        let numbers = [i64::MIN, -1, 0, 1, 2, 7, i64::MAX];
        for (create_revision, version, lease) in numbers
            .into_iter()
            .flat_map(|a| numbers.into_iter().map(move |b| (a, b)))
            .flat_map(|(a, b)| numbers.into_iter().map(move |c| (a, b, c)))
        {
            for (key, value) in [("key", "value"), ("", ""), ("k", ""), ("", "v")] {
                for mod_revision in [Revision::new(7, 0), Revision::new(0, 3)] {
                    let (key, value) = (key.as_bytes(), value.as_bytes());
                    let lease = LeaseId(lease);
                    let parts =
                        RecordParts { key, value, create_revision, mod_revision, version, lease };
                    let record = Record::new(parts);
                    assert_eq!(record.parts(), parts);
                    assert_eq!(record, Record::new(parts));
                    let (shared_key, shared_value) = record.shared();
                    assert_eq!((&shared_key[..], &shared_value[..]), (key, value));
                }
            }
        }
    }

    #[test]
    fn shared_bytes_outlive_the_record_and_are_not_copied() {
        let record = Record::new(RecordParts {
            key: b"k",
            value: b"v",
            create_revision: 2,
            mod_revision: Revision::new(2, 0),
            version: 1,
            lease: LeaseId::NONE,
        });
        let target = record.value().as_ptr();
        let (_, value) = record.shared();
        drop(record);
        assert_eq!(value.as_ptr(), target);
        assert_eq!(&value[..], b"v");
    }

    #[test]
    fn a_tombstone_shares_a_long_key_unless_that_retains_a_large_value() {
        let at = Revision::new(9, 3);
        let place = FormerRole::Place { shared_since: Some(4) };
        for (key_bytes, value_bytes, shares) in [(5, 5, false), (99, 5, true), (99, 999, false)] {
            let (key, value) = (vec![b'k'; key_bytes], vec![b'v'; value_bytes]);
            let plain = Record::tombstone(&key, at);
            let pair = Record::new(RecordParts { value: &value, version: 2, ..plain.parts() });
            for role in [None, Some(FormerRole::Data), Some(place)] {
                let tombstone = pair.deletion(at, role);
                assert_eq!(tombstone, plain);
                assert_eq!((tombstone.former_role(), tombstone.end()), (role, None));
                assert_eq!(tombstone.shared(), plain.shared());
                assert_eq!(std::ptr::eq(tombstone.key(), pair.key()), shares);
            }
            assert!(Arc::from_thin(pair.0).is_unique(), "the tombstones have released the pair");
        }
    }

    #[test]
    fn a_handle_is_a_pointer() {
        assert_eq!(size_of::<Record>(), size_of::<usize>());
        assert_eq!(size_of::<Option<Record>>(), size_of::<usize>());
    }
}
