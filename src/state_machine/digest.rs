//! A running hash of everything that a member has applied.
//!
//! The digest covers each entry's position and outcome: the records written, changes to leases and queues,
//! and the reply. Two members with equal digests at the same entry have therefore had identical outcomes
//! since the digest began, and a single differing outcome changes every later digest. The digest is stored
//! with the state and included in snapshots.
//!
//! A digest contains the index of the entry after which it began. A state written by a release without
//! digests, or with a different [`DIGEST_VERSION`], has no comparable digest. A `BeginDigest` entry then
//! restarts the digest on all members together.

use serde::{Deserialize, Serialize};

use super::{Command, CommandEntry, Effect, Outcome, Position, Rejection, Reply, schema};
use holdfast_base::types::Timestamp;
use holdfast_mvcc::{Hasher, Record, TxnOpReply, TxnReply};

/// Longer values are hashed by their CRC, which takes a tenth of the time.
const LONG_VALUE_BYTES: usize = 512;

/// The version of the digest algorithm. Digests of different versions cannot be compared.
pub const DIGEST_VERSION: u32 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Digest {
    /// The index of the entry after which it began.
    pub since: u64,
    pub value: u64,
}

impl Digest {
    /// The digest before the first entry.
    pub(super) const INITIAL: Digest = Digest { since: 0, value: 0 };

    /// The digest after one more entry.
    pub(super) fn with_outcome(
        self,
        position: Position,
        now: Timestamp,
        compacted: i64,
        outcome: &Outcome,
    ) -> Digest {
        let mut hasher = Hasher::resume(self.value);
        hasher.number(position.index);
        hasher.number(position.term);
        hasher.number(now.0);
        hasher.number(compacted as u64);
        hasher.number(outcome.revision as u64);
        for event in &outcome.events {
            add_record(&mut hasher, &event.record);
            hasher.number(event.prev.as_ref().map_or(0, |prev| prev.mod_revision().main as u64));
        }
        outcome.effects.iter().for_each(|effect| add_effect(&mut hasher, effect));
        match &outcome.reply {
            Ok(reply) => add_reply(&mut hasher, reply),
            Err(rejection) => add_rejection(&mut hasher, rejection),
        }
        Digest { value: hasher.finish(), ..self }
    }
}

/// Whether the digest restarts after `entry`.
pub(super) fn restarts_after(entry: &CommandEntry) -> bool {
    matches!(entry.command, Command::Alarm(super::AlarmAction::BeginDigest))
}

fn add_record(hasher: &mut Hasher, record: &Record) {
    hasher.bytes(record.key());
    if record.value().len() < LONG_VALUE_BYTES {
        hasher.bytes(record.value());
    } else {
        hasher.number(record.value().len() as u64);
        hasher.number(u64::from(crc32fast::hash(record.value())));
    }
    for number in [record.create_revision(), record.version(), record.lease().0] {
        hasher.number(number as u64);
    }
    hasher.number(u64::from(record.mod_revision().sub));
}

fn add_effect(hasher: &mut Hasher, effect: &Effect) {
    match effect {
        Effect::LeaseHeld { id, deadline, renewed_at_index } => {
            hasher.number(1);
            hasher.number(id.0 as u64);
            hasher.number(deadline.0);
            hasher.number(*renewed_at_index);
        }
        Effect::LeaseEnded { id } => {
            hasher.number(2);
            hasher.number(id.0 as u64);
        }
        Effect::QueueHead { key, create_revision, lease_alive } => {
            hasher.number(3 + u64::from(*lease_alive));
            hasher.bytes(key);
            hasher.number(*create_revision as u64);
        }
        Effect::PlaceChanged { key } => {
            hasher.number(5);
            hasher.bytes(key);
        }
        Effect::QueueLeft { key, create_revision } => {
            hasher.number(6);
            hasher.bytes(key);
            hasher.number(*create_revision as u64);
        }
        Effect::RequestChanged { lease, id } => {
            hasher.number(8);
            hasher.number(lease.0 as u64);
            hasher.number(*id);
        }
        Effect::Released { key, create_revision } => {
            hasher.number(7);
            hasher.bytes(key);
            hasher.number(*create_revision as u64);
        }
    }
}

fn add_reply(hasher: &mut Hasher, reply: &Reply) {
    match reply {
        // The previous pair is in the event.
        Reply::Put(_) => hasher.number(1),
        Reply::DeleteRange(reply) => {
            hasher.number(2);
            hasher.number(reply.deleted as u64);
        }
        Reply::Txn(txn) => {
            hasher.number(3);
            add_txn(hasher, txn);
        }
        Reply::Compacted => hasher.number(4),
        Reply::LeaseGranted { id, ttl_seconds } => {
            hasher.number(5);
            hasher.number(id.0 as u64);
            hasher.number(*ttl_seconds as u64);
        }
        Reply::LeaseRevoked => hasher.number(6),
        Reply::LeaseRenewed(ttls) => {
            hasher.number(7);
            ttls.iter().for_each(|ttl| hasher.number(ttl.map_or(0, |ttl| ttl as u64)));
        }
        Reply::LeaseExpired(ended) => {
            hasher.number(8);
            hasher.number(*ended as u64);
        }
        Reply::Enqueued(queued) => {
            hasher.number(9);
            hasher.number(queued.create_revision as u64);
            hasher.number(u64::from(queued.created) << 1 | u64::from(queued.first));
            hasher.number(queued.lease_ttl_seconds as u64);
        }
        Reply::Left(left) => hasher.number(10 + u64::from(*left)),
        Reply::Proclaimed(proclaimed) => hasher.number(12 + u64::from(*proclaimed)),
        Reply::Busy => hasher.number(14),
        Reply::ReleaseRequested(holder) => {
            hasher.number(15);
            if let Some((key, create_revision)) = holder {
                hasher.bytes(key);
                hasher.number(*create_revision as u64);
            }
        }
        Reply::Alarm(alarm) => {
            hasher.number(16);
            if let Some(alarm) = alarm {
                hasher.bytes(&schema::alarm_key(*alarm));
            }
        }
        Reply::Done => hasher.number(17),
        Reply::AuthChanged { auth_revision } => {
            hasher.number(18);
            hasher.number(*auth_revision);
        }
        Reply::StillClaimed => hasher.number(19),
        Reply::ReleasedByOther => hasher.number(20),
        Reply::Repeated(receipt) => {
            hasher.number(21);
            hasher.number(receipt.stored.len() as u64);
        }
    }
}

fn add_txn(hasher: &mut Hasher, txn: &TxnReply) {
    hasher.number(u64::from(txn.succeeded));
    for response in &txn.responses {
        match response {
            TxnOpReply::Range { revision, reply } => {
                hasher.number(1);
                hasher.number(*revision as u64);
                hasher.number(reply.count as u64);
                for record in &reply.records {
                    hasher.number(record.mod_revision().main as u64);
                }
            }
            TxnOpReply::Put { .. } => hasher.number(2),
            TxnOpReply::DeleteRange { reply, .. } => {
                hasher.number(3);
                hasher.number(reply.deleted as u64);
            }
            TxnOpReply::Txn(nested) => {
                hasher.number(4);
                add_txn(hasher, nested);
            }
        }
    }
}

fn add_rejection(hasher: &mut Hasher, rejection: &Rejection) {
    let (kind, number) = match rejection {
        Rejection::Compacted { oldest, .. } => (1, *oldest),
        Rejection::FutureRevision { current, .. } => (2, *current),
        Rejection::KeyNotFound => (3, 0),
        Rejection::LeaseNotFound(id) => (4, id.0),
        Rejection::LeaseExists(id) => (5, id.0),
        Rejection::Detached(id) => (6, id.0),
        Rejection::StaleFence { token } => (7, *token),
        Rejection::NoSpace => (8, 0),
        Rejection::Corrupt => (9, 0),
        Rejection::TooManyAlarms(max) => (10, *max as i64),
        Rejection::Auth(refusal) => (11, *refusal as i64),
        Rejection::TooManyHolds(max) => (12, *max as i64),
        Rejection::Session(refusal) => (13, *refusal as i64),
        Rejection::NotOnlyData => (14, 0),
        Rejection::Number(refusal) => (15, *refusal as i64),
    };
    hasher.number(1_000 + kind);
    hasher.number(number as u64);
}
