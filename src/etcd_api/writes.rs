//! Builds the command for a Put, DeleteRange or Txn.
//!
//! A write is replicated with its client's address only if it may create or end a place in a queue, or delete a record of `once`.
//! Listings, the history of locks and the log show it.

use std::net::SocketAddr;

use tonic::metadata::MetadataMap;
use tonic::{Response, Status};

use holdfast_mvcc::{Txn, TxnOp};
use holdfast_state_machine::{Command, KvWrite, Write, queue_name};

use super::fence::{self, Fences};
use super::numbered::{self, Number};

/// What the metadata of a write asks for.
pub(super) struct Terms {
    pub fences: Fences,
    pub number: Option<Number>,
}

/// What the metadata of its response confirms.
#[derive(Clone, Copy)]
pub(super) struct Confirmation {
    fence_count: usize,
    is_numbered: bool,
}

impl Terms {
    /// # Errors
    ///
    /// INVALID_ARGUMENT for a malformed fence or number.
    pub fn from_metadata(metadata: &MetadataMap) -> Result<Terms, Status> {
        Ok(Terms {
            fences: Fences::from_metadata(metadata)?,
            number: Number::from_metadata(metadata)?,
        })
    }

    pub fn confirmation(&self) -> Confirmation {
        Confirmation { fence_count: self.fences.count(), is_numbered: self.number.is_some() }
    }

    /// `has_room` returns whether the store can grow.
    pub fn into_command(
        self,
        op: KvWrite,
        client: Option<SocketAddr>,
        has_room: impl FnOnce() -> bool,
    ) -> Command {
        let is_named = match &op {
            KvWrite::Put(put) => may_name_place(&put.key),
            KvWrite::Txn(txn) => needs_address(txn),
            KvWrite::DeleteRange(_) | KvWrite::DeleteData(_) => true,
        };
        let client = client.filter(|_| is_named).map(|it| it.to_string()).unwrap_or_default();
        let number = self.number.map(|number| number.of_write(&op, has_room()));
        let Fences { exclusive: fences, shared: shared_fences } = self.fences;
        Command::Write(Write { op, fences, shared_fences, client, number })
    }
}

impl Confirmation {
    pub fn add_to<T>(self, mut response: Response<T>) -> Response<T> {
        if self.is_numbered {
            numbered::mark_final(response.metadata_mut());
        }
        fence::confirm(self.fence_count, response)
    }
}

/// Whether `key` may end with the id of a lease. The state of this member may be too old to show that it is a place.
fn may_name_place(key: &[u8]) -> bool {
    let is_of_id = |byte: &u8| byte.is_ascii_hexdigit() || matches!(byte, b'-' | b'.');
    queue_name(key).is_some_and(|name| key[name.len() + 1..].iter().all(is_of_id))
}

fn needs_address(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        TxnOp::Put(put) => may_name_place(&put.key),
        TxnOp::Txn(nested) => needs_address(nested),
        TxnOp::DeleteRange(_) => true,
        TxnOp::Range(_) => false,
    })
}
