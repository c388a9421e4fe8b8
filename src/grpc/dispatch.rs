//! Dispatches each gRPC call to the service in its path, and all other requests to plain HTTP.
//!
//! A general router would compare each path with all known patterns, and allocate another box for the call and its
//! bodies. That adds about 5% to the cost of a small call.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::Router;
use axum::routing::future::RouteFuture;
use http::{Request, Response};
use http_body_util::Either;
use tonic::body::Body;
use tower::Service;

use super::gate::{CountedResponse, GateFuture};
use super::request_head::is_grpc;

/// The gRPC services of a port.
pub trait Services: Send + Sync + 'static {
    /// Passes `request` to the service `name`, or returns it if there is no such service.
    fn call(&self, name: &str, request: Request<Body>) -> Result<GateFuture, Box<Request<Body>>>;
}

/// All services of a port.
#[derive(Clone)]
pub struct Dispatch {
    pub services: Arc<dyn Services>,
    pub http: Router,
}

/// The name of the service in `/SERVICE/METHOD`.
fn service_name(path: &str) -> Option<&str> {
    path.strip_prefix('/')?.split_once('/').map(|(service, _)| service)
}

impl Service<Request<Body>> for Dispatch {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // The generated servers and the router are always ready.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        // Cloning the URI is cheap, and the request cannot be moved while it is borrowed.
        let uri = request.uri().clone();
        // Our own services have the same paths in JSON.
        let is_json = |name: &str| name.starts_with("holdfast.") && !is_grpc(request.headers());
        let result = match service_name(uri.path()).filter(|name| !is_json(name)) {
            Some(name) => self.services.call(name, request),
            None => Err(Box::new(request)),
        };
        match result {
            Ok(call) => ResponseFuture::Grpc(call),
            Err(request) => {
                let request = request.map(axum::body::Body::new);
                ResponseFuture::Http(Box::pin(self.http.call(request)))
            }
        }
    }
}

/// The future response of a [`Dispatch`].
pub enum ResponseFuture {
    Grpc(GateFuture),
    Http(Pin<Box<RouteFuture<Infallible>>>),
}

impl Future for ResponseFuture {
    type Output = Result<Response<ResponseBody>, Infallible>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(match self.get_mut() {
            ResponseFuture::Grpc(call) => {
                ready!(Pin::new(call).poll(context)).map(|it| it.map(Either::Left))
            }
            ResponseFuture::Http(call) => {
                ready!(call.as_mut().poll(context)).map(|it| it.map(Either::Right))
            }
        })
    }
}

/// The response body of a call.
pub type ResponseBody = Either<CountedResponse, axum::body::Body>;

#[cfg(test)]
mod tests {
    use super::service_name;

    #[test]
    fn only_a_path_of_two_parts_names_a_service() {
        assert_eq!(service_name("/etcdserverpb.KV/Put"), Some("etcdserverpb.KV"));
        assert_eq!(service_name("/etcdserverpb.KV/Put/more"), Some("etcdserverpb.KV"));
        assert_eq!(service_name("/etcdserverpb.KV"), None);
        assert_eq!(service_name("*"), None);
        assert_eq!(service_name(""), None);
    }
}
