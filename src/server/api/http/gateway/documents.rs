//! Splits the body of a request into its JSON objects while it arrives.

use axum::body::{Body, HttpBody};
use bytes::{Buf, Bytes, BytesMut};
use futures::StreamExt;
use tonic::Status;

use holdfast_fairness::budget::{CallMemory, SMALL_BYTES};
use holdfast_grpc::status;

/// An object exists as JSON and as protobuf.
const COPIES: usize = 2;
/// Without a known length, memory is reserved for an object of this size first, and then for the largest.
const USUAL_BYTES: usize = 64 << 10;

pub struct Documents {
    /// `None` after the end of the body.
    body: Option<axum::body::BodyDataStream>,
    received: BytesMut,
    /// How many bytes of `received` were parsed.
    scanned: usize,
    /// The current nesting depth of brackets.
    depth: usize,
    text: StringState,
    max_bytes: usize,
    /// The length of the body, if the client has stated it.
    body_bytes: Option<usize>,
    memory: CallMemory,
    /// The size of the current object for which there is memory.
    reserved_bytes: usize,
}

/// Whether the scanner is inside a JSON string, where brackets do not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StringState {
    Outside,
    Inside,
    Escaped,
}

impl Documents {
    /// `max_bytes` is the size limit of an object.
    pub fn new(body: Body, max_bytes: usize) -> Documents {
        let body_bytes = body.size_hint().exact().and_then(|bytes| bytes.try_into().ok());
        Documents {
            body_bytes,
            memory: CallMemory::default(),
            reserved_bytes: 0,
            body: Some(body.into_data_stream()),
            received: BytesMut::new(),
            scanned: 0,
            depth: 0,
            text: StringState::Outside,
            max_bytes,
        }
    }

    /// Makes each object wait for `memory` while it arrives.
    pub fn within(self, memory: CallMemory) -> Documents {
        Documents { memory, ..self }
    }

    /// Returns the next object, or `None` at the end. A truncated object, or text that is not an object, is
    /// returned unchanged.
    ///
    /// # Errors
    ///
    /// If the object is too large, finds no memory, or the client disconnects.
    pub async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        loop {
            let end = self.end();
            if end.unwrap_or(self.received.len()) > self.max_bytes {
                (self.body, self.received) = (None, BytesMut::new());
                return Some(Err(status::json_too_large(self.max_bytes)));
            }
            if let Some(end) = end {
                (self.scanned, self.depth, self.text) = (0, 0, StringState::Outside);
                let object = self.received.split_to(end).freeze();
                if std::mem::take(&mut self.reserved_bytes) > 0 && self.received.len() < end {
                    // The rest must not keep the buffer of a large object.
                    self.received = BytesMut::from(&self.received[..]);
                }
                return Some(Ok(object));
            }
            if self.body.is_none() {
                let rest = self.received.split().freeze();
                return (!rest.is_empty()).then_some(Ok(rest));
            }
            if let Err(error) = self.receive_more().await {
                (self.body, self.received) = (None, BytesMut::new());
                return Some(Err(error));
            }
        }
    }

    /// Appends the next chunk of the body to `received`, once there is memory for it.
    async fn receive_more(&mut self) -> Result<(), Status> {
        let data = self.receive().await?;
        let bytes = self.received.len() + data.len();
        if bytes > self.reserved_bytes.max(SMALL_BYTES / COPIES) {
            let guess = if bytes <= USUAL_BYTES { USUAL_BYTES } else { self.max_bytes };
            let total_bytes = self.body_bytes.unwrap_or(guess).min(self.max_bytes).max(bytes);
            self.memory.reserve_request(COPIES * total_bytes, total_bytes).await?;
            self.received.reserve(total_bytes - self.received.len());
            self.reserved_bytes = total_bytes;
        }
        self.memory.on_received(data.len());
        self.received.extend_from_slice(&data);
        Ok(())
    }

    /// Reads and discards the rest of the body. Without this, the server would not notice that the client
    /// disconnects.
    ///
    /// # Errors
    ///
    /// If the client disconnects.
    pub async fn finish(&mut self) -> Result<(), Status> {
        while self.body.is_some() {
            self.receive().await?;
        }
        Ok(())
    }

    /// Receives the next chunk of the body. Returns an empty chunk at the end.
    async fn receive(&mut self) -> Result<Bytes, Status> {
        let Some(body) = &mut self.body else { return Ok(Bytes::new()) };
        match body.next().await {
            Some(Ok(data)) => Ok(data),
            // Not CANCELLED: tonic would treat that as the end of the requests and continue the responses.
            Some(Err(error)) => Err(Status::invalid_argument(error.to_string())),
            None => {
                self.body = None;
                Ok(Bytes::new())
            }
        }
    }

    /// Returns the end of the first object in `received` if it is complete.
    fn end(&mut self) -> Option<usize> {
        if self.scanned == 0 {
            let blank = self.received.iter().take_while(|byte| byte.is_ascii_whitespace()).count();
            self.received.advance(blank);
            if self.received.first().is_some_and(|first| *first != b'{') {
                return Some(self.received.len());
            }
        }
        while let Some(byte) = self.received.get(self.scanned) {
            self.scanned += 1;
            self.text = match (self.text, byte) {
                (StringState::Inside, b'"') => StringState::Outside,
                (StringState::Inside, b'\\') => StringState::Escaped,
                (StringState::Inside | StringState::Escaped, _) => StringState::Inside,
                (StringState::Outside, b'"') => StringState::Inside,
                (StringState::Outside, b'{' | b'[') => {
                    self.depth += 1;
                    StringState::Outside
                }
                (StringState::Outside, b'}' | b']') => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        return Some(self.scanned);
                    }
                    StringState::Outside
                }
                (StringState::Outside, _) => StringState::Outside,
            };
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::stream;
    use tonic::Code;

    use super::*;

    /// Splits `text`, which arrives in pieces of this size.
    async fn documents(text: &str, size: usize, max_bytes: usize) -> Vec<Result<String, Code>> {
        let pieces: Vec<_> =
            text.as_bytes().chunks(size).map(|it| Ok::<_, Infallible>(it.to_vec())).collect();
        let mut documents = Documents::new(Body::from_stream(stream::iter(pieces)), max_bytes);
        let mut found = Vec::new();
        while let Some(next) = documents.next().await {
            let has_failed = next.is_err();
            let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).unwrap();
            found.push(next.map(text).map_err(|status| status.code()));
            if has_failed {
                break;
            }
        }
        found
    }

    #[tokio::test]
    async fn objects_are_split_correctly_at_any_chunk_boundary() {
        let text = " {\"a\":[{}]}\n{\"}\":\"\\\"{\\\\\"}{}  {\"b";
        for size in 1..=text.len() {
            let found = documents(text, size, 100).await;
            let expected = ["{\"a\":[{}]}", "{\"}\":\"\\\"{\\\\\"}", "{}", "{\"b"];
            assert_eq!(found, expected.map(|it| Ok(it.to_owned())), "in pieces of {size}");
        }
        assert_eq!(documents(" \n ", 1, 100).await, []);
    }

    #[tokio::test]
    async fn the_size_of_an_object_is_limited() {
        let text = "{\"key\":\"abc\"}";
        assert_eq!(documents(text, 5, text.len()).await, [Ok(text.to_owned())]);
        for size in 1..=text.len() {
            assert_eq!(documents(text, size, text.len() - 1).await, [Err(Code::ResourceExhausted)]);
        }
    }
}
