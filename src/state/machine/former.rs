//! Methods that earlier releases offered, and that the server does not use.

use super::{CommandEntry, Machine, Record};

impl Machine {
    /// Does nothing. Earlier releases offered it as a hint for speed.
    #[doc(hidden)]
    pub fn prefetch<'e>(&self, _entries: impl Iterator<Item = &'e CommandEntry>) {}
}

impl Record {
    /// Does nothing either.
    #[doc(hidden)]
    pub fn prefetch(&self) {}
}
