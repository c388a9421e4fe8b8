//! The gRPC code and text of each [`Failure`]. Clients of etcd compare these texts literally, so each is part of the API.

use tonic::{Code, Status};

use super::Failure;
use holdfast_state_machine::Rejection;

impl From<Failure> for Status {
    fn from(failure: Failure) -> Status {
        let (code, text) = match failure {
            Failure::Rejected(rejection) => return rejection.into(),
            Failure::NoLeader => (Code::Unavailable, "etcdserver: no leader"),
            Failure::RequestTooLarge => (Code::InvalidArgument, "etcdserver: request is too large"),
            Failure::TimedOut => (Code::DeadlineExceeded, "context deadline exceeded"),
            Failure::ReadTimedOut => (Code::Unavailable, "etcdserver: request timed out"),
            Failure::Unknown => (
                Code::Unavailable,
                "etcdserver: request timed out, possibly due to previous leader failure",
            ),
            Failure::Stopping => (Code::Unavailable, "etcdserver: server stopped"),
            Failure::TooManyRequests => (Code::ResourceExhausted, "etcdserver: too many requests"),
            Failure::InvalidToken => (Code::Unauthenticated, "etcdserver: invalid auth token"),
            Failure::DiskFull => return Rejection::NoSpace.into(),
            Failure::DeleteTooLarge => (
                Code::FailedPrecondition,
                "holdfast: this member has too little memory to delete so many keys at once: delete \
                 them with `holdfast del --in-pages`, or raise its memory limit",
            ),
            Failure::RestorePause => (
                Code::Unavailable,
                "holdfast: this write with a lease could take a lock, and the cluster grants none yet after a \
                 restore: try again; `holdfast status` shows the time left",
            ),
            Failure::NotYetSupported => (
                Code::FailedPrecondition,
                "holdfast: this feature requires a higher cluster version: upgrade every member to a \
                 release that supports it, and check `holdfast version`",
            ),
        };
        Status::new(code, text)
    }
}
