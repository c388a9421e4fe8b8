//! The calls of `/v1/locks`, with the endpoints, TLS and login of any other command.

use std::time::Duration;

use holdfast_client::internal::Channel;
use holdfast_messages::pb::holdfastpb::inspector_client::InspectorClient;
use holdfast_messages::pb::holdfastpb::{RightsRequest, RightsResponse};
use http::header::CONTENT_TYPE;
use http::{Request, StatusCode};
use serde_json::Value;
use tonic::body::Body;
use tonic::{Response, Status};
use tower::ServiceExt;

use crate::cli::client::ClientError;
use crate::cli::client::endpoints::{CALL_TIMEOUT, Endpoints};

/// A response has a few short texts.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// A response that another member would not change.
pub enum Reply {
    Done(Value),
    /// Others hold the lock.
    Busy(Value),
    /// The hold or the wait has ended, for this reason.
    Lost(String),
}

/// Finds a member that responds and accepts the login, within `limit`.
pub async fn reach(endpoints: &mut Endpoints, limit: Duration) -> Result<(), ClientError> {
    endpoints.call_with_attempts_of(CALL_TIMEOUT, limit, rights).await.map(drop)
}

async fn rights(channel: Channel) -> Result<Response<RightsResponse>, Status> {
    InspectorClient::new(channel).rights(RightsRequest {}).await
}

/// Posts to one member after the other, for `limit`. Each has `wait` longer than usual to respond. `fields` is called
/// for each attempt, and must give a request that is harmless to repeat.
pub async fn post(
    endpoints: &mut Endpoints,
    verb: &str,
    fields: impl Fn() -> Value,
    wait: Duration,
    limit: Duration,
) -> Result<Reply, ClientError> {
    let call = |channel| send(channel, verb, fields());
    endpoints.call_with_attempts_of(CALL_TIMEOUT + wait, limit, call).await
}

async fn send(channel: Channel, verb: &str, fields: Value) -> Result<Response<Reply>, Status> {
    let request = Request::post(format!("/v1/locks/{verb}"))
        .header(CONTENT_TYPE, "application/json")
        .body(Body::new(fields.to_string()))
        .expect("a valid request");
    let response = channel.clone().oneshot(request).await.map_err(Status::from_error)?;
    let (head, body) = response.into_parts();
    let body = axum::body::to_bytes(axum::body::Body::new(body), MAX_RESPONSE_BYTES).await;
    let body = body.map_err(|error| Status::unavailable(error.to_string()))?;
    let Ok(body) = serde_json::from_slice::<Value>(&body) else {
        let text = format!("/v1/locks has responded with {}, and no JSON", head.status);
        return Err(match head.status {
            StatusCode::NOT_FOUND | StatusCode::UNSUPPORTED_MEDIA_TYPE => Status::unimplemented(
                text + ": the endpoints must serve HTTP as well as gRPC, and --enable-grpc-gateway must be on",
            ),
            // A proxy may have lost its member.
            _ => Status::unavailable(text),
        });
    };
    let message = body["message"].as_str().unwrap_or(head.status.as_str()).to_owned();
    match body["error"].as_str() {
        None if head.status == StatusCode::OK => Ok(Reply::Done(body)),
        Some("busy") => Ok(Reply::Busy(body)),
        Some("lost") => Ok(Reply::Lost(message)),
        Some("unauthenticated") => {
            // The channel replaces an expired token when a gRPC call is refused for it.
            rights(channel).await?;
            Err(Status::unavailable(message))
        }
        Some("unavailable" | "overloaded") | None => Err(Status::unavailable(message)),
        Some(_) => Err(Status::failed_precondition(message)),
    }
    .map(Response::new)
}
