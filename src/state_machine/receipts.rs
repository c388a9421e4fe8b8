//! Applies a numbered write at most once, and keeps its response for repetitions. `proto/holdfast/v1/keys.proto` has the protocol.
//!
//! Each lease has a table of slots, as a session has in NFSv4.1 (RFC 8881, section 2.10.6). A slot holds the *receipt* of its
//! latest write, so a write overwrites one row, and any number of writes can be in flight.
//!
//! Invariant: a write that was applied has a receipt, or its slot has a later one, or its lease has ended, or its number is at most
//! that in the lease's [`OVERFLOW`] row. A write for which there is no room is therefore applied all the same.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::alarm::ROW_BYTES;
use super::apply::Edit;
use super::codec::stored_receipt;
use super::locks::Removal;
use super::{Fault, Machine, Rejection, Reply, Table, Write, schema};
use holdfast_base::mutant;
use holdfast_base::types::LeaseId;

/// The first cluster version with numbered writes.
pub const RECEIPTS_SINCE: u32 = 7;
/// The largest response that is kept. It exceeds the largest value with the default flags.
pub(super) const MAX_RESPONSE_BYTES: u64 = 2 << 20;
/// The most that the receipts of one lease, and of all, may take beyond [`ROW_BYTES`] each. A member admits a write before the
/// size of its response is certain, so these limits bound its error.
const MAX_EXTRA_BYTES_OF_LEASE: u64 = 8 << 20;
const MAX_EXTRA_BYTES: u64 = 64 << 20;
/// A receipt of this size fits into [`ROW_BYTES`], together with its row.
const SMALL_RECEIPT_BYTES: u64 = ROW_BYTES / 2;
/// The slot with the highest number that was applied without a receipt. It has no response.
const OVERFLOW: Slot = 1 << u16::BITS;

pub(super) type Slot = u32;
/// The revision and the result of a write.
pub(super) type FirstResponse = (i64, Result<Reply, Rejection>);

/// What identifies a numbered write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteNumber {
    pub lease: LeaseId,
    pub number: u64,
    pub slot: u16,
    /// No write up to this number is applied after this one.
    pub abandoned: u64,
    /// Of the operation, so that a number that is used twice cannot return the response to another write.
    pub checksum: u32,
    /// Whether the proposing member had room for a new receipt. A full store must still accept deletes.
    pub has_room: bool,
}

/// Why an attempt of a numbered write has no effect. The order is part of the digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NumberRejection {
    #[error(
        "this attempt had no effect, but the cluster no longer knows whether an earlier one had: the lease in holdfast-write has ended or is another user's, its slot has a later write, or there was no room for the response"
    )]
    Forgotten,
    #[error(
        "a later write has abandoned this number, so it was never applied: send it with a new one"
    )]
    Overtaken,
    #[error("the number in holdfast-write was used for a different write")]
    Reused,
}

/// The latest write of a slot, with its response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Receipt {
    pub(super) number: u64,
    pub(super) checksum: u32,
    /// The whole receipt, as it is stored.
    pub(super) stored: Arc<[u8]>,
}

impl Receipt {
    /// The revision and the result of the write.
    pub fn response(&self) -> FirstResponse {
        let response = stored_receipt::decode_response(&self.stored);
        response.ok().flatten().expect("only a receipt with a valid response is returned")
    }

    fn extra_bytes(&self) -> u64 {
        (self.stored.len() as u64).saturating_sub(SMALL_RECEIPT_BYTES)
    }
}

#[derive(Debug, Default)]
pub(super) struct Receipts {
    pub by_slot: Table<(LeaseId, Slot), Receipt>,
    /// Derived from `by_slot`.
    writers: BTreeMap<LeaseId, Writer>,
    extra_bytes: u64,
}

/// A lease that has receipts.
#[derive(Debug, Default)]
struct Writer {
    slots: Vec<Slot>,
    /// The highest [`WriteNumber::abandoned`] of its applied writes.
    abandoned: u64,
    /// The number in its [`OVERFLOW`] row.
    forgotten: u64,
    extra_bytes: u64,
}

impl Receipts {
    /// What they count against the quota.
    pub fn used_bytes(&self) -> u64 {
        self.by_slot.len() as u64 * ROW_BYTES + self.extra_bytes
    }

    pub fn count_of(&self, lease: LeaseId) -> usize {
        self.writers.get(&lease).map_or(0, |writer| writer.slots.len())
    }

    /// Adds a stored pair, and returns its lease.
    pub fn load(&mut self, key: &[u8], stored: &[u8]) -> Result<LeaseId, Fault> {
        let corrupt = |reason| Fault::corrupt(format!("receipt at {}", key.escape_ascii()), reason);
        let (lease, slot) = schema::receipt_slot(key)
            .filter(|(_, slot)| *slot <= OVERFLOW)
            .ok_or_else(|| corrupt("the key is invalid".to_owned()))?;
        let (receipt, abandoned, has_response) = stored_receipt::decode(stored).map_err(corrupt)?;
        if has_response == (slot == OVERFLOW) {
            return Err(corrupt("its response does not suit its slot".to_owned()));
        }
        self.insert(lease, slot, receipt, abandoned);
        Ok(lease)
    }

    fn insert(&mut self, lease: LeaseId, slot: Slot, receipt: Receipt, abandoned: u64) {
        let writer = self.writers.entry(lease).or_default();
        writer.abandoned = writer.abandoned.max(abandoned);
        if mutant::is("abandoned-write-lands") {
            writer.abandoned = 0;
        }
        if slot == OVERFLOW {
            writer.forgotten = receipt.number;
        }
        let added = receipt.extra_bytes();
        let freed = match self.by_slot.get(&(lease, slot)) {
            Some(old) => old.extra_bytes(),
            None => {
                writer.slots.push(slot);
                0
            }
        };
        self.by_slot.insert((lease, slot), receipt);
        writer.extra_bytes = writer.extra_bytes + added - freed;
        self.extra_bytes = self.extra_bytes + added - freed;
    }

    /// The receipt, if `write` is a repetition. `None` if it is to be applied.
    fn judge(&self, write: &WriteNumber) -> Result<Option<&Receipt>, NumberRejection> {
        let Some(writer) = self.writers.get(&write.lease) else { return Ok(None) };
        if mutant::is("repetition-applied") {
            return Ok(None);
        }
        match self.by_slot.get(&(write.lease, write.slot.into())) {
            Some(last) if last.number == write.number && last.checksum == write.checksum => {
                Ok(Some(last))
            }
            Some(last) if last.number == write.number => Err(NumberRejection::Reused),
            Some(last) if last.number > write.number => Err(NumberRejection::Forgotten),
            _ if write.number <= writer.forgotten => Err(NumberRejection::Forgotten),
            _ if write.number <= writer.abandoned => Err(NumberRejection::Overtaken),
            _ => Ok(None),
        }
    }

    fn admits(&self, write: &WriteNumber, receipt: &Receipt) -> bool {
        let old = self.by_slot.get(&(write.lease, write.slot.into()));
        let growth = receipt.extra_bytes().saturating_sub(old.map_or(0, Receipt::extra_bytes));
        let of_lease = self.writers.get(&write.lease).map_or(0, |it| it.extra_bytes);
        old.is_some() && growth == 0
            || write.has_room
                && of_lease + growth <= MAX_EXTRA_BYTES_OF_LEASE
                && self.extra_bytes + growth <= MAX_EXTRA_BYTES
    }
}

impl Edit<'_> {
    pub(super) fn run_numbered(
        &mut self,
        number: &WriteNumber,
        write: &Write,
        removal: Removal<'_>,
    ) -> Result<Reply, Rejection> {
        if !self.leases.is_usable_by(number.lease, self.auth.is_enabled().then_some(self.user)) {
            return Err(NumberRejection::Forgotten.into());
        }
        if let Some(receipt) = self.receipts.judge(number)? {
            return Ok(Reply::Repeated(receipt.clone()));
        }
        let result = self.run_write(write, removal);
        // After `Busy`, a later attempt may succeed. No write ends a lease, so the receipt still has one.
        if result != Ok(Reply::Busy) {
            self.keep_receipt(number, &result);
        }
        result
    }

    fn keep_receipt(&mut self, write: &WriteNumber, result: &Result<Reply, Rejection>) {
        // Each row has the highest mark so far, because it may replace the row that had it.
        let known = self.receipts.writers.get(&write.lease).map_or(0, |it| it.abandoned);
        let write = &WriteNumber { abandoned: write.abandoned.max(known), ..*write };
        let receipt = stored_receipt::encode(write, self.writer.revision(), result);
        let (slot, receipt) = match receipt.filter(|it| self.receipts.admits(write, it)) {
            Some(receipt) => (write.slot.into(), receipt),
            None => (OVERFLOW, stored_receipt::encode_without_response(write)),
        };
        self.writer.batch().put(schema::receipt_key(write.lease, slot), &*receipt.stored);
        self.receipts.insert(write.lease, slot, receipt, write.abandoned);
    }

    /// Whether another user has receipts on `lease`, and no key protects it by the rights to that key.
    pub(super) fn is_writer_of_another(&self, lease: LeaseId) -> bool {
        self.receipts.count_of(lease) > 0
            && self.leases.keys(lease).next().is_none()
            && !self.leases.is_usable_by(lease, Some(self.user))
    }

    pub(super) fn end_receipts(&mut self, lease: LeaseId) {
        let Some(writer) = self.receipts.writers.remove(&lease) else { return };
        self.receipts.extra_bytes -= writer.extra_bytes;
        for slot in writer.slots {
            self.receipts.by_slot.remove(&(lease, slot));
            self.writer.batch().remove(schema::receipt_key(lease, slot));
        }
    }
}

impl Machine {
    /// Whether `user` can number its writes with `lease`. `None` stands for a caller without a login.
    pub fn can_number_writes(&self, lease: LeaseId, user: Option<&str>) -> bool {
        self.leases.is_usable_by(lease, self.auth.is_enabled().then(|| user.unwrap_or_default()))
    }
}
