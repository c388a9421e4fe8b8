//! Receipts: a member reports that the bytes of a large message are arriving.
//!
//! The sender cannot see that, because buffers on the way take a megabyte at once. On a slow link it would receive
//! nothing for many seconds, consider the stream or the connection dead, and send the same message again. A caller
//! asks for receipts in its metadata.
//!
//! A receipt also reports whether one message has been arriving for long. Then the link is what delays commits, and
//! calls do not time out ([`SlowTransfers`]).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{Stream, StreamExt};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Status};

use holdfast_base::mutant;
use holdfast_base::sync::locked;
use holdfast_messages::pb::peer::Frame;

const RECEIPTS_KEY: &str = "holdfast-receipts";
/// The time between two receipts.
const INTERVAL: Duration = Duration::from_millis(250);
/// Smaller pieces are whole messages, or the end of one. They cause no receipt, so an idle cluster sends none.
const MIN_PIECE_BYTES: usize = 1 << 10;
/// The header of a gRPC message: a flag, and the length in four bytes.
const HEADER_BYTES: usize = 5;

/// When entries or proposals were last seen on a link that needs long for a single message.
#[derive(Debug, Default)]
pub struct SlowTransfers(Mutex<Option<Instant>>);

impl SlowTransfers {
    /// Call this with receipts, sent or received, and with the leader's appends.
    pub fn observe(&self, frame: &Frame) {
        if frame.slow {
            *locked(&self.0) = Some(Instant::now());
        }
    }

    /// The time since then. `None` if there was no such transfer.
    pub fn age(&self) -> Option<Duration> {
        locked(&self.0).map(|at| at.elapsed())
    }

    pub fn is_active(&self) -> bool {
        self.age().is_some_and(|age| age < 2 * INTERVAL)
    }
}

/// A call with the stream `messages`, whose responses include receipts.
pub fn request<T>(messages: T) -> Request<T> {
    let mut request = Request::new(messages);
    request.metadata_mut().insert(RECEIPTS_KEY, AsciiMetadataValue::from_static("1"));
    request
}

pub(super) fn are_accepted<T>(request: &Request<T>) -> bool {
    request.metadata().contains_key(RECEIPTS_KEY)
}

/// Reports the pieces of a request's body to [`for_request`].
pub(super) struct Arrivals {
    /// Carries whether the piece belongs to a slow message.
    pieces: mpsc::Sender<bool>,
    /// The part of the next header that has arrived.
    header: Vec<u8>,
    /// What the present message lacks, and since when it has been incomplete.
    missing_bytes: usize,
    incomplete_since: Option<Instant>,
}

/// The other end of [`Arrivals`], as an extension of the request.
#[derive(Clone)]
struct Arrived(Arc<Mutex<Option<mpsc::Receiver<bool>>>>);

impl Arrivals {
    /// `None` unless the caller has asked for receipts.
    pub fn watch<B>(request: &mut http::Request<B>) -> Option<Arrivals> {
        if mutant::is("receipts-unsent") {
            return None;
        }
        request.headers().get(RECEIPTS_KEY)?;
        let (pieces, receiver) = mpsc::channel(1);
        request.extensions_mut().insert(Arrived(Arc::new(Mutex::new(Some(receiver)))));
        Some(Arrivals { pieces, header: Vec::new(), missing_bytes: 0, incomplete_since: None })
    }

    pub fn on_piece(&mut self, mut piece: &[u8]) {
        if piece.len() >= MIN_PIECE_BYTES {
            let is_slow = self.incomplete_since.is_some_and(|since| since.elapsed() >= INTERVAL);
            // Fails if a receipt is due already.
            let _ = self.pieces.try_send(is_slow);
        }
        while let Some(rest) = piece.get(self.missing_bytes..) {
            (self.missing_bytes, self.incomplete_since) = (0, None);
            let count = rest.len().min(HEADER_BYTES - self.header.len());
            self.header.extend_from_slice(&rest[..count]);
            let [_, a, b, c, d] = self.header[..] else { return };
            self.header.clear();
            (self.missing_bytes, piece) =
                (u32::from_be_bytes([a, b, c, d]) as usize, &rest[count..]);
        }
        self.missing_bytes -= piece.len();
        self.incomplete_since.get_or_insert_with(Instant::now);
    }
}

/// The receipts to send among the responses to `request`. They end when its body is dropped.
pub fn for_request<T>(request: &Request<T>) -> impl Stream<Item = Result<Frame, Status>> + use<T> {
    let arrived = request.extensions().get::<Arrived>();
    let arrived = arrived.and_then(|it| locked(&it.0).take());
    futures::stream::iter(arrived).flat_map(ReceiverStream::new).then(|slow| async move {
        tokio::time::sleep(INTERVAL).await;
        Ok(Frame { receipt: true, slow, ..Frame::default() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether each of the pieces counts as slow, if messages of `sizes` arrive in pieces of 2,002 bytes, one for each
    /// receipt.
    async fn slow_pieces(sizes: &[u32]) -> Vec<bool> {
        let message =
            |size: &u32| [&[0][..], &size.to_be_bytes(), &vec![7; *size as usize]].concat();
        let bytes: Vec<u8> = sizes.iter().flat_map(message).collect();
        let mut request = http::Request::builder().header(RECEIPTS_KEY, "1").body(()).unwrap();
        let mut arrivals = Arrivals::watch(&mut request).unwrap();
        let mut receipts = std::pin::pin!(for_request(&Request::from_http(request)));
        let mut slow = Vec::new();
        for piece in bytes.as_chunks::<2_002>().0 {
            arrivals.on_piece(piece);
            slow.push(receipts.next().await.unwrap().unwrap().slow);
        }
        slow
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_message_that_stays_incomplete_is_slow() {
        assert_eq!(slow_pieces(&[1_997; 3]).await, [false; 3]);
        // The header of the third message is split between two pieces.
        let slow = slow_pieces(&[0, 1_990, 6_003, 1_997]).await;
        assert_eq!(slow, [false, false, true, true, false]);
    }
}
