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
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use tonic::body::Body;
use tonic::codegen::StdError;
use tower::Service;

use super::gate::{CountedResponse, GateFuture};
use super::request_head::is_grpc;

/// A call in a gated service. All generated servers return the same type.
pub type GatedCall = GateFuture<BoxFuture<'static, Result<Response<Body>, Infallible>>>;

/// The gRPC services of a port.
pub trait Services: Send + Sync + 'static {
    /// Passes `request` to the service `name`, or returns it if there is no such service.
    fn call(&self, name: &str, request: Request<Body>) -> Result<GatedCall, Box<Request<Body>>>;
}

/// All services of a port.
pub struct Dispatch<S> {
    services: Arc<S>,
    http: Router,
}

impl<S> Dispatch<S> {
    pub fn new(services: Arc<S>, http: Router) -> Dispatch<S> {
        Dispatch { services, http }
    }
}

// A derived implementation would require that the services can be cloned.
impl<S> Clone for Dispatch<S> {
    fn clone(&self) -> Dispatch<S> {
        Dispatch { services: self.services.clone(), http: self.http.clone() }
    }
}

/// The name of the service in `/SERVICE/METHOD`.
fn service_name(path: &str) -> Option<&str> {
    path.strip_prefix('/')?.split_once('/').map(|(service, _)| service)
}

impl<S: Services> Service<Request<Body>> for Dispatch<S> {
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
    Grpc(GatedCall),
    Http(Pin<Box<RouteFuture<Infallible>>>),
}

impl Future for ResponseFuture {
    type Output = Result<Response<ResponseBody>, Infallible>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(match self.get_mut() {
            ResponseFuture::Grpc(call) => {
                ready!(Pin::new(call).poll(context)).map(|it| it.map(ResponseBody::Grpc))
            }
            ResponseFuture::Http(call) => {
                ready!(call.as_mut().poll(context)).map(|it| it.map(ResponseBody::Http))
            }
        })
    }
}

/// The response body of a call.
pub enum ResponseBody {
    Grpc(CountedResponse),
    Http(axum::body::Body),
}

impl Default for ResponseBody {
    fn default() -> ResponseBody {
        ResponseBody::Http(axum::body::Body::empty())
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        Poll::Ready(match self.get_mut() {
            ResponseBody::Grpc(body) => {
                ready!(Pin::new(body).poll_frame(context)).map(|frame| frame.map_err(Into::into))
            }
            ResponseBody::Http(body) => {
                ready!(Pin::new(body).poll_frame(context)).map(|frame| frame.map_err(Into::into))
            }
        })
    }

    fn is_end_stream(&self) -> bool {
        match self {
            ResponseBody::Grpc(body) => body.is_end_stream(),
            ResponseBody::Http(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            ResponseBody::Grpc(body) => body.size_hint(),
            ResponseBody::Http(body) => body.size_hint(),
        }
    }
}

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
