//! The memory for an entry that deletes very many keys.
//!
//! Such an entry is stored in one atomic batch like any other, so the engine needs one encoded copy of its tombstones. No
//! further copy is made: they travel to the engine as handles, and are encoded there. A member keeps the memory for the rest
//! free (`node/health/memory.rs`), because it cannot refuse the expiry of a lease.

use std::io;

use crate::machine::{CommandEntry, Fault, Machine, Outcome, Position, Record, codec, schema};
use crate::storage::{Batch, DeferredPuts, FlatBatch, PutVisitor};

/// An entry encodes tombstones of this size at once, which is faster while they are in the processor's cache.
pub(super) const MAX_ENCODED_BYTES: u64 = 64 << 10;

/// For each deleted key: 112 bytes for its tombstone with a node and a slot, and the lists of keys and events, which double
/// as they grow.
const BYTES_PER_KEY: u64 = 192;
/// For each ended place: its effects, and the removal of its row, for which the engine loads that row's page.
const BYTES_PER_PLACE: u64 = 512;

/// The memory that deleting `pair` takes at its peak.
pub(super) fn deletion_bytes(pair: &Record) -> u64 {
    let key_bytes = pair.key().len() as u64;
    let tombstone_bytes = if pair.lends_key() { 0 } else { key_bytes };
    // The engine has the key in a page, and compressed while it writes that. Keys that compress badly also have short
    // common prefixes, so they free more of the counted keys.
    let engine_bytes = key_bytes * 3 / 2;
    BYTES_PER_KEY + tombstone_bytes + engine_bytes
}

#[derive(Debug)]
struct DeferredRecords(Vec<Record>);

impl DeferredPuts for DeferredRecords {
    fn size(&self) -> (usize, usize) {
        (self.0.len(), self.0.iter().map(|it| it.key().len() + it.value().len()).sum())
    }

    fn encode(&self, visit: &mut PutVisitor<'_>) -> io::Result<()> {
        for record in &self.0 {
            visit(&schema::record_key(record.mod_revision()), &codec::encode_record(record))?;
        }
        Ok(())
    }
}

impl Machine {
    /// As [`Machine::apply_unfinished`], and moves all of `batch` to `unsent`.
    pub(crate) fn apply_into(
        &mut self,
        position: Position,
        entry: &CommandEntry,
        batch: &mut Batch,
        unsent: &mut FlatBatch,
    ) -> Result<Outcome, Fault> {
        self.keys.deferred = Some(Vec::new());
        let outcome = self.apply_unfinished(position, entry, batch);
        unsent.append(batch);
        if let Some(records) = self.keys.deferred.take().filter(|it| !it.is_empty()) {
            unsent.defer(Box::new(DeferredRecords(records)));
        }
        outcome
    }

    /// The further memory that one entry needs to delete all keys. It is less than four times [`Machine::used_bytes`].
    pub(crate) fn deletion_bytes(&self) -> u64 {
        self.space.deletion_bytes + self.places.by_key.len() as u64 * BYTES_PER_PLACE
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::tests::{Member, delete, everything, grant, put, put_on, txn};
    use crate::machine::{Command, Origin, TxnOp};
    use crate::storage::{Engine, Memory, Packed};
    use crate::types::{KeyRange, LeaseId, Revision, Timestamp};

    fn puts(prefix: &str, lease: i64) -> impl Iterator<Item = Command> {
        (0..600)
            .map(move |number| Command::Put(put_on(&format!("{prefix}{number:050}"), "v", lease)))
    }

    #[test]
    fn deferred_records_are_stored_in_order_with_the_others() {
        let mixed =
            vec![TxnOp::DeleteRange(delete(KeyRange::prefix(b"a"))), TxnOp::Put(put("c", "1"))];
        let ends = [
            Command::Txn(txn(Vec::new(), mixed, Vec::new())),
            Command::Put(put("c", "2")),
            Command::LeaseRevoke { id: LeaseId(1) },
            Command::Put(put("c", "3")),
        ];
        let commands =
            [grant(1, 60)].into_iter().chain(puts("a", 0)).chain(puts("b", 1)).chain(ends);
        let (mut machine, mut batch, mut flat) = <(Machine, Batch, FlatBatch)>::default();
        for (index, command) in (1..).zip(commands) {
            let entry = CommandEntry {
                at: Timestamp(0),
                origin: Origin::default(),
                command,
                principal: None,
            };
            machine.apply_into(Position { term: 1, index }, &entry, &mut batch, &mut flat).unwrap();
        }
        assert!(batch.changes.capacity() < 600, "the tombstones have bypassed the batch");
        machine.finish_batch(&mut batch);
        flat.append(&mut batch);
        let engines: [&mut dyn Engine; 2] =
            [&mut Memory::new(), &mut Packed::new(Box::new(Memory::new()))];
        for engine in engines {
            engine.write_flat(std::slice::from_ref(&flat)).unwrap();
            let loaded = Machine::load(engine).unwrap();
            assert_eq!((loaded.live_keys(), loaded.hash()), (1, machine.hash()));
        }
    }

    #[test]
    fn the_reserve_follows_the_current_keys_and_a_restart_needs_no_more() {
        let mut member = Member::new();
        for command in puts("a", 0).chain(puts("a", 0)) {
            member.ok(command);
        }
        let first = member
            .machine
            .history
            .records(Revision::default(), Revision::last_of(2))
            .next()
            .unwrap();
        assert_eq!(member.machine.deletion_bytes(), 600 * deletion_bytes(&first));
        member.restart();
        assert_eq!(member.machine.deletion_bytes(), 600 * deletion_bytes(&first));
        member.ok(Command::DeleteRange(delete(everything())));
        assert_eq!(member.machine.deletion_bytes(), 0);
        member.restart();
        let tombstone = member.machine.history.tombstone_of(&first).unwrap();
        let pair = member.machine.history.previous_pair(&tombstone).unwrap();
        assert!(std::ptr::eq(tombstone.key(), pair.key()));
    }
}
