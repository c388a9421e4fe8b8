//! The bodies of the common unary call: one uncompressed message in one frame, and one message in response.
//!
//! tonic treats both as streams, with buffers and state for each. Every other request, and so every malformed one,
//! is left to tonic.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes};
use http::{HeaderMap, HeaderValue};
use http_body::{Body as _, Frame};
use tonic::Status;
use tonic::body::Body;

use super::AnyMessage;

/// The size of a message's prefix: a compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// The largest frame that a server accepts.
const MAX_FRAME_BYTES: usize = 16 << 10;

type NextFrame = Option<Result<Frame<Bytes>, Status>>;

/// Reads the only message of `body`, of `max_bytes` at most.
///
/// # Errors
///
/// If the body has any other form, returns a body that replays it from the start.
pub async fn read_message(mut body: Body, max_bytes: usize) -> Result<Bytes, Body> {
    let first = next_frame(&mut body).await;
    let message = data(&first).and_then(whole_message).filter(|it| it.len() <= max_bytes);
    let Some(message) = message else {
        return Err(Body::new(ReplayBody { frames: [first].into(), rest: body }));
    };
    match next_frame(&mut body).await {
        // A message that took several frames was assembled in a buffer of its own.
        None if message.len() > MAX_FRAME_BYTES => {
            let frame = first.and_then(|frame| frame.ok()?.into_data().ok());
            Ok(frame.expect("it has the message").slice(PREFIX_BYTES..))
        }
        // Copied, because a call that waits must not keep the connection's buffer.
        None => Ok(Bytes::copy_from_slice(message)),
        second => Err(Body::new(ReplayBody { frames: [first, second].into(), rest: body })),
    }
}

/// Skips empty frames, with which some clients end a request.
async fn next_frame(body: &mut Body) -> NextFrame {
    loop {
        let frame = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await;
        if !data(&frame).is_some_and(<[u8]>::is_empty) {
            return frame;
        }
    }
}

fn data(frame: &NextFrame) -> Option<&[u8]> {
    Some(frame.as_ref()?.as_ref().ok()?.data_ref()?)
}

fn whole_message(data: &[u8]) -> Option<&[u8]> {
    let ([compressed, length @ ..], message) = data.split_first_chunk::<PREFIX_BYTES>()?;
    (*compressed == 0 && u32::from_be_bytes(*length) as usize == message.len()).then_some(message)
}

/// The frames that were read from a body, then the rest of it.
struct ReplayBody {
    frames: VecDeque<NextFrame>,
    rest: Body,
}

impl http_body::Body for ReplayBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<NextFrame> {
        match self.frames.pop_front() {
            Some(frame) => Poll::Ready(frame),
            None => Pin::new(&mut self.rest).poll_frame(context),
        }
    }
}

/// Appends `message` with its prefix to `frame`. Fails like [`UnaryBody::encode`].
pub(super) fn append_message(
    message: &(impl AnyMessage + ?Sized),
    max_bytes: usize,
    frame: &mut Vec<u8>,
) -> Result<(), usize> {
    let length = message.encoded_bytes();
    let prefix = u32::try_from(length).ok().filter(|_| length <= max_bytes).ok_or(length)?;
    frame.reserve(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(prefix);
    message.append_to(frame);
    Ok(())
}

/// The body of a successful call: one message, then the status OK.
#[derive(Clone)]
pub struct UnaryBody {
    message: Option<Bytes>,
    has_ended: bool,
}

impl UnaryBody {
    /// Encodes `message`.
    ///
    /// # Errors
    ///
    /// Returns the encoded length if it exceeds `max_bytes` or gRPC's limit.
    pub fn encode(message: &dyn AnyMessage, max_bytes: usize) -> Result<UnaryBody, usize> {
        let mut encoded = Vec::new();
        append_message(message, max_bytes, &mut encoded)?;
        Ok(UnaryBody { message: Some(encoded.into()), has_ended: false })
    }
}

impl http_body::Body for UnaryBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<NextFrame> {
        if let Some(message) = self.message.take() {
            return Poll::Ready(Some(Ok(Frame::data(message))));
        }
        if std::mem::replace(&mut self.has_ended, true) {
            return Poll::Ready(None);
        }
        // With room for `grpc-message`, which the server adds.
        let mut trailers = HeaderMap::with_capacity(2);
        trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The message, or the bytes that are left to tonic.
    async fn read(frames: &[&'static [u8]]) -> Result<Bytes, Vec<u8>> {
        let frames = frames.iter().map(|data| Some(Ok(Frame::data(Bytes::from_static(data)))));
        let body = Body::new(ReplayBody { frames: frames.collect(), rest: Body::empty() });
        let mut body = match read_message(body, 2).await {
            Ok(message) => return Ok(message),
            Err(body) => body,
        };
        let mut bytes = Vec::new();
        while let Some(data) = data(&next_frame(&mut body).await) {
            bytes.extend(data);
        }
        Err(bytes)
    }

    #[tokio::test]
    async fn one_whole_message_is_read() {
        assert_eq!(read(&[b"\0\0\0\0\x02ab"]).await, Ok("ab".into()));
        assert_eq!(read(&[b"", b"\0\0\0\0\0", b""]).await, Ok("".into()));
    }

    #[tokio::test]
    async fn any_other_body_is_passed_on_whole() {
        let others: [&[&[u8]]; 7] = [
            &[],
            &[b"\0\0\0"],
            &[b"\x01\0\0\0\x02ab"],
            &[b"\0\0\0\0\x03abc"],
            &[b"\0\0\0\0\x01ab"],
            &[b"\0\0\0\0\x02a", b"b"],
            &[b"\0\0\0\0\x02ab", b"c", b"d"],
        ];
        for frames in others {
            assert_eq!(read(frames).await, Err(frames.concat()));
        }
    }
}
