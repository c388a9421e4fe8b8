//! The messages of a stream that wait for its client to read.

use std::collections::VecDeque;

use super::IDLE_CAPACITY;
use super::messages::ToClient;
use holdfast_fairness::budget::Charge;

/// Messages are passed on in lists of about this size. While one waits, the stream starts no order and reports nothing.
const LIST_BYTES: usize = 16 << 10;

/// Messages, and what they occupy of the client budget. They go in lists, because even an idle channel has room for 64 items.
pub type Messages<T> = (Vec<T>, Charge);

#[derive(Default)]
pub(super) struct Unsent {
    messages: VecDeque<ToClient>,
    size_bytes: usize,
}

impl Unsent {
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub fn has_room(&self) -> bool {
        self.size_bytes < LIST_BYTES
    }

    pub fn push(&mut self, message: ToClient) {
        self.size_bytes += message.size_bytes();
        self.messages.push_back(message);
    }

    /// The oldest ones, with the empty `charge` grown to their size.
    pub fn take(&mut self, mut charge: Charge) -> Messages<ToClient> {
        let (mut list, mut bytes) = (Vec::new(), 0);
        while bytes < LIST_BYTES
            && let Some(message) = self.messages.pop_front()
        {
            bytes += message.size_bytes();
            list.push(message);
        }
        self.size_bytes -= bytes;
        charge.resize(bytes);
        if self.is_empty() {
            self.messages.shrink_to(IDLE_CAPACITY);
        }
        (list, charge)
    }
}
