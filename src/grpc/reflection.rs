//! gRPC's reflection, in both of its versions, so that tools such as `grpcurl` need no `.proto` files.
//!
//! It describes the services of the client port, and needs no login. Its tables are built at the first call.

use std::convert::Infallible;
use std::sync::LazyLock;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use http::{Request, Response};
use tonic::body::Body;
use tonic::server::NamedService;
use tonic_reflection::pb::{v1, v1alpha};
use tonic_reflection::server::Builder;
use tower::Service;
use tower::util::BoxCloneSyncService;

use holdfast_messages::pb::DESCRIPTORS;

/// A request has one name of a symbol or file.
const MAX_REQUEST_BYTES: usize = 16 << 10;

type Server = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

static V1: LazyLock<Server> = LazyLock::new(|| {
    let server = builder().build_v1().expect("the descriptors are valid");
    Server::new(server.max_decoding_message_size(MAX_REQUEST_BYTES))
});
static V1_ALPHA: LazyLock<Server> = LazyLock::new(|| {
    let server = builder().build_v1alpha().expect("the descriptors are valid");
    Server::new(server.max_decoding_message_size(MAX_REQUEST_BYTES))
});

fn builder() -> Builder<'static> {
    let health = tonic_health::pb::FILE_DESCRIPTOR_SET;
    let sets = [DESCRIPTORS, health, v1::FILE_DESCRIPTOR_SET, v1alpha::FILE_DESCRIPTOR_SET];
    let builder = Builder::configure().include_reflection_service(false);
    sets.into_iter().fold(builder, Builder::register_encoded_file_descriptor_set)
}

#[derive(Clone)]
pub struct Reflection<const IS_ALPHA: bool>;

impl<const IS_ALPHA: bool> NamedService for Reflection<IS_ALPHA> {
    const NAME: &'static str = match IS_ALPHA {
        true => v1alpha::server_reflection_server::SERVICE_NAME,
        false => v1::server_reflection_server::SERVICE_NAME,
    };
}

impl<const IS_ALPHA: bool> Service<Request<Body>> for Reflection<IS_ALPHA> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Server::clone(if IS_ALPHA { &V1_ALPHA } else { &V1 }).call(request)
    }
}
