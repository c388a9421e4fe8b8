//! Limits the Enters that are not answered yet, because the next renewal waits behind them on the stream.

use std::collections::BTreeMap;

use crate::pb::holdfast::session_request::{Enter, Want};
use crate::pb::holdfast::session_response::Response;

/// At either limit, further requests wait in the client. A member works on this many requests of a session at once.
const MAX_UNANSWERED: usize = 1_024;
const MAX_UNANSWERED_BYTES: usize = 64 << 10;

/// The unanswered Enters of one stream.
#[derive(Debug, Default)]
pub(super) struct Window {
    bytes_by_id: BTreeMap<u64, usize>,
    bytes: usize,
}

impl Window {
    pub fn is_empty(&self) -> bool {
        self.bytes_by_id.is_empty()
    }

    pub fn has_room(&self) -> bool {
        self.bytes_by_id.len() < MAX_UNANSWERED && self.bytes < MAX_UNANSWERED_BYTES
    }

    pub fn note_sent(&mut self, enter: &Enter) {
        let bytes = size_bytes(&enter.wants) + enter.label.len();
        self.bytes_by_id.insert(enter.id, bytes);
        self.bytes += bytes;
    }

    /// Any message about a request shows that the member has read its Enter.
    pub fn note_received(&mut self, response: &Response) {
        let id = match response {
            Response::Queued(it) => it.id,
            Response::Granted(it) => it.id,
            Response::Busy(it) => it.id,
            Response::Refused(it) => it.id,
            Response::Lost(it) => it.id,
            Response::Left(it) => it.id,
            Response::Asked(it) => it.id,
            Response::Relaxed(it) => it.id,
            _ => return,
        };
        self.bytes -= self.bytes_by_id.remove(&id).unwrap_or(0);
    }
}

/// The size of the names and values of a request.
pub(super) fn size_bytes(wants: &[Want]) -> usize {
    wants.iter().map(|want| want.name.len() + want.value.len()).sum()
}
