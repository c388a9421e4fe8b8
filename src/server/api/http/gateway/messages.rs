//! Reads the messages of a gRPC response and its final status.

use std::future::poll_fn;
use std::pin::Pin;

use bytes::{Buf, Bytes};
use http::HeaderMap;
use http_body::Body;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use holdfast_grpc::gate::CountedResponse;
use holdfast_raft::replica::Failure;

/// The size of a message's prefix: the compression flag, which is never set here, and the length.
const PREFIX_BYTES: usize = 5;

pub struct Messages {
    /// `None` after the last message.
    body: Option<CountedResponse>,
    /// The error of a call that was rejected at once.
    refusal: Option<Status>,
    received: Bytes,
    deadline: Option<Instant>,
}

impl Messages {
    /// Reads the response with these headers. It ends at the `deadline`.
    pub fn new(headers: &HeaderMap, body: CountedResponse, deadline: Option<Instant>) -> Messages {
        let refusal = failure(headers);
        let body = refusal.is_none().then_some(body);
        Messages { body, refusal, received: Bytes::new(), deadline }
    }

    /// Returns the next message. `None` if the response has ended successfully.
    ///
    /// # Errors
    ///
    /// The final status of a failed call. The response then has no more messages.
    pub async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        if let Some(refusal) = self.refusal.take() {
            return Some(Err(refusal));
        }
        let next = match self.deadline {
            Some(deadline) => timeout_at(deadline, self.read())
                .await
                .unwrap_or_else(|_| Some(Err(Failure::TimedOut.into()))),
            None => self.read().await,
        };
        if !matches!(next, Some(Ok(_))) {
            self.body = None;
        }
        next
    }

    async fn read(&mut self) -> Option<Result<Bytes, Status>> {
        loop {
            if let Some(message) = take(&mut self.received) {
                return Some(Ok(message));
            }
            let body = self.body.as_mut()?;
            let frame = match poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await? {
                Ok(frame) => frame,
                Err(status) => return Some(Err(status)),
            };
            match frame.into_data() {
                // A message usually arrives in one piece, so copying is rarely necessary.
                Ok(data) if self.received.is_empty() => self.received = data,
                Ok(data) => self.received = [&self.received[..], &data].concat().into(),
                Err(frame) => return failure(frame.trailers_ref()?).map(Err),
            }
        }
    }
}

/// Takes the first message out of `received` if it is complete.
fn take(received: &mut Bytes) -> Option<Bytes> {
    let prefix = received.first_chunk::<PREFIX_BYTES>()?;
    let [_, length @ ..] = *prefix;
    let length = usize::try_from(u32::from_be_bytes(length)).ok()?;
    if received.len() - PREFIX_BYTES < length {
        return None;
    }
    received.advance(PREFIX_BYTES);
    Some(received.split_to(length))
}

/// The error in headers or trailers, if the call has failed.
fn failure(headers: &HeaderMap) -> Option<Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_returned_only_when_complete() {
        let whole = b"\0\0\0\0\x03abc\0\0\0\0\0\0";
        for size in 0..whole.len() {
            let mut received = Bytes::copy_from_slice(&whole[..size]);
            assert_eq!(take(&mut received).is_some(), size >= 8, "{size} bytes");
        }
        let mut received = Bytes::from_static(whole);
        assert_eq!(take(&mut received).as_deref(), Some(&b"abc"[..]));
        assert_eq!(take(&mut received).as_deref(), Some(&b""[..]));
        assert_eq!((take(&mut received), received.len()), (None, 1));
    }
}
