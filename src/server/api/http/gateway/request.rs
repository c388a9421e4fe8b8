//! Converts a JSON request into the corresponding gRPC call.

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::header::{AUTHORIZATION, CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Version};
use tokio::time::Instant;
use tonic::Status;

use holdfast_etcd_api::fence::{FENCE, FENCE_BINARY, SHARED_FENCE, SHARED_FENCE_BINARY};
use holdfast_etcd_api::numbered::WRITE;
use holdfast_grpc::call_metrics::timeout;
use holdfast_grpc::connection::call_memory;
use holdfast_grpc::large;
use holdfast_grpc::status;
use holdfast_lock::etcd::service::{LABEL, OWNER};

use super::MAX_INLINE_BYTES;
use super::documents::Documents;
use super::read::read;
use holdfast_messages::pb::schema::Method;

/// The prefix of headers that become metadata of the call.
const METADATA: &str = "grpc-metadata-";

const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The size of a message's prefix: the compression flag, which is not set, and the length.
const PREFIX_BYTES: usize = 5;

/// Returns the client's deadline.
///
/// # Errors
///
/// If the timeout header is invalid.
pub fn deadline(headers: &HeaderMap) -> Result<Option<Instant>, Status> {
    let Some(text) = headers.get(&TIMEOUT) else { return Ok(None) };
    let timeout = timeout(text.as_bytes()).ok_or_else(|| status::malformed_timeout(text))?;
    Ok(Instant::now().checked_add(timeout))
}

/// Converts `request` into a call of `method`. For a streaming method, further messages follow while the body
/// arrives.
///
/// # Errors
///
/// If the first message is invalid or too large.
pub async fn read_call(
    method: &'static Method,
    request: Request<Body>,
    max_json_bytes: usize,
) -> Result<Request<tonic::body::Body>, Status> {
    let (mut head, body) = request.into_parts();
    let mut documents = Documents::new(body, max_json_bytes).within(call_memory(&head.extensions));
    let first = match documents.next().await {
        Some(document) => Some(frame(method, document?).await?),
        // An empty body means an empty message, or a stream without messages.
        None if method.client_streaming => None,
        None => Some(Bytes::from_static(&[0; PREFIX_BYTES])),
    };
    let body = if method.client_streaming {
        let rest = stream::unfold(documents, async |mut documents| {
            Some((next_frame(method, &mut documents).await?, documents))
        });
        Body::from_stream(stream::iter(first.map(Ok)).chain(rest))
    } else {
        documents.finish().await?;
        Body::from(first.unwrap_or_default())
    };
    head.method = http::Method::POST;
    head.version = Version::HTTP_2;
    let path = format!("/{}/{}", method.service, method.name);
    head.uri = path.parse().expect("method names are valid in a path");
    head.headers = metadata(&head.headers);
    Ok(Request::from_parts(head, tonic::body::Body::new(body)))
}

async fn next_frame(
    method: &'static Method,
    documents: &mut Documents,
) -> Option<Result<Bytes, Status>> {
    let document = match documents.next().await? {
        Ok(document) => document,
        Err(error) => return Some(Err(error)),
    };
    match frame(method, document).await {
        Ok(frame) => Some(Ok(frame)),
        // As in etcd, an invalid message ends the requests but not the responses.
        Err(_) => documents.finish().await.err().map(Err),
    }
}

/// Converts the HTTP headers into metadata of the call.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA) {
            // The transport sets these headers itself.
            Some(name) if name.starts_with("grpc-") => continue,
            Some(name) => HeaderName::from_bytes(name.as_bytes()).ok(),
            None if [
                FENCE,
                FENCE_BINARY,
                SHARED_FENCE,
                SHARED_FENCE_BINARY,
                OWNER,
                LABEL,
                WRITE,
            ]
            .contains(&name.as_str()) =>
            {
                Some(name.clone())
            }
            None => [AUTHORIZATION, TIMEOUT].into_iter().find(|passed| passed == name),
        };
        if let Some(name) = name {
            metadata.append(name, value.clone());
        }
    }
    metadata.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    metadata.insert(TE, HeaderValue::from_static("trailers"));
    metadata
}

/// Converts `document` into an encoded message with its prefix.
async fn frame(method: &'static Method, document: Bytes) -> Result<Bytes, Status> {
    let is_small = document.len() <= MAX_INLINE_BYTES;
    let frame = move || {
        super::misread::check(method, &document).map_err(status::bad_request)?;
        let mut frame = vec![0; PREFIX_BYTES];
        read(method.input, &document, &mut frame).map_err(status::malformed_json)?;
        let length = u32::try_from(frame.len() - PREFIX_BYTES).expect("the JSON is bounded");
        frame[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
        Ok(frame.into())
    };
    if is_small { frame() } else { large::run(move |_| frame()).await? }
}
