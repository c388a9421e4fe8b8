//! The body of a stream of responses, with a new buffer for each frame.
//!
//! tonic keeps one buffer for a stream, which never shrinks. So each watch would keep the memory of the largest
//! response that it has ever sent.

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
        *response.body_mut() = Body::new(StreamBody { messages, status: None, max_bytes });
    }
    response
}

struct StreamBody<T> {
    /// `None` after the last one.
    messages: Option<BoxStream<'static, Result<T, Status>>>,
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
        while frame.len() < YIELD_BYTES
            && let Some(messages) = &mut this.messages
            && let Poll::Ready(next) = messages.poll_next_unpin(context)
        {
            let appended = next.unwrap_or_else(|| Err(Status::ok(""))).and_then(|message| {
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
