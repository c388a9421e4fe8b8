//! Receipts: a member reports that the bytes of a large message are arriving.
//!
//! The sender cannot see that, because buffers on the way take a megabyte at once. On a slow link it would receive
//! nothing for many seconds, consider the stream or the connection dead, and send the same message again. A caller
//! asks for receipts in its metadata, so members of earlier releases neither send nor receive any.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::{Stream, StreamExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Status};

use crate::mutant;
use crate::pb::peer::Frame;

const RECEIPTS_KEY: &str = "holdfast-receipts";
/// The time between two receipts.
const INTERVAL: Duration = Duration::from_millis(250);
/// Smaller pieces are whole messages, or the end of one. They cause no receipt, so an idle cluster sends none.
const MIN_PIECE_BYTES: usize = 1 << 10;

/// A call with the stream `messages`, whose responses include receipts.
pub(crate) fn request<T>(messages: T) -> Request<T> {
    let mut request = Request::new(messages);
    request.metadata_mut().insert(RECEIPTS_KEY, AsciiMetadataValue::from_static("1"));
    request
}

/// Reports the pieces of a request's body to [`for_request`].
pub(super) struct Arrivals(mpsc::Sender<()>);

/// The other end of [`Arrivals`], as an extension of the request.
#[derive(Clone)]
struct Arrived(Arc<Mutex<Option<mpsc::Receiver<()>>>>);

impl Arrivals {
    /// `None` unless the caller has asked for receipts.
    pub fn watch<B>(request: &mut http::Request<B>) -> Option<Arrivals> {
        request.headers().get(RECEIPTS_KEY).filter(|_| !mutant::is("receipts-unsent"))?;
        let (sender, receiver) = mpsc::channel(1);
        request.extensions_mut().insert(Arrived(Arc::new(Mutex::new(Some(receiver)))));
        Some(Arrivals(sender))
    }

    pub fn on_piece(&self, bytes: usize) {
        if bytes >= MIN_PIECE_BYTES {
            // Fails if a receipt is due already.
            let _ = self.0.try_send(());
        }
    }
}

/// The receipts to send among the responses to `request`. They end when its body is dropped.
pub(crate) fn for_request<T>(
    request: &Request<T>,
) -> impl Stream<Item = Result<Frame, Status>> + use<T> {
    let arrived = request.extensions().get::<Arrived>();
    let arrived = arrived.and_then(|it| it.0.lock().unwrap_or_else(PoisonError::into_inner).take());
    futures::stream::iter(arrived).flat_map(ReceiverStream::new).then(|()| async {
        tokio::time::sleep(INTERVAL).await;
        Ok(Frame { receipt: true, ..Frame::default() })
    })
}
