//! The errors of `/v1/locks`: a status, a word for programs, and a text for people.

use axum::response::{IntoResponse, Response};
use http::header::{ALLOW, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderValue, StatusCode};
use serde_json::{Value, json};
use tonic::Status;

use holdfast_common::once::SEPARATOR;
use holdfast_fairness::budget::Exhausted;
use holdfast_grpc::status;
use holdfast_messages::pb::holdfastpb::Reason;
use holdfast_messages::reason;
use holdfast_raft::replica::Failure;

/// A handle does not reveal the name of its lock.
const HANDLE_RIGHTS: &str = "a handle works only for the user that has acquired it, and that user still needs readwrite on the lock's prefix";

#[derive(Clone)]
pub struct Problem {
    status: StatusCode,
    pub(super) error: &'static str,
    message: String,
    /// Further fields of the answer.
    details: Vec<(&'static str, Value)>,
}

impl Problem {
    pub fn new(status: StatusCode, error: &'static str, message: impl Into<String>) -> Problem {
        Problem { status, error, message: message.into(), details: Vec::new() }
    }

    pub fn with(mut self, field: &'static str, value: impl Into<Value>) -> Problem {
        self.details.push((field, value.into()));
        self
    }

    /// Makes a denial name the rights that the lock `name` needs, for a call without a handle.
    pub fn for_lock(mut self, name: &[u8], is_once: bool) -> Problem {
        let name = String::from_utf8_lossy(name);
        if let Some(cause) = self.message.strip_suffix(HANDLE_RIGHTS) {
            let prefix = format!("{name}/");
            self.message = format!("{cause}the lock needs readwrite on the prefix {prefix:?}");
        }
        if is_once { self.for_job(&name) } else { self }
    }

    /// Makes a denial name the right that the records of the job `name` need.
    pub fn for_job(mut self, name: &str) -> Problem {
        if self.status == StatusCode::FORBIDDEN {
            let prefix = format!("{name}{SEPARATOR}");
            self.message += &format!("; once also needs readwrite on the prefix {prefix:?}");
        }
        self
    }

    pub fn into_json(self) -> Value {
        let mut body = json!({"error": self.error, "message": self.message});
        for (field, value) in self.details {
            body[field] = value;
        }
        body
    }

    pub fn lost() -> Problem {
        let text = "the lock has expired, was released, or was taken away: stop its work";
        Problem::new(StatusCode::GONE, "lost", text)
    }

    /// The end of a wait whose place an operator has removed.
    pub fn removed(reason: String) -> Problem {
        Problem::new(StatusCode::GONE, "lost", reason).with("cause", "forced")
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

    /// A refusal that all members make until its cause is removed.
    fn lasting(error: &'static str, cause: &str) -> Problem {
        let message = format!("{cause}; all members refuse the request until that has changed");
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, error, message)
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Problem {
        match failure {
            // Unlike a full store, it may concern only this member.
            Failure::DiskFull => Problem::unavailable(&failure.to_string()),
            _ => status::holdfast_status(failure).into(),
        }
    }
}

impl From<Exhausted> for Problem {
    fn from(reason: Exhausted) -> Problem {
        let status = Status::from(reason);
        let text = status.message().trim_start_matches("holdfast: ");
        Problem::new(StatusCode::TOO_MANY_REQUESTS, "overloaded", text)
    }
}

impl From<Status> for Problem {
    fn from(status: Status) -> Problem {
        let text = status.message().trim_start_matches("holdfast: ");
        match reason::reason_of(&status).unwrap_or_default() {
            Reason::BadRequest => Problem::bad_request(text),
            Reason::Unauthenticated => Problem::unauthenticated(text),
            Reason::PermissionDenied => {
                Problem::new(StatusCode::FORBIDDEN, "denied", format!("{text}: {HANDLE_RIGHTS}"))
            }
            Reason::TooManyRequests => {
                Problem::new(StatusCode::TOO_MANY_REQUESTS, "overloaded", text)
            }
            Reason::SessionEnded => Problem::unavailable("the queue entry was removed"),
            Reason::Superseded => Problem::unavailable("a later call has the same request_id"),
            Reason::NoSpace => Problem::lasting("no_space", text),
            Reason::Corrupt => Problem::lasting("corrupt", text),
            Reason::ClusterVersion => Problem::lasting("cluster_version", text),
            _ => Problem::unavailable(text),
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let (status, error) = (self.status, self.error);
        let mut response = super::answers::respond(status, &self.into_json());
        let (name, value) = match status {
            StatusCode::UNAUTHORIZED => {
                (WWW_AUTHENTICATE, r#"Basic realm="holdfast", charset="UTF-8""#)
            }
            StatusCode::METHOD_NOT_ALLOWED => (ALLOW, "POST"),
            _ if matches!(error, "overloaded" | "unavailable") => (RETRY_AFTER, "1"),
            _ => return response,
        };
        response.headers_mut().insert(name, HeaderValue::from_static(value));
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::Verb;
    use crate::http::meters::Meters;
    use holdfast_state_machine::Rejection;

    #[test]
    fn only_a_refusal_that_can_pass_invites_a_repetition() {
        for (failure, error, invites) in [
            (Rejection::NoSpace.into(), "no_space", false),
            (Rejection::Corrupt.into(), "corrupt", false),
            (Failure::NotYetSupported, "cluster_version", false),
            (Failure::DiskFull, "unavailable", true),
            (Failure::NoLeader, "unavailable", true),
            (Failure::TooManyRequests, "overloaded", true),
        ] {
            let problem = Problem::from(failure);
            assert_eq!(problem.error, error);
            assert_eq!(problem.into_response().headers().contains_key(RETRY_AFTER), invites);
            // It panics if the metric lacks this result.
            Meters::new().begin(Verb::Acquire).end(error);
        }
    }
}
