//! Parses the frames that the server sends, to find the stream id of each marked response.
//!
//! Header blocks are parsed only while marks are queued; otherwise only frame headers are. See [`GrantTracker`].

use std::str;
use std::sync::LazyLock;

use super::authority::{Field, StringLiteral};
use super::frames::{HEAD_BYTES, HEADERS, SETTINGS, stream_id};
use super::huffman;
use holdfast_grpc::grant_tracker::{GrantTracker, MARK_HEADER};

/// The first byte of an HPACK "never indexed" field with a literal name.
const NEVER_INDEXED: u8 = 0x10;

/// The parser's state: what the server's next byte belongs to.
#[derive(Default)]
pub struct OutboundParser {
    next: ParseState,
}

enum ParseState {
    /// A frame header, with the number of bytes seen. The first frame is the server's SETTINGS.
    Head { head: [u8; HEAD_BYTES], passed: usize, is_first: bool },
    /// A payload that is skipped, with the number of bytes remaining.
    Payload(usize),
    /// The payload of a HEADERS frame: the part seen so far, and its length.
    Fields { stream: u32, payload: Vec<u8>, length: usize },
    /// Not HTTP/2.
    Passthrough,
}

impl Default for ParseState {
    fn default() -> ParseState {
        ParseState::Head { head: [0; HEAD_BYTES], passed: 0, is_first: true }
    }
}

const NEXT_HEAD: ParseState =
    ParseState::Head { head: [0; HEAD_BYTES], passed: 0, is_first: false };

impl OutboundParser {
    /// Parses the next `bytes`, and reports to `grant_tracker` which marked responses were sent.
    pub fn process(&mut self, mut bytes: &[u8], grant_tracker: &GrantTracker) {
        while !bytes.is_empty() {
            match &mut self.next {
                ParseState::Head { head, passed, is_first } => {
                    let part = (HEAD_BYTES - *passed).min(bytes.len());
                    head[*passed..][..part].copy_from_slice(&bytes[..part]);
                    *passed += part;
                    bytes = &bytes[part..];
                    if *passed == HEAD_BYTES {
                        // HTTP/2 always starts with SETTINGS, so this is an HTTP/1.1 response.
                        if *is_first && head[3] != SETTINGS {
                            self.next = ParseState::Passthrough;
                            return;
                        }
                        if *is_first {
                            grant_tracker.enable();
                        }
                        self.next = ParseState::payload_of(head, grant_tracker);
                    }
                }
                ParseState::Payload(left) => {
                    let part = bytes.len().min(*left);
                    *left -= part;
                    bytes = &bytes[part..];
                    if *left == 0 {
                        self.next = NEXT_HEAD;
                    }
                }
                ParseState::Fields { stream, payload, length } => {
                    let part = bytes.len().min(*length - payload.len());
                    payload.extend_from_slice(&bytes[..part]);
                    bytes = &bytes[part..];
                    if payload.len() == *length {
                        if let Some(mark) = mark_in(payload) {
                            grant_tracker.on_sent(mark, *stream);
                        }
                        self.next = NEXT_HEAD;
                    }
                }
                ParseState::Passthrough => return,
            }
        }
    }
}

impl ParseState {
    fn payload_of(head: &[u8; HEAD_BYTES], grant_tracker: &GrantTracker) -> ParseState {
        let [high, middle, low, kind, _, stream @ ..] = *head;
        match u32::from_be_bytes([0, high, middle, low]) as usize {
            0 => NEXT_HEAD,
            length if kind == HEADERS && grant_tracker.has_queued_marks() => {
                let payload = Vec::with_capacity(length);
                ParseState::Fields { stream: stream_id(stream), payload, length }
            }
            length => ParseState::Payload(length),
        }
    }
}

fn is_mark_header(block: &[u8], name: StringLiteral) -> bool {
    // A text has only one code, and comparing that costs far less than decoding it.
    static CODE: LazyLock<Vec<u8>> = LazyLock::new(|| huffman::encode(MARK_HEADER));
    block[name.bytes] == *if name.is_huffman { &CODE[..] } else { MARK_HEADER.as_bytes() }
}

/// The mark among the fields of a response.
fn mark_in(block: &[u8]) -> Option<u64> {
    let mut at = 0;
    while at < block.len() {
        let field = Field::read(block, at)?;
        if block[at] == NEVER_INDEXED
            && let Some(value) = &field.value
            && is_mark_header(block, StringLiteral::read(block, &mut (at + 1))?)
        {
            return str::from_utf8(&value.plain(block)).ok()?.parse().ok();
        }
        at = field.end;
    }
    None
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Waker;

    use http::HeaderMap;

    use super::*;

    fn frame(kind: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, 0], &stream.to_be_bytes(), payload].concat()
    }

    /// As the library encodes a sensitive field.
    fn never_indexed(name: &str, value: &str) -> Vec<u8> {
        let coded = |text: &str| {
            let code = huffman::encode(text);
            [&[0x80 | u8::try_from(code.len()).unwrap()], &code[..]].concat()
        };
        [vec![NEVER_INDEXED], coded(name), coded(value)].concat()
    }

    #[test]
    fn the_stream_of_an_answer_is_found_however_its_bytes_are_written() {
        let ok = [0x88];
        let sent = [
            frame(SETTINGS, 0, &[0; 6]),
            frame(HEADERS, 3, &[&ok[..], &never_indexed("authorization", "7")].concat()),
            // The contents of a response may look like anything.
            frame(0, 3, &frame(HEADERS, 5, &never_indexed(MARK_HEADER, "1"))),
            frame(HEADERS, 7, &[&ok[..], &never_indexed(MARK_HEADER, "1")].concat()),
            frame(HEADERS, 7, &ok),
        ]
        .concat();
        for piece in 1..=sent.len() {
            let (grant_tracker, undone) = (GrantTracker::default(), Arc::new(AtomicUsize::new(0)));
            grant_tracker.enable();
            let (mut headers, count) = (HeaderMap::new(), undone.clone());
            grant_tracker.mark(&mut headers, move || _ = count.fetch_add(1, Ordering::Relaxed));
            assert_eq!(headers[MARK_HEADER], "1");
            let mut written = OutboundParser::default();
            sent.chunks(piece).for_each(|bytes| written.process(bytes, &grant_tracker));
            for (stream, expected) in [(3, 0), (5, 0), (7, 1), (7, 1)] {
                grant_tracker.on_cancelled(stream, Waker::noop());
                assert_eq!(undone.load(Ordering::Relaxed), expected, "{stream}, pieces of {piece}");
            }
        }
    }

    #[test]
    fn other_protocols_are_left_alone() {
        let grant_tracker = GrantTracker::default();
        OutboundParser::default().process(b"HTTP/1.1 200 OK\r\n\r\n", &grant_tracker);
        let mut headers = HeaderMap::new();
        grant_tracker.mark(&mut headers, || ());
        assert!(headers.is_empty());
    }
}
