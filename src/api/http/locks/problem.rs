//! The errors of `/v1/locks`: a status, a word for programs, and a text for people.

use axum::response::{IntoResponse, Response};
use http::header::{ALLOW, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderValue, StatusCode};
use serde_json::json;
use tonic::Status;

use crate::api::grpc::status;
use crate::node::Failure;
use crate::pb::holdfastpb::Reason;

pub struct Problem {
    status: StatusCode,
    error: &'static str,
    message: String,
}

impl Problem {
    pub fn new(status: StatusCode, error: &'static str, message: impl Into<String>) -> Problem {
        Problem { status, error, message: message.into() }
    }

    pub fn bad_request(message: impl Into<String>) -> Problem {
        Problem::new(StatusCode::BAD_REQUEST, "bad_request", message)
    }

    pub fn unauthenticated(cause: &str) -> Problem {
        let message = format!("{cause}: send a user and its password, or a bearer token");
        Problem::new(StatusCode::UNAUTHORIZED, "unauthenticated", message)
    }

    pub fn unavailable(cause: &str) -> Problem {
        let message = format!("{cause}: repeat the request, if possible at another member");
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message)
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Problem {
        status::holdfast_status(failure).into()
    }
}

impl From<Status> for Problem {
    fn from(status: Status) -> Problem {
        let text = status.message().trim_start_matches("holdfast: ");
        match status::reason_of(&status).unwrap_or_default() {
            Reason::BadRequest => Problem::bad_request(text),
            Reason::Unauthenticated => Problem::unauthenticated(text),
            Reason::PermissionDenied => {
                let needs = "the lock NAME needs readwrite on the prefix NAME/, and a handle works only for its user";
                Problem::new(StatusCode::FORBIDDEN, "denied", format!("{text}: {needs}"))
            }
            Reason::TooManyRequests => {
                Problem::new(StatusCode::TOO_MANY_REQUESTS, "overloaded", text)
            }
            Reason::SessionEnded => Problem::unavailable("the place in the queue was removed"),
            Reason::Superseded => Problem::unavailable("a later call has the same request_id"),
            _ => Problem::unavailable(text),
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let body = json!({"error": self.error, "message": self.message});
        let mut response = super::respond(self.status, &body);
        let (name, value) = match self.status {
            StatusCode::UNAUTHORIZED => {
                (WWW_AUTHENTICATE, r#"Basic realm="holdfast", charset="UTF-8""#)
            }
            StatusCode::METHOD_NOT_ALLOWED => (ALLOW, "POST"),
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => (RETRY_AFTER, "1"),
            _ => return response,
        };
        response.headers_mut().insert(name, HeaderValue::from_static(value));
        response
    }
}
