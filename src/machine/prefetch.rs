//! Prefetches the memory that the next entries need.
//!
//! A put reads half a dozen addresses that are far apart in memory. With a hundred thousand keys none of them
//! is in a cache, and waiting for one after the other is most of the cost of applying it. If the processor
//! receives the addresses in time, it loads the memory for many puts at once.

use super::{Command, CommandEntry, KvWrite, Machine, Txn, TxnOp, WriteFrom};

/// With more keys, the first ones would be evicted from the cache again.
const MAX_PREFETCHED_KEYS: usize = 128;

impl Machine {
    /// Prefetches the memory that these entries need. They should be applied next. Affects only the speed.
    pub fn prefetch<'e>(&self, entries: impl Iterator<Item = &'e CommandEntry>) {
        let mut keys = Vec::new();
        entries.for_each(|entry| add_keys(&entry.command, &mut keys));
        self.keys.prefetch(keys.into_iter().take(MAX_PREFETCHED_KEYS));
    }
}

/// Adds the keys that `command` may overwrite.
fn add_keys<'e>(command: &'e Command, keys: &mut Vec<&'e [u8]>) {
    match command {
        Command::Put(put) => keys.push(&put.key),
        Command::Txn(txn) => add_txn_keys(txn, keys),
        Command::Fenced(fenced) | Command::WriteFrom(WriteFrom { write: fenced, .. }) => {
            match &fenced.write {
                KvWrite::Put(put) => keys.push(&put.key),
                KvWrite::Txn(txn) => add_txn_keys(txn, keys),
                KvWrite::DeleteRange(_) => {}
            }
        }
        Command::Unlock { key } | Command::Leave { key, .. } => keys.push(key),
        Command::Proclaim(proclaim) => keys.push(&proclaim.key),
        _ => {}
    }
}

/// Adds the keys of the success branch, which is taken in most cases.
fn add_txn_keys<'e>(txn: &'e Txn, keys: &mut Vec<&'e [u8]>) {
    for op in &txn.success {
        if let TxnOp::Put(put) = op {
            keys.push(&put.key);
        }
    }
}

/// Starts to load the memory at `address` into the cache, without waiting for it.
pub(super) fn prefetch<T>(address: *const T) {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: a prefetch is only a hint. It has no effect on memory and accepts any address, even an
        // unmapped one.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) }
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}
