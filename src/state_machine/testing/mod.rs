//! For the tests of all crates: a machine with its engine, and short ways to write commands.

mod random;
pub mod sessions;

use bytes::Bytes;

pub use self::random::*;
use super::*;
use holdfast_base::types::{KeyRange, LeaseId, Timestamp};
pub use holdfast_mvcc::{
    Changes, Compare, CompareResult, CompareTarget, DeleteRange, DeleteReply, Event, MAX_TXN_DEPTH,
    NEVER_COMPACTED, PAGE_BYTES, Page, Pages, PagesEnd, Put, PutReply, Range, RangeReply, Record,
    RecordParts, RevisionError, SortOrder, SortTarget, Txn, TxnOp, TxnOpReply, TxnReply, View,
};
use holdfast_sled_store::{Batch, Engine, Memory};

/// A machine and its engine, as a member has them.
pub struct Member {
    pub machine: Machine,
    pub engine: Memory,
    pub index: u64,
    pub at: u64,
}

impl Default for Member {
    fn default() -> Member {
        Member::new()
    }
}

impl Member {
    pub fn new() -> Member {
        Member { machine: Machine::new(), engine: Memory::new(), index: 0, at: 0 }
    }

    pub fn apply_entry(&mut self, entry: &CommandEntry) -> Outcome {
        self.index += 1;
        self.at = self.at.max(entry.at.0);
        let mut batch = Batch::default();
        let position = Position { term: 1, index: self.index };
        let outcome = self.machine.apply(position, entry, &mut batch).unwrap();
        assert!(batch.garbage.is_empty());
        self.engine.apply(batch).unwrap();
        outcome
    }

    /// Applies `command` at the time of the previous entry.
    pub fn apply(&mut self, command: Command) -> Outcome {
        self.apply_entry(&CommandEntry {
            at: Timestamp(self.at),
            origin: Origin::default(),
            command,
            principal: None,
        })
    }

    pub fn apply_at(&mut self, at: u64, command: Command) -> Outcome {
        self.apply_entry(&CommandEntry {
            at: Timestamp(at),
            origin: Origin::default(),
            command,
            principal: None,
        })
    }

    pub fn ok(&mut self, command: Command) -> Reply {
        self.apply(command).reply.unwrap()
    }

    pub fn rejected(&mut self, command: Command) -> Rejection {
        let (revision, hash) = (self.machine.store().revision(), self.machine.hash());
        let outcome = self.apply(command);
        assert_eq!(outcome.revision, revision, "a rejection makes no revision");
        assert_eq!(self.machine.hash(), hash, "a rejection leaves no trace");
        assert_eq!((outcome.events.len(), outcome.effects.len()), (0, 0));
        outcome.reply.unwrap_err()
    }

    /// Clears the alarms that random commands have raised, so that no command is refused.
    pub fn clear_alarms(&mut self) {
        let raised: Vec<Alarm> = self.machine.alarms().collect();
        for alarm in raised {
            self.ok(Command::Alarm(AlarmAction::Clear(alarm)));
        }
    }

    pub fn view(&self) -> View {
        self.machine.store().view()
    }

    /// The pairs as `key=value`, in key order.
    pub fn pairs(&self) -> String {
        let reply = self.view().range(&Range::all(everything())).unwrap();
        let pairs = reply.records.iter().map(|record| {
            format!("{}={}", record.key().escape_ascii(), record.value().escape_ascii())
        });
        pairs.collect::<Vec<_>>().join(" ")
    }

    pub fn scrub(&mut self, budget: usize) -> bool {
        let mut batch = Batch::default();
        let more = self.machine.scrub(budget, &mut batch);
        self.engine.apply(batch).unwrap();
        more
    }

    pub fn scrub_all(&mut self) {
        while self.scrub(3) {}
    }

    pub fn restart(&mut self) {
        self.machine = Machine::load(&self.engine).unwrap();
    }

    /// Replaces the state by an image of another member.
    pub fn install(&mut self, image: Image) {
        self.store(image);
        self.restart();
    }

    /// Replaces only the engine, as after its defect.
    pub fn rewrite(&mut self) {
        self.store(self.machine.own_image());
    }

    fn store(&mut self, image: Image) {
        self.engine = Memory::new();
        for chunk in image {
            let mut batch = Batch::default();
            for (key, value) in chunk {
                batch.put(key, value);
            }
            self.engine.apply(batch).unwrap();
        }
    }

    pub fn install_backup_of(&mut self, other: &Member) {
        let mut image = other.machine.image();
        image.convert_for_backup();
        self.install(image);
    }

    /// The number of records, including unreadable ones.
    pub fn stored_records(&self) -> usize {
        let mut count = 0;
        self.engine
            .scan(&[schema::RECORD_PREFIX], &mut |_, _| {
                count += 1;
                true
            })
            .unwrap();
        count
    }
}

pub fn everything() -> KeyRange {
    KeyRange::From(Bytes::new())
}

pub fn key(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn one(text: &str) -> KeyRange {
    KeyRange::One(key(text))
}

pub fn put(name: &str, value: &str) -> Put {
    Put { key: key(name), value: Some(key(value)), lease: Some(LeaseId::NONE), prev_kv: false }
}

pub fn put_on(name: &str, value: &str, lease: i64) -> Put {
    Put { lease: Some(LeaseId(lease)), ..put(name, value) }
}

pub fn delete(range: KeyRange) -> DeleteRange {
    DeleteRange { range, prev_kv: false }
}

pub fn grant(id: i64, ttl_seconds: i64) -> Command {
    Command::grant(LeaseId(id), ttl_seconds)
}

pub const fn crash(id: LeaseId) -> Command {
    Command::LeaseRevoke { id, client: String::new(), is_crash: true }
}

pub fn unlock(key: Bytes) -> Command {
    Command::Unlock { key, client: String::new() }
}

pub fn resign(key: Bytes, create_revision: i64) -> Command {
    Command::Leave { key, create_revision, client: String::new() }
}

/// `command`, which ends places, with the address of its client.
pub fn from_address(address: &str, mut command: Command) -> Command {
    let (Command::LeaseRevoke { client, .. }
    | Command::Unlock { client, .. }
    | Command::Leave { client, .. }
    | Command::ReleaseHold(ReleaseHold { client, .. })) = &mut command
    else {
        panic!("{command:?} takes no address")
    };
    address.clone_into(client);
    command
}

pub fn txn(compares: Vec<Compare>, success: Vec<TxnOp>, failure: Vec<TxnOp>) -> Txn {
    Txn { compares, success, failure }
}
