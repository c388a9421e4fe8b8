//! An engine that proves that the pairs which it returns are those that were stored.
//!
//! sled has swallowed errors, and then continued with some leaves missing or outdated. So each batch also stores the
//! *seal*: the sum of the hashes of all other pairs. It is part of the atomic batch, like the applied index, so every
//! former state has its own seal and passes.
//!
//! ```text
//! "as"   format byte 1, the sum (8); readers ignore further bytes, which release 0.7.0 has written
//! ```
//!
//! A write asks the engine for the pair that it replaces. If that answer is wrong, so is the sum, and the next check fails.
//! The check adds up what the scans of a load have returned, so it reads almost nothing a second time.
//!
//! A running member checks its disk in steps, between which batches are written. A write before the position of that check
//! changes the check's sum just as it changes the seal. Any other write is read later. So the two agree at the end.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use foldhash::quality::RandomState;

use super::flat::Kind;
use super::{Batch, Engine, pieces};
use holdfast_base::mutant;
use holdfast_base::vfs::REPLACE_MEMBER;

/// Among the pairs of the raft layer, which no release copies or refuses.
pub(super) const SEAL_KEY: &[u8] = b"as";
const FORMAT: u8 = 1;

/// Wraps an [`Engine`], and hides its own pair.
pub(super) struct Sealed {
    engine: Box<dyn Engine>,
    /// For messages.
    dir: PathBuf,
    /// The sum of all pairs that the engine should have. `None` until the check has passed.
    sum: Cell<Option<u64>>,
    /// By the first byte of their keys, the sums of the pairs that were scanned since the last write or check.
    scanned: RefCell<HashMap<u8, u64>>,
    /// Whether the check has passed, and nothing was written or scanned since.
    is_verified: Cell<bool>,
    /// The unfinished check of the disk.
    check: Option<DiskCheck>,
}

#[derive(Default)]
struct DiskCheck {
    /// The position of the next pair.
    next: Vec<u8>,
    /// The sum of the pairs before it.
    sum: u64,
    /// Whether the stored seal was right when it was read.
    has_seal: bool,
}

impl Sealed {
    /// For a state that has a seal. It is checked by [`Engine::verify`], and at the latest before the first write.
    pub fn open(engine: Box<dyn Engine>, dir: &Path) -> Sealed {
        let (sum, scanned, is_verified, check) = Default::default();
        Sealed { engine, dir: dir.to_owned(), sum, scanned, is_verified, check }
    }

    /// Seals the pairs that `engine` has now, without a flush. Damage from before is never detected.
    pub fn adopt(engine: Box<dyn Engine>, dir: &Path) -> io::Result<Sealed> {
        let mut sealed = Sealed::open(engine, dir);
        let mut sum = 0_u64;
        sealed.scan(&[], &mut |key, value| {
            sum = sum.wrapping_add(hash(key, value));
            true
        })?;
        warn_if_changed(sealed.engine.get(SEAL_KEY)?.as_deref().and_then(decode), sum);
        sealed.sum.set(Some(sum));
        sealed.apply(Batch::default())?;
        Ok(sealed)
    }

    /// The sum of all pairs, as the engine returns them.
    fn found_sum(&self) -> io::Result<u64> {
        for first in 0..=u8::MAX {
            if !self.scanned.borrow().contains_key(&first) {
                self.scan(&[first], &mut |_, _| true)?;
            }
        }
        Ok(self.scanned.take().into_values().fold(0, u64::wrapping_add))
    }

    fn stored_hash(&self, key: &[u8]) -> io::Result<u64> {
        Ok(self.engine.get(key)?.map_or(0, |value| hash(key, &value)))
    }

    /// The sum that the pairs should have, which a state must have proved before it is used.
    fn verified_sum(&self) -> io::Result<u64> {
        if self.sum.get().is_none() {
            self.verify()?;
        }
        Ok(self.sum.get().expect("the check has passed"))
    }

    /// The sum after `batch`, if the pairs add up to `sum` before it. Adjusts the check of the disk likewise.
    fn sum_after(&mut self, batch: &Batch, mut sum: u64) -> io::Result<u64> {
        let keys = batch.changes.len() + batch.garbage.len();
        let mut written = HashMap::with_capacity_and_hasher(keys, RandomState::default());
        for (kind, key, value) in batch.items() {
            let new = if kind == Kind::Remove { 0 } else { hash(key, value) };
            let old = written.insert(key, new).map_or_else(|| self.stored_hash(key), Ok)?;
            let change = new.wrapping_sub(old);
            sum = sum.wrapping_add(change);
            if let Some(check) = self.check.as_mut().filter(|it| pieces::position(key) < it.next) {
                check.sum = check.sum.wrapping_add(change);
            }
        }
        Ok(sum)
    }
}

impl Engine for Sealed {
    fn write_batch(&mut self, batch: &mut Batch) -> io::Result<()> {
        let sum = self.sum_after(batch, self.verified_sum()?)?;
        put_seal(batch, sum);
        self.scanned.get_mut().clear();
        self.is_verified.set(false);
        self.engine.write_batch(batch)?;
        self.sum.set(Some(sum));
        Ok(())
    }

    fn verify(&self) -> io::Result<()> {
        if self.is_verified.get() {
            return Ok(());
        }
        let found = self.found_sum()?;
        if mutant::is("loaded-state-unchecked") {
            self.sum.set(Some(found));
            return Ok(());
        }
        let expected = match self.sum.get() {
            Some(sum) => Some(sum),
            None => self.engine.get(SEAL_KEY)?.as_deref().and_then(decode),
        };
        check(&self.dir, expected, found)?;
        self.sum.set(Some(found));
        self.engine.verify()?;
        self.is_verified.set(true);
        Ok(())
    }

    fn check(&mut self, proceeds: &mut dyn FnMut() -> bool) -> io::Result<bool> {
        let expected = self.verified_sum()?;
        let DiskCheck { next, mut sum, mut has_seal } = self.check.take().unwrap_or_default();
        let mut visit = |key: &[u8], value: &[u8]| match key {
            SEAL_KEY => has_seal = decode(value) == Some(expected),
            _ => sum = sum.wrapping_add(hash(key, value)),
        };
        let Some(next) = self.engine.scan_disk(&next, &mut visit, proceeds)? else {
            let seal = (has_seal || sum != expected).then_some(expected);
            return check(&self.dir, seal, sum).map(|()| true);
        };
        self.check = Some(DiskCheck { next, sum, has_seal });
        Ok(false)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.engine.flush()
    }

    fn lacks_memory_for(&self, bytes: usize) -> bool {
        self.engine.lacks_memory_for(bytes)
    }

    fn relieve_memory(&mut self) -> io::Result<()> {
        self.engine.relieve_memory()
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        if key == SEAL_KEY { Ok(None) } else { self.engine.get(key) }
    }

    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()> {
        self.is_verified.set(false);
        let (mut sum, mut is_complete) = (0_u64, true);
        self.engine.scan(prefix, &mut |key, value| {
            if key != SEAL_KEY {
                sum = sum.wrapping_add(hash(key, value));
                is_complete = visit(key, value);
            }
            is_complete
        })?;
        if let ([first], true) = (prefix, is_complete) {
            self.scanned.borrow_mut().insert(*first, sum);
        }
        Ok(())
    }

    fn size_bytes(&self) -> u64 {
        self.engine.size_bytes()
    }
}

/// Compares the sum that was `found` in the state in `dir` with its seal.
pub(super) fn check(dir: &Path, seal: Option<u64>, found: u64) -> io::Result<()> {
    let what = match seal {
        Some(seal) if seal == found => return Ok(()),
        Some(_) => "it differs from what this member has stored",
        None => "its checksum is missing or unreadable",
    };
    let text = format!(
        "the state in {} is damaged: {what}; {REPLACE_MEMBER}; \
         if all members refuse to start, see docs/recovery.md#damaged-state",
        dir.display()
    );
    Err(io::Error::new(io::ErrorKind::InvalidData, text))
}

/// For a state that need not match its seal.
pub(super) fn warn_if_changed(seal: Option<u64>, found: u64) {
    if seal.is_some_and(|seal| seal != found) {
        tracing::warn!("the state has changed without its checksum, and is accepted unchecked");
    }
}

pub(super) fn put_seal(batch: &mut Batch, sum: u64) {
    batch.put(SEAL_KEY, [&[FORMAT], &sum.to_le_bytes()[..]].concat());
}

pub(super) fn decode(seal: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(*seal.strip_prefix(&[FORMAT])?.first_chunk()?))
}

/// Part of the stored format. CRC-32 runs at the speed of memory, and the finalizer of SplitMix64 keeps the differences
/// of several pairs from cancelling in a sum.
pub(super) fn hash(key: &[u8], value: &[u8]) -> u64 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(key);
    crc.update(value);
    let lengths = (key.len() as u64) << 48 ^ (value.len() as u64) << 32;
    let mut mixed = lengths ^ u64::from(crc.finalize());
    mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

#[cfg(test)]
mod tests {
    use super::super::Memory;
    use super::*;

    fn batch(change: impl FnOnce(&mut Batch)) -> Batch {
        let mut batch = Batch::default();
        change(&mut batch);
        batch
    }

    /// The engine below a state with replaced and removed pairs, whose last batch had the garbage `g1` and `g2`.
    fn written() -> Box<dyn Engine> {
        let mut sealed = Sealed::adopt(Box::new(Memory::new()), Path::new("s")).unwrap();
        let keys = ["a", "b", "c", "g1", "g2"];
        sealed.apply(batch(|it| keys.iter().for_each(|key| it.put(*key, "old")))).unwrap();
        let last = batch(|it| {
            it.put("a", "first");
            it.put("a", "new");
            it.remove("b");
            it.remove("absent");
            it.put("g2", "new");
            it.garbage.extend(["g1", "absent", "g2", "g1"].map(Vec::from));
        });
        sealed.apply(last).unwrap();
        sealed.engine
    }

    fn passes_after(change: impl FnOnce(&mut Batch)) -> bool {
        let mut engine = written();
        engine.apply(batch(change)).unwrap();
        let mut sealed = Sealed::open(engine, Path::new("s"));
        sealed.scan(b"a", &mut |_, _| false).unwrap();
        sealed.scan(b"c", &mut |_, _| true).unwrap();
        let passes = sealed.verify().is_ok();
        assert_eq!(sealed.apply(batch(|it| it.put("d", "v"))).is_ok(), passes);
        assert_eq!(Sealed::open(sealed.engine, Path::new("s")).verify().is_ok(), passes);
        passes
    }

    #[test]
    fn a_missing_outdated_changed_or_revived_pair_is_refused() {
        assert!(passes_after(|_| {}));
        assert!(!passes_after(|it| it.remove("c")));
        assert!(!passes_after(|it| it.put("a", "old")));
        assert!(!passes_after(|it| it.put("c", "olf")));
        assert!(!passes_after(|it| it.put("b", "old")));
        assert!(!passes_after(|it| it.put("g2", "new")));
        assert!(!passes_after(|it| it.remove(SEAL_KEY)));
    }

    #[test]
    fn the_longer_seal_of_release_0_7_0_passes() {
        let seal = written().get(SEAL_KEY).unwrap().unwrap();
        assert!(passes_after(|it| it.put(SEAL_KEY, [seal, vec![7; 16]].concat())));
    }

    #[test]
    fn a_loss_in_a_running_member_outlasts_later_writes_of_that_key() {
        let mut sealed = Sealed::open(written(), Path::new("s"));
        sealed.verify().unwrap();
        sealed.engine.apply(batch(|it| it.remove("c"))).unwrap();
        sealed.apply(batch(|it| it.put("c", "again"))).unwrap();
        assert!(sealed.verify().is_err());
        assert!(Sealed::open(sealed.engine, Path::new("s")).verify().is_err());
    }

    #[test]
    fn the_stored_form_stays() {
        let mut sealed = Sealed::adopt(Box::new(Memory::new()), Path::new("s")).unwrap();
        sealed.apply(batch(|it| it.put("key", "value"))).unwrap();
        assert_eq!(
            sealed.engine.get(SEAL_KEY).unwrap().unwrap(),
            [1, 31, 105, 92, 174, 185, 82, 164, 22]
        );
    }
}
