//! Reads the keys of a range page by page, and recognises those of holders and waiters.

use bytes::Bytes;

use super::{Caller, Result};
use holdfast_base::types::LeaseId;
use holdfast_messages::pb::etcdserverpb::{RangeRequest, RangeResponse};
use holdfast_messages::pb::mvccpb::KeyValue;
use holdfast_state_machine::{names_lease, names_request, queue_name, rw_mutex_of};

/// A member counts the whole rest of the range for each page, so pages without values are large.
const PAGE_KEYS: i64 = 10_000;
/// Each value can have more than a megabyte.
const PAGE_PAIRS: i64 = 250;

/// Pages are read at the latest revision, so that a compaction cannot end the scan.
pub(super) struct Scan {
    next_key: Option<Bytes>,
    range_end: Bytes,
    keys_only: bool,
}

impl Scan {
    pub async fn open(caller: &mut Caller, (key, range_end): (Bytes, Bytes)) -> Result<Scan> {
        // With `keys_only`, etcd 3.7 omits the leases too.
        let keys_only = caller.is_holdfast().await?;
        Ok(Scan { next_key: Some(key), range_end, keys_only })
    }

    pub async fn page(&mut self, caller: &mut Caller) -> Result<Option<Vec<KeyValue>>> {
        let Some(key) = self.next_key.take() else { return Ok(None) };
        let (range_end, keys_only) = (self.range_end.clone(), self.keys_only);
        let limit = if keys_only { PAGE_KEYS } else { PAGE_PAIRS };
        let request = RangeRequest { key, range_end, limit, keys_only, ..Default::default() };
        let page: RangeResponse = caller.read("KV/Range", request).await?;
        let last = page.kvs.last().filter(|_| page.more);
        self.next_key = last.map(|last| [&last.key[..], b"\0"].concat().into());
        Ok(Some(page.kvs))
    }
}

/// The lock that `key` holds or waits for, if it is attached to `lease`.
pub(super) fn lock_of(key: &[u8], lease: i64) -> Option<&[u8]> {
    let is_place = names_lease(key, LeaseId(lease)) || names_request(key, LeaseId(lease));
    queue_name(key).filter(|_| is_place).or_else(|| rw_mutex_of(key, LeaseId(lease)))
}

/// False if [`lock_of`] finds no lock for `key`, whatever its lease is.
pub(super) fn may_be_place(key: &[u8]) -> bool {
    let is_part_of_id = |byte: &u8| byte.is_ascii_hexdigit() || b".-".contains(byte);
    queue_name(key).is_some_and(|name| key[name.len() + 1..].iter().all(is_part_of_id))
}
