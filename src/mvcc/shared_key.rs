//! A key in the memory of its history, for the tables that refer to millions of keys.

use std::fmt;
use std::ops::Deref;

use bytes::Bytes;

use super::chain::Chain;

/// Takes one word, and no allocation of its own. After a compaction, it keeps at most the small put of an ended place.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SharedKey(pub(super) Chain);

impl SharedKey {
    pub fn new(key: &[u8]) -> SharedKey {
        SharedKey(Chain::new(key))
    }

    /// Allocates two words, and copies nothing.
    pub fn to_bytes(&self) -> Bytes {
        Bytes::from_owner(self.clone())
    }
}

impl Deref for SharedKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.0.key()
    }
}

impl AsRef<[u8]> for SharedKey {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for SharedKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.escape_ascii())
    }
}
