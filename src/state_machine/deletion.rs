//! The memory for an entry that deletes very many keys.
//!
//! Such an entry is stored in one atomic batch like any other. Its tombstones travel to the engine as handles, and are
//! encoded there, in steps if memory is short (`sled_store/packed/staging.rs`). A member keeps the memory for the rest
//! free (`memory/policy.rs`), because it cannot refuse the expiry of a lease.

use std::convert::Infallible;
use std::io;

use crate::{
    Command, CommandEntry, Fault, KvWrite, Machine, Outcome, Position, SessionAction,
    SessionCommand,
};
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_mvcc::txn::BranchPath;
use holdfast_mvcc::{Record, Snapshot, Txn, TxnOp, deletion_bytes, stored};
use holdfast_sled_store::{DeferredPuts, FlatBatch, PutVisitor};

/// For each ended place: its effects, and the removal of its row, for which the engine loads that row's page.
const BYTES_PER_PLACE: u64 = 512;
/// The row of a place and that of its claims contain its key. An entry that ends or grants the place has them in its batch,
/// and again on their way to the engine.
const PLACE_KEY_COPIES: u64 = 4;

/// The memory for a delete is estimated from about this many of its keys, which takes microseconds.
const SAMPLED_KEYS: usize = 64;

/// Any number of keys that one command deletes.
pub enum BulkDelete<'a> {
    Range(&'a KeyRange),
    Lease(LeaseId),
}

impl Command {
    /// What this command may delete, other than single keys.
    pub fn bulk_deletes(&self) -> Vec<BulkDelete<'_>> {
        self.bulk_deletes_with(add_ranges_of)
    }

    fn bulk_deletes_with<'a>(
        &'a self,
        add_ranges_of: impl Fn(&'a Txn, &mut Vec<BulkDelete<'a>>),
    ) -> Vec<BulkDelete<'a>> {
        let mut found = Vec::new();
        match self {
            Command::Write(write) => match &write.op {
                KvWrite::Put(_) => {}
                KvWrite::DeleteRange(delete) | KvWrite::DeleteData(delete) => {
                    add_range(&delete.range, &mut found)
                }
                KvWrite::Txn(txn) => add_ranges_of(txn, &mut found),
            },
            Command::LeaseRevoke { id, .. } => found.push(BulkDelete::Lease(*id)),
            Command::LeaseExpire { leases, .. } => {
                found.extend(leases.iter().map(|it| BulkDelete::Lease(it.id)));
            }
            Command::Session(SessionCommand { lease, action, .. }) => match action {
                SessionAction::Close => found.push(BulkDelete::Lease(*lease)),
                SessionAction::Open { .. }
                | SessionAction::Attach { .. }
                | SessionAction::Enter(_)
                | SessionAction::Leave { .. }
                | SessionAction::Relax(_)
                | SessionAction::Detach { .. }
                | SessionAction::RememberLogin { .. } => {}
            },
            Command::Compact { .. }
            | Command::DropTombstones
            | Command::LeaseGrant { .. }
            | Command::LeaseRenew { .. }
            | Command::Join(_)
            | Command::Withdraw { .. }
            | Command::Unlock { .. }
            | Command::Leave { .. }
            | Command::Release(_)
            | Command::ReleaseHold(_)
            | Command::Proclaim(_)
            | Command::RequestRelease(_)
            | Command::AckReleaseRequest { .. }
            | Command::ReportLosses(_)
            | Command::ExpireRequests(_)
            | Command::Auth(_)
            | Command::Alarm(_)
            | Command::PublishMember { .. }
            | Command::RaiseVersion(_)
            | Command::Note(_)
            | Command::Tick => {}
        }
        found
    }
}

fn add_range<'a>(range: &'a KeyRange, found: &mut Vec<BulkDelete<'a>>) {
    if !matches!(range, KeyRange::One(_)) {
        found.push(BulkDelete::Range(range));
    }
}

fn add_ranges_of<'a>(txn: &'a Txn, found: &mut Vec<BulkDelete<'a>>) {
    let may_fail = !txn.compares.is_empty();
    for op in txn.success.iter().chain(txn.failure.iter().filter(|_| may_fail)) {
        match op {
            TxnOp::DeleteRange(delete) => add_range(&delete.range, found),
            TxnOp::Txn(nested) => add_ranges_of(nested, found),
            TxnOp::Range(_) | TxnOp::Put(_) => {}
        }
    }
}

/// The same for the rows of `places` whose keys have `key_bytes` together.
fn place_bytes(places: usize, key_bytes: u64) -> u64 {
    places as u64 * BYTES_PER_PLACE + PLACE_KEY_COPIES * key_bytes
}

#[derive(Debug)]
struct DeferredRecords(Vec<Record>);

impl DeferredPuts for DeferredRecords {
    fn size(&self) -> (usize, usize) {
        (self.0.len(), self.0.iter().map(|it| it.key().len() + it.value().len()).sum())
    }

    fn encode(&self, visit: &mut PutVisitor<'_>) -> io::Result<()> {
        for record in &self.0 {
            visit(&stored::record_key(record.mod_revision()), &stored::encode_record(record))?;
        }
        Ok(())
    }
}

impl Machine {
    /// As [`Machine::apply_unfinished`], but the records of a large delete are encoded later.
    pub fn apply_into(
        &mut self,
        position: Position,
        entry: &CommandEntry,
        unsent: &mut FlatBatch,
    ) -> Result<Outcome, Fault> {
        self.keys.deferred = Some(Vec::new());
        let outcome = self.apply_unfinished(position, entry, unsent);
        if let Some(records) = self.keys.deferred.take().filter(|it| !it.is_empty()) {
            unsent.defer(Box::new(DeferredRecords(records)));
        }
        outcome
    }

    /// The further memory that one entry needs to delete all keys, or to grant all places. It is less than six times
    /// [`Machine::used_bytes`].
    pub fn deletion_bytes(&self) -> u64 {
        let places = &self.places;
        // A label has as many copies as a key, because a grant stores its row again.
        let text_bytes = places.key_bytes + places.label_bytes;
        self.space.deletion_bytes + place_bytes(places.by_key.len(), text_bytes)
    }

    /// Whether `commands` would delete `keys` or more, if each were the next one.
    pub fn would_delete<'a>(
        &self,
        commands: impl Iterator<Item = &'a Command> + Clone,
        keys: usize,
    ) -> bool {
        let count = |deletes: Vec<BulkDelete<'_>>| -> usize {
            deletes.iter().map(|it| self.keys_in(it)).sum()
        };
        // Comparisons may visit many keys, so they are evaluated only if they matter.
        if commands.clone().map(|it| count(it.bulk_deletes())).sum::<usize>() < keys {
            return false;
        }
        let now =
            Snapshot::within_entry(&self.history, self.history.published(), self.keys.counted());
        let add_ranges_that_run = |txn: &'a Txn, found: &mut Vec<BulkDelete<'a>>| {
            _ = BranchPath::choose(now, txn).try_for_each_op(txn, &mut |op| {
                if let TxnOp::DeleteRange(delete) = op {
                    add_range(&delete.range, found);
                }
                Ok::<_, Infallible>(())
            });
        };
        commands.map(|it| count(it.bulk_deletes_with(add_ranges_that_run))).sum::<usize>() >= keys
    }

    /// How many keys `delete` would remove now. This visits none.
    fn keys_in(&self, delete: &BulkDelete<'_>) -> usize {
        match delete {
            BulkDelete::Range(range) => self.keys.counted().count(range),
            BulkDelete::Lease(id) => self.leases.get(*id).map_or(0, |lease| lease.keys.len()),
        }
    }

    /// An estimate of the part of [`Machine::deletion_bytes`] that `deletes` need.
    pub fn deletion_bytes_of(&self, deletes: &[BulkDelete<'_>]) -> u64 {
        let bytes_of = |key: &[u8]| {
            let place_bytes =
                if self.places.is_place(key) { place_bytes(1, key.len() as u64) } else { 0 };
            self.keys.get(key).map_or(0, |pair| deletion_bytes(&pair) + place_bytes)
        };
        let estimates = deletes.iter().map(|delete| {
            let (keys, counted) = (self.keys_in(delete), self.keys.counted());
            let step = (keys * deletes.len() / SAMPLED_KEYS).max(1);
            let sampled_bytes: u64 = match delete {
                BulkDelete::Range(range) => {
                    let ranks = (counted.rank(range.start())..).take(keys).step_by(step);
                    ranks.filter_map(|it| counted.key_at_rank(it)).map(|key| bytes_of(&key)).sum()
                }
                BulkDelete::Lease(id) => {
                    self.leases.keys(*id).step_by(step).map(|key| bytes_of(key)).sum()
                }
            };
            sampled_bytes / keys.div_ceil(step).max(1) as u64 * keys as u64
        });
        // Ranges may overlap.
        estimates.sum::<u64>().min(self.deletion_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Member, delete, everything, grant, put, put_on, txn};
    use crate::{Origin, Reply};
    use holdfast_base::types::{Revision, Timestamp};
    use holdfast_mvcc::{Compare, CompareResult, CompareTarget, DeleteRange};
    use holdfast_sled_store::{Batch, Engine, Memory, Packed};

    fn puts(prefix: &str, lease: i64) -> impl Iterator<Item = Command> {
        (0..600)
            .map(move |number| Command::put(put_on(&format!("{prefix}{number:050}"), "v", lease)))
    }

    #[test]
    fn a_transaction_deletes_only_by_the_branch_that_runs() {
        let mut member = Member::new();
        puts("a", 0).for_each(|command| _ = member.ok(command));
        let deletes = || vec![TxnOp::DeleteRange(delete(KeyRange::prefix(b"a")))];
        let exists = || {
            let (range, target) = (KeyRange::One("b".into()), CompareTarget::Version(1));
            vec![Compare { range, result: CompareResult::Equal, target }]
        };
        let if_present = Command::txn(txn(exists(), deletes(), Vec::new()));
        let if_absent = Command::txn(txn(exists(), Vec::new(), deletes()));
        let delete_all = |member: &Member| {
            [&if_present, &if_absent].map(|it| member.machine.would_delete([it].into_iter(), 600))
        };
        assert_eq!(delete_all(&member), [false, true]);
        member.ok(Command::put(put("b", "v")));
        assert_eq!(delete_all(&member), [true, false]);
        assert!(!member.machine.would_delete([&if_present].into_iter(), 601));
    }

    #[test]
    fn deferred_records_are_stored_in_order_with_the_others() {
        let mixed =
            vec![TxnOp::DeleteRange(delete(KeyRange::prefix(b"a"))), TxnOp::Put(put("c", "1"))];
        let ends = [
            Command::txn(txn(Vec::new(), mixed, Vec::new())),
            Command::put(put("c", "2")),
            Command::revoke(LeaseId(1)),
            Command::put(put("c", "3")),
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
            machine.apply_into(Position { term: 1, index }, &entry, &mut flat).unwrap();
        }
        let deferrals = format!("{flat:?}").matches("DeferredRecords").count();
        assert_eq!(deferrals, 2, "the tombstones of both deletes have bypassed the batch");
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
    fn a_delete_of_several_pages_has_each_key_once_and_in_order() {
        for count in [255, 256, 257, 512, 600] {
            let mut member = Member::new();
            puts("a", 0)
                .take(count)
                .chain(puts("b", 0).take(count))
                .for_each(|it| _ = member.ok(it));
            for range in [KeyRange::prefix(b"a"), everything()] {
                let outcome = member.apply(Command::delete(DeleteRange { range, prev_kv: true }));
                let Ok(Reply::DeleteRange(reply)) = outcome.reply else { panic!("another reply") };
                assert_eq!((reply.deleted, reply.prev.len()), (count as i64, count));
                assert!(reply.prev.is_sorted_by(|a, b| a.key() < b.key()));
                assert!(outcome.events.into_iter().filter_map(|it| it.prev).eq(reply.prev));
            }
            assert_eq!(member.machine.live_keys(), 0);
        }
    }

    #[test]
    fn the_estimate_for_a_command_counts_only_the_keys_that_it_can_delete() {
        let mut member = Member::new();
        member.ok(grant(1, 60));
        puts("a", 0).for_each(|it| _ = member.ok(it));
        let short_bytes = member.machine.deletion_bytes();
        puts(&"b".repeat(500), 1).for_each(|it| _ = member.ok(it));
        let all_bytes = member.machine.deletion_bytes();
        let twice = || vec![TxnOp::DeleteRange(delete(everything())); 2];
        for (command, bytes) in [
            (Command::delete(delete(KeyRange::prefix(b"a"))), short_bytes),
            (Command::delete(delete(KeyRange::prefix(b"c"))), 0),
            (Command::revoke(LeaseId(1)), all_bytes - short_bytes),
            (Command::txn(txn(Vec::new(), twice(), Vec::new())), all_bytes),
            (Command::txn(txn(Vec::new(), Vec::new(), twice())), 0),
        ] {
            assert_eq!(
                member.machine.deletion_bytes_of(&command.bulk_deletes()),
                bytes,
                "{command:?}"
            );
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
        member.ok(Command::delete(delete(everything())));
        assert_eq!(member.machine.deletion_bytes(), 0);
        member.restart();
        let tombstone = member.machine.history.tombstone_of(&first).unwrap();
        let pair = member.machine.history.previous_pair(&tombstone).unwrap();
        assert!(std::ptr::eq(tombstone.key(), pair.key()));
    }
}
