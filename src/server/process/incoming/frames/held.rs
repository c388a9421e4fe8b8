//! A header block that arrives in parts: over several reads, or in CONTINUATION frames.
//!
//! The HTTP/2 library closes a connection whose call has far too much metadata, with all its watches and locks. So
//! values beyond [`CUT_AT_BYTES`] are discarded as they arrive, and one field is added that is just above the limit of
//! metadata. The call is then refused with a status like any other that is too large.

use std::ops::Range;

use super::{END_HEADERS, HEAD_BYTES, MAX_PAYLOAD_BYTES, fields, stream_id};
use crate::process::incoming::authority::{Field, Table};
use crate::process::transport::MAX_HEADER_LIST_BYTES;
use holdfast_grpc::request_head::MAX_METADATA_BYTES;

pub(super) const CONTINUATION: u8 = 9;

/// Leaves room for encoders whose Huffman coding makes values longer.
const CUT_AT_BYTES: usize = 2 * MAX_METADATA_BYTES;
/// The size of HPACK's dynamic table. A larger field that enters it only empties it.
const TABLE_BYTES: usize = 4_096;
/// A Huffman code has at most 30 bits, so a value that is encoded in more bytes than this is larger than the table.
const EMPTIES_TABLE_BYTES: usize = 4 * TABLE_BYTES;

pub(super) struct HeldBlock {
    stream: u32,
    /// The payload of the HEADERS frame, whose head the library has received.
    first: Vec<u8>,
    first_flags: u8,
    /// The flags of the current frame.
    flags: u8,
    next: Next,
    /// The fields of all frames so far.
    block: Vec<u8>,
    /// Where the first field begins that was not examined.
    examined: usize,
    /// How many more bytes belong to a discarded value.
    discard: usize,
    is_cut: bool,
}

/// What the client's next byte belongs to.
enum Next {
    /// The payload of the HEADERS frame, or of a CONTINUATION frame, with the number of bytes remaining.
    First(usize),
    Fragment(usize),
    /// A frame head, with the number of bytes received.
    Head([u8; HEAD_BYTES], usize),
}

/// How a block has ended.
pub(super) enum End {
    Complete,
    /// Its frames violate the protocol, or it is too large even without its long values.
    Invalid,
}

impl HeldBlock {
    /// Begins behind the head of a HEADERS frame.
    pub fn new(stream: u32, length: usize, flags: u8) -> HeldBlock {
        HeldBlock {
            stream,
            first: Vec::with_capacity(length),
            first_flags: flags,
            flags,
            next: Next::First(length),
            block: Vec::new(),
            examined: 0,
            discard: 0,
            is_cut: false,
        }
    }

    /// Takes what belongs to the block from the front of `bytes`. Returns `None` if more is to come.
    pub fn take(&mut self, bytes: &mut &[u8]) -> Option<End> {
        let mut up_to = |count: usize| bytes.split_off(..count.min(bytes.len())).expect("in range");
        loop {
            match &mut self.next {
                Next::First(left) => {
                    let part = up_to(*left);
                    *left -= part.len();
                    self.first.extend_from_slice(part);
                    if *left > 0 {
                        return None;
                    }
                    let Some(fields) = self.first_fields() else { return Some(End::Invalid) };
                    self.block = self.first[fields].to_vec();
                    self.next = Next::Fragment(0);
                }
                Next::Fragment(0) if self.flags & END_HEADERS != 0 => return Some(End::Complete),
                Next::Fragment(0) => self.next = Next::Head([0; HEAD_BYTES], 0),
                Next::Fragment(left) => {
                    let part = Some(up_to(*left)).filter(|part| !part.is_empty())?;
                    *left -= part.len();
                    self.append(part);
                    if self.block.len() > MAX_HEADER_LIST_BYTES as usize {
                        return Some(End::Invalid);
                    }
                }
                Next::Head(head, arrived) => {
                    let part = up_to(HEAD_BYTES - *arrived);
                    head[*arrived..][..part.len()].copy_from_slice(part);
                    *arrived += part.len();
                    if *arrived < HEAD_BYTES {
                        return None;
                    }
                    let [high, middle, low, kind, flags, stream @ ..] = *head;
                    let length = u32::from_be_bytes([0, high, middle, low]) as usize;
                    let continues = kind == CONTINUATION && stream_id(stream) == self.stream;
                    if !continues || length > MAX_PAYLOAD_BYTES {
                        return Some(End::Invalid);
                    }
                    (self.flags, self.next) = (flags, Next::Fragment(length));
                }
            }
        }
    }

    /// The memory that it takes.
    pub fn bytes(&self) -> usize {
        self.first.capacity() + self.block.capacity()
    }

    fn first_fields(&self) -> Option<Range<usize>> {
        fields(&self.first, self.first_flags)
    }

    fn append(&mut self, part: &[u8]) {
        let discarded = self.discard.min(part.len());
        self.discard -= discarded;
        self.block.extend_from_slice(&part[discarded..]);
        while let Some(field) = Field::begin(&self.block, self.examined) {
            self.examined = field.end;
            let Some(value) = field.value.filter(|_| field.end > CUT_AT_BYTES) else { continue };
            // The library's table must keep the same entries as the client's.
            let filler_bytes = match field.is_inserted {
                false => 0,
                true if value.bytes.len() > EMPTIES_TABLE_BYTES => TABLE_BYTES,
                true => continue,
            };
            let (filler, arrived) = (filler(filler_bytes), field.end.min(self.block.len()));
            self.examined = value.start + filler.len();
            self.block.splice(value.start..arrived, filler);
            (self.discard, self.is_cut) = (field.end - arrived, true);
        }
    }

    /// Appends to `output` what the library receives in place of the block.
    pub fn finish(mut self, end: &End, table: &mut Table, output: &mut Vec<u8>) {
        let (End::Complete, Some(fields)) = (end, self.first_fields()) else {
            output.extend(self.first);
            // An empty DATA frame, at which the library closes the connection with PROTOCOL_ERROR.
            output.extend([0; HEAD_BYTES]);
            return;
        };
        if self.is_cut {
            // A literal with the name `x` that does not enter the table.
            self.block.extend([&[0, 1, b'x'][..], &filler(MAX_METADATA_BYTES)].concat());
        }
        table.process(&mut self.block);
        let (first, mut rest) = self.block.split_at(fields.len());
        self.first[fields].copy_from_slice(first);
        output.extend(self.first);
        let mut flags = self.first_flags;
        while flags & END_HEADERS == 0 {
            let part;
            (part, rest) = rest.split_at(rest.len().min(MAX_PAYLOAD_BYTES));
            flags = if rest.is_empty() { END_HEADERS } else { 0 };
            let [_, high, middle, low] = (part.len() as u32).to_be_bytes();
            output.extend([high, middle, low, CONTINUATION, flags]);
            output.extend(self.stream.to_be_bytes());
            output.extend_from_slice(part);
        }
    }
}

/// An HPACK string of this length, without Huffman coding.
pub(super) fn filler(length: usize) -> Vec<u8> {
    let mut string = vec![length.min(0x7f) as u8];
    if let Some(mut rest) = length.checked_sub(0x7f) {
        while rest > 0x7f {
            string.push(0x80 | (rest & 0x7f) as u8);
            rest >>= 7;
        }
        string.push(rest as u8);
    }
    string.resize(string.len() + length, b'x');
    string
}
