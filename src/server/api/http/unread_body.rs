//! Responses to HTTP requests whose body no handler has read.
//!
//! A server may answer before the request has ended, and then reset the HTTP/2 stream. curl 7.88 reports that
//! reset as an error and drops the response. So the rest of a short body is received before the response is sent.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::Response;
use bytes::Bytes;
use futures::StreamExt;
use http_body::Frame;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The maximum number of bytes that are received and discarded. If the body is longer, the response is sent at once
/// and the rest of the body is rejected. Go's HTTP server has the same limit.
const MAX_DISCARDED_BYTES: usize = 256 << 10;
/// The maximum time to wait for the rest of the body.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// Delays the responses of `routes` until the rest of the request's body has arrived.
pub fn discard(routes: Router) -> Router {
    routes.layer(middleware::from_fn(async |request: Request, next: Next| -> Response {
        let (head, body) = request.into_parts();
        if body.is_end_stream() {
            return next.run(Request::from_parts(head, body)).await;
        }
        let (sender, mut unread) = oneshot::channel();
        let body = Body::new(ReturnedBody { body, unread: Some(sender) });
        let response = next.run(Request::from_parts(head, body)).await;
        // The handler of a stream still owns the body.
        if let Ok(rest) = unread.try_recv() {
            // Send the response even if the client is slow or has disconnected.
            _ = timeout(MAX_WAIT, receive(rest)).await;
        }
        response
    }))
}

async fn receive(body: Body) {
    let mut data = body.into_data_stream();
    let mut received_bytes = 0;
    while let Some(Ok(part)) = data.next().await {
        received_bytes += part.len();
        if received_bytes > MAX_DISCARDED_BYTES {
            break;
        }
    }
}

/// Sends the rest of the body to `unread` when it is dropped before its end.
struct ReturnedBody {
    body: Body,
    unread: Option<oneshot::Sender<Body>>,
}

impl HttpBody for ReturnedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if !matches!(frame, Some(Ok(_))) {
            self.unread = None;
        }
        Poll::Ready(frame)
    }

    holdfast_base::delegate_to_body!();
}

impl Drop for ReturnedBody {
    fn drop(&mut self) {
        if let Some(unread) = self.unread.take() {
            // The send fails if the connection was closed, which does not matter.
            _ = unread.send(std::mem::take(&mut self.body));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::routing::any;
    use futures::stream;
    use tower::ServiceExt;

    use super::*;

    /// Returns how many parts of a request's body were received when the response was ready.
    async fn parts_taken(parts: usize, part_bytes: usize) -> usize {
        let taken = Arc::new(AtomicUsize::new(0));
        let counter = taken.clone();
        let body = Body::from_stream(stream::iter(0..parts).map(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
            Ok::<_, Infallible>(vec![0; part_bytes])
        }));
        let routes = discard(Router::new().route("/", any(async || "refused")));
        let response = routes.oneshot(Request::post("/").body(body).unwrap()).await.unwrap();
        let text = axum::body::to_bytes(response.into_body(), 100).await.unwrap();
        assert_eq!(text, "refused");
        taken.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn response_waits_for_the_rest_of_a_short_body_only() {
        assert_eq!(parts_taken(3, 1_000).await, 3);
        assert_eq!(parts_taken(1_000, 100 << 10).await, 3);
    }

    #[tokio::test]
    async fn response_of_a_stream_does_not_wait_for_the_end_of_its_requests() {
        let echo = any(async |request: Request| Response::new(request.into_body()));
        let requests = stream::iter([Ok::<_, Infallible>("first")]).chain(stream::pending());
        let request = Request::post("/").body(Body::from_stream(requests)).unwrap();
        let response = discard(Router::new().route("/", echo)).oneshot(request).await.unwrap();
        let first = response.into_body().into_data_stream().next().await.unwrap().unwrap();
        assert_eq!(first, "first");
    }
}
