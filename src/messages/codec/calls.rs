//! Unary calls that share one copy of tonic's code.
//!
//! tonic's code for a call is generic over its request and its response, and this program has more than a
//! hundred combinations. [`Server`] and [`Client`] replace tonic's types of the same name in the generated code
//! (`build.rs`). They convert messages at the edge, so that tonic only handles bytes:
//!
//! ```text
//! frames -> tonic -> Bytes -> request -> service -> response -> Box<dyn AnyMessage> -> tonic -> frames
//! ```
//!
//! The server answers the most common form of a call without tonic ([`unary`]). Streams are decoded by tonic's generic
//! code, and encoded by [`stream`].

use std::marker::PhantomData;

use bytes::{Buf, Bytes};
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, TryFutureExt};
use http::uri::PathAndQuery;
use http::{Uri, header};
use http_body::Body as HttpBody;
use prost::Message;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codec::{
    BufferSettings, Codec, CompressionEncoding, DecodeBuf, Decoder, EncodeBuf, Encoder, Streaming,
};
use tonic::codegen::{EnabledCompressionEncodings, StdError};
use tonic::metadata::MetadataMap;
use tonic::server::{ServerStreamingService, StreamingService, UnaryService};
use tonic::{Extensions, Request, Response, Status};

use super::stream::{self, Detached};
use super::unary::{self, UnaryBody};
use super::{AnyMessage, LeanCodec, buffers};

const ENCODING: header::HeaderName = header::HeaderName::from_static("grpc-encoding");
/// tonic's limit for a request to a service that sets none.
const DEFAULT_DECODED_BYTES: usize = 4 << 20;

type BoxedMessage = Box<dyn AnyMessage + Send + Sync>;

/// Passes the bytes of a message on unchanged.
struct RawCodec;

impl Codec for RawCodec {
    type Encode = BoxedMessage;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = BoxedMessage;
    type Error = Status;

    fn encode(&mut self, message: BoxedMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_into(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

/// Returns the same error as tonic's own codec.
fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// The compression and the size limits of a service.
#[derive(Clone, Copy, Default)]
struct Limits {
    accepted: EnabledCompressionEncodings,
    sent: EnabledCompressionEncodings,
    decoded_bytes: Option<usize>,
    encoded_bytes: Option<usize>,
}

impl Limits {
    fn max_encoded_bytes(self) -> usize {
        self.encoded_bytes.unwrap_or(u32::MAX as usize)
    }

    fn apply<C: Codec>(self, codec: C) -> tonic::server::Grpc<C> {
        tonic::server::Grpc::new(codec)
            .apply_compression_config(self.accepted, self.sent)
            .apply_max_message_size_config(self.decoded_bytes, self.encoded_bytes)
    }
}

/// Answers calls of a generated service. Has the methods of [`tonic::server::Grpc`].
pub struct Server<C> {
    codec: PhantomData<C>,
    limits: Limits,
}

impl<T, U> Server<LeanCodec<T, U>>
where
    T: Message + Send + Sync + 'static,
    U: Message + Default + Send + 'static,
{
    pub fn new(_codec: LeanCodec<T, U>) -> Self {
        Server { codec: PhantomData, limits: Limits::default() }
    }

    #[must_use]
    pub fn apply_compression_config(
        mut self,
        accepted: EnabledCompressionEncodings,
        sent: EnabledCompressionEncodings,
    ) -> Self {
        (self.limits.accepted, self.limits.sent) = (accepted, sent);
        self
    }

    #[must_use]
    pub fn apply_max_message_size_config(
        mut self,
        decoded_bytes: Option<usize>,
        encoded_bytes: Option<usize>,
    ) -> Self {
        (self.limits.decoded_bytes, self.limits.encoded_bytes) = (decoded_bytes, encoded_bytes);
        self
    }

    pub fn unary<S, B>(
        &mut self,
        mut service: S,
        request: http::Request<B>,
    ) -> impl Future<Output = http::Response<Body>> + Send + use<S, B, T, U>
    where
        S: UnaryService<U, Response = T> + Send + 'static,
        S::Future: Send + 'static,
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<StdError> + Send,
    {
        let limits = self.limits;
        let mut call = move |request: Request<Bytes>| {
            let (metadata, extensions, bytes) = request.into_parts();
            Ok(service.call(Request::from_parts(metadata, extensions, decode(bytes)?)))
        };
        let mut request = request.map(Body::new);
        async move {
            let Some(message) = read_unary(limits, &mut request).await else {
                let boxed = |it: Response<T>| it.map(|message| Box::new(message) as BoxedMessage);
                let call = move |request| match call(request) {
                    Ok(response) => response.map_ok(boxed).boxed(),
                    Err(status) => futures::future::err(status).boxed(),
                };
                return serve_by_tonic(limits, Call(Box::new(call)), request).await;
            };
            let response = match call(Request::from_http(request.map(|_| message))) {
                Ok(response) => response.await,
                Err(status) => Err(status),
            };
            let encoded = response.and_then(|response| {
                let (metadata, message, extensions) = response.into_parts();
                encode(metadata, &message, extensions, limits)
            });
            encoded.unwrap_or_else(Status::into_http)
        }
    }

    pub async fn server_streaming<S, B>(
        &mut self,
        service: S,
        request: http::Request<B>,
    ) -> http::Response<Body>
    where
        S: ServerStreamingService<U, Response = T>,
        S::ResponseStream: Send + 'static,
        B: HttpBody + Send + 'static,
        B::Error: Into<StdError> + Send,
    {
        let mut grpc = self.limits.apply(LeanCodec::default());
        let response = grpc.server_streaming(Detached(service), request).await;
        stream::attach::<T>(response, self.limits.max_encoded_bytes())
    }

    pub async fn streaming<S, B>(
        &mut self,
        service: S,
        request: http::Request<B>,
    ) -> http::Response<Body>
    where
        S: StreamingService<U, Response = T> + Send,
        S::ResponseStream: Send + 'static,
        B: HttpBody + Send + 'static,
        B::Error: Into<StdError> + Send,
    {
        let mut grpc = self.limits.apply(LeanCodec::default());
        let response = grpc.streaming(Detached(service), request).await;
        stream::attach::<T>(response, self.limits.max_encoded_bytes())
    }
}

/// Takes the message of a request in the common form. Any other request stays whole.
async fn read_unary(limits: Limits, request: &mut http::Request<Body>) -> Option<Bytes> {
    // An unknown encoding is an error even if the message is not compressed.
    if request.headers().get(ENCODING).is_some_and(|encoding| encoding != "identity") {
        return None;
    }
    let max_bytes = limits.decoded_bytes.unwrap_or(DEFAULT_DECODED_BYTES);
    let read = unary::read_message(std::mem::take(request.body_mut()), max_bytes).await;
    read.map_err(|body| *request.body_mut() = body).ok()
}

/// Boxed to keep the future of the common call small.
fn serve_by_tonic(
    limits: Limits,
    call: Call,
    request: http::Request<Body>,
) -> BoxFuture<'static, http::Response<Body>> {
    async move { limits.apply(RawCodec).unary(call, request).await }.boxed()
}

fn encode(
    metadata: MetadataMap,
    message: &dyn AnyMessage,
    extensions: Extensions,
    limits: Limits,
) -> Result<http::Response<Body>, Status> {
    let max_bytes = limits.max_encoded_bytes();
    let body = UnaryBody::encode(message, max_bytes)
        .map_err(|bytes| super::too_large(bytes, max_bytes))?;
    let mut response = http::Response::new(Body::new(body));
    *response.extensions_mut() = extensions;
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    Ok(response)
}

type ResponseFuture = BoxFuture<'static, Result<Response<BoxedMessage>, Status>>;

struct Call(Box<dyn FnMut(Request<Bytes>) -> ResponseFuture + Send>);

impl UnaryService<Bytes> for Call {
    type Response = BoxedMessage;
    type Future = ResponseFuture;

    fn call(&mut self, request: Request<Bytes>) -> ResponseFuture {
        (self.0)(request)
    }
}

/// Makes calls of a generated client. Has the methods of [`tonic::client::Grpc`].
#[derive(Debug, Clone)]
pub struct Client<S> {
    grpc: tonic::client::Grpc<S>,
}

impl<S> Client<S> {
    pub fn new(service: S) -> Self {
        Client { grpc: tonic::client::Grpc::new(service) }
    }

    pub fn with_origin(service: S, origin: Uri) -> Self {
        Client { grpc: tonic::client::Grpc::with_origin(service, origin) }
    }

    #[must_use]
    pub fn send_compressed(self, encoding: CompressionEncoding) -> Self {
        Client { grpc: self.grpc.send_compressed(encoding) }
    }

    #[must_use]
    pub fn accept_compressed(self, encoding: CompressionEncoding) -> Self {
        Client { grpc: self.grpc.accept_compressed(encoding) }
    }

    #[must_use]
    pub fn max_decoding_message_size(self, bytes: usize) -> Self {
        Client { grpc: self.grpc.max_decoding_message_size(bytes) }
    }

    #[must_use]
    pub fn max_encoding_message_size(self, bytes: usize) -> Self {
        Client { grpc: self.grpc.max_encoding_message_size(bytes) }
    }
}

impl<S> Client<S>
where
    S: GrpcService<Body>,
    S::ResponseBody: HttpBody + Send + 'static,
    <S::ResponseBody as HttpBody>::Error: Into<StdError>,
{
    pub async fn ready(&mut self) -> Result<(), S::Error> {
        self.grpc.ready().await
    }

    pub async fn unary<T, U>(
        &mut self,
        request: Request<T>,
        path: PathAndQuery,
        _codec: LeanCodec<T, U>,
    ) -> Result<Response<U>, Status>
    where
        T: Message + Send + Sync + 'static,
        U: Message + Default + Send + Sync + 'static,
    {
        let request = request.map(|message| Box::new(message) as BoxedMessage);
        let (metadata, bytes, extensions) =
            self.grpc.unary(request, path, RawCodec).await?.into_parts();
        Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
    }

    pub async fn server_streaming<T, U>(
        &mut self,
        request: Request<T>,
        path: PathAndQuery,
        codec: LeanCodec<T, U>,
    ) -> Result<Response<Streaming<U>>, Status>
    where
        T: Message + Send + Sync + 'static,
        U: Message + Default + Send + Sync + 'static,
    {
        self.grpc.server_streaming(request, path, codec).await
    }

    pub async fn streaming<R, T, U>(
        &mut self,
        request: Request<R>,
        path: PathAndQuery,
        codec: LeanCodec<T, U>,
    ) -> Result<Response<Streaming<U>>, Status>
    where
        R: Stream<Item = T> + Send + 'static,
        T: Message + Send + Sync + 'static,
        U: Message + Default + Send + Sync + 'static,
    {
        self.grpc.streaming(request, path, codec).await
    }
}
