//! The body of a stream of responses, with a new buffer for each frame.
//!
//! tonic keeps one buffer for a stream, which never shrinks. So each watch would keep the memory of the largest
//! response that it has ever sent.
//!
//! Messages that are ready together share a frame, unless the response has the extension [`SeparateFrames`].

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::Map;
use futures::stream::{BoxStream, Empty};
use futures::{FutureExt, Stream, StreamExt};
use http::HeaderMap;
use http_body::Frame;
use prost::Message;
use tonic::body::Body;
use tonic::server::{ServerStreamingService, StreamingService};
use tonic::{Request, Response, Status, Streaming};

use super::YIELD_BYTES;
use super::unary::append_message;

/// Wraps a service so that tonic only decodes its requests. [`attach`] inserts the responses afterwards.
pub struct Detached<S>(pub S);

/// The responses of a call, while tonic has its headers.
struct Responses<T>(Arc<Mutex<Option<Messages<T>>>>);

type Messages<T> = BoxStream<'static, Result<T, Status>>;

impl<T> Clone for Responses<T> {
    fn clone(&self) -> Responses<T> {
        Responses(self.0.clone())
    }
}

/// An extension of a response, for clients that read only one message from each frame.
#[derive(Clone)]
pub struct SeparateFrames<T> {
    /// Messages have a frame each until this is true for one. Those after it may share frames.
    pub until: fn(&T) -> bool,
}

type Started<S> = Result<Response<S>, Status>;
type NoResponses<T> = Empty<Result<T, Status>>;
type Detaching<F, S, T> = Map<F, fn(Started<S>) -> Started<NoResponses<T>>>;

fn detach<T: 'static, S>(started: Started<S>) -> Started<NoResponses<T>>
where
    S: Stream<Item = Result<T, Status>> + Send + 'static,
{
    let (metadata, responses, mut extensions) = started?.into_parts();
    extensions.insert(Responses(Arc::new(Mutex::new(Some(responses.boxed())))));
    Ok(Response::from_parts(metadata, futures::stream::empty(), extensions))
}

impl<U, S> ServerStreamingService<U> for Detached<S>
where
    S: ServerStreamingService<U, Response: 'static, ResponseStream: Send + 'static>,
{
    type Response = S::Response;
    type ResponseStream = NoResponses<S::Response>;
    type Future = Detaching<S::Future, S::ResponseStream, S::Response>;

    fn call(&mut self, request: Request<U>) -> Self::Future {
        self.0.call(request).map(detach)
    }
}

impl<U, S> StreamingService<U> for Detached<S>
where
    S: StreamingService<U, Response: 'static, ResponseStream: Send + 'static>,
{
    type Response = S::Response;
    type ResponseStream = NoResponses<S::Response>;
    type Future = Detaching<S::Future, S::ResponseStream, S::Response>;

    fn call(&mut self, request: Request<Streaming<U>>) -> Self::Future {
        self.0.call(request).map(detach)
    }
}

/// Gives `response` the messages of its [`Detached`] service, each of `max_bytes` at most.
pub fn attach<T: Message + 'static>(
    mut response: http::Response<Body>,
    max_bytes: usize,
) -> http::Response<Body> {
    if let Some(Responses::<T>(responses)) = response.extensions_mut().remove() {
        let messages = responses.lock().unwrap_or_else(PoisonError::into_inner).take();
        let separate = response.extensions_mut().remove();
        *response.body_mut() =
            Body::new(StreamBody { messages, separate, status: None, max_bytes });
    }
    response
}

struct StreamBody<T> {
    /// `None` after the last one.
    messages: Option<BoxStream<'static, Result<T, Status>>>,
    /// `None` once messages may share a frame.
    separate: Option<SeparateFrames<T>>,
    /// The status, between the last message and the trailers.
    status: Option<Status>,
    max_bytes: usize,
}

impl<T: Message> http_body::Body for StreamBody<T> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let mut frame = Vec::new();
        let full_bytes = if this.separate.is_some() { 1 } else { YIELD_BYTES };
        while frame.len() < full_bytes
            && let Some(messages) = &mut this.messages
            && let Poll::Ready(next) = messages.poll_next_unpin(context)
        {
            let appended = next.unwrap_or_else(|| Err(Status::ok(""))).and_then(|message| {
                this.separate.take_if(|separate| (separate.until)(&message));
                append_message(&message, this.max_bytes, &mut frame)
                    .map_err(|bytes| super::too_large(bytes, this.max_bytes))
            });
            if let Err(status) = appended {
                (this.messages, this.status) = (None, Some(status));
            }
        }
        if !frame.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(frame.into()))));
        }
        if this.messages.is_some() {
            return Poll::Pending;
        }
        Poll::Ready(this.status.take().map(|status| {
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.messages.is_none() && self.status.is_none()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use http_body::Body as _;

    use super::*;

    /// The number of messages in each frame, if the messages 1 to 5 are ready at once.
    async fn messages_per_frame(separate: Option<SeparateFrames<u32>>) -> Vec<usize> {
        let messages = Some(futures::stream::iter((1..=5).map(Ok)).boxed());
        let mut body = StreamBody { messages, separate, status: None, max_bytes: usize::MAX };
        let mut counts = Vec::new();
        while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
            // The prefix, a tag and a number.
            counts.extend(frame.unwrap().data_ref().map(|data| data.len() / 7));
        }
        counts
    }

    #[tokio::test]
    async fn messages_share_a_frame_only_after_the_separate_ones() {
        assert_eq!(messages_per_frame(None).await, [5]);
        assert_eq!(messages_per_frame(Some(SeparateFrames { until: |_| false })).await, [1; 5]);
        assert_eq!(
            messages_per_frame(Some(SeparateFrames { until: |it| *it == 2 })).await,
            [1, 1, 3]
        );
    }
}
