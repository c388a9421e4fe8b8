//! What a client says about its request: its kind, and a label for people. No rule of a queue depends on either.

use serde::{Deserialize, Serialize};

use super::PackedPlace;
use crate::Machine;
use crate::reserve::ONCE_VALUE;

/// The first cluster version in which places have an [`Annotation`], and the history keeps its rows by their class.
pub const ANNOTATIONS_SINCE: u32 = 7;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Annotation {
    /// `None` if the client has not said.
    pub kind: Option<RequestKind>,
    pub label: String,
}

/// What a request is for. The order is part of the stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RequestKind {
    Lock,
    Election,
    Once,
}

impl Annotation {
    pub const NONE: Annotation = Annotation { kind: None, label: String::new() };
}

impl RequestKind {
    /// The kind of a place whose client has not said it. etcd's recipes cannot, so their convention applies: a candidate has a
    /// value, and a lock has none. A shared place never leads.
    pub fn by_convention(value: &[u8], is_exclusive: bool) -> RequestKind {
        match value {
            ONCE_VALUE => RequestKind::Once,
            [_, ..] if is_exclusive => RequestKind::Election,
            _ => RequestKind::Lock,
        }
    }
}

impl Machine {
    /// The kind of the place `key`. All waiters other than those of a [`RequestKind::Lock`] are standbys.
    pub fn kind_of(&self, key: &[u8]) -> RequestKind {
        self.places.by_key.get(key).and_then(PackedPlace::kind).unwrap_or_else(|| {
            let record = self.keys.get(key);
            let value = record.as_ref().map_or(&[][..], |it| it.value());
            RequestKind::by_convention(value, self.places.is_exclusive(key))
        })
    }
}
