//! The gRPC code and text of each failure of a member. Clients of etcd compare these texts literally, so each is part of
//! the API.

use tonic::{Code, Status};

use super::{ChangeFailure, ChangeRefusal, Failure, LoginFailure, MoveFailure, PasswordFailure};
use holdfast_state::machine::Rejection;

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
            Failure::NotYetSupported => (
                Code::FailedPrecondition,
                "holdfast: this feature requires a higher cluster version: upgrade every member to a \
                 release that supports it, and check `holdfast version`",
            ),
        };
        Status::new(code, text)
    }
}

impl From<LoginFailure> for Status {
    fn from(failure: LoginFailure) -> Status {
        match failure {
            LoginFailure::Wrong => Status::invalid_argument(
                "etcdserver: authentication failed, invalid user ID or password",
            ),
            // etcd reports this error with the code UNKNOWN too.
            LoginFailure::Passwordless => Status::unknown(
                "auth: authentication failed, password was given for no password user",
            ),
            LoginFailure::CannotSign => {
                Status::unknown("auth: token signing attempted with verify-only key")
            }
            LoginFailure::Failed(failure) => failure.into(),
        }
    }
}

impl From<PasswordFailure> for Status {
    fn from(failure: PasswordFailure) -> Status {
        match failure {
            PasswordFailure::TooLong { max_bytes } => {
                Status::unknown(format!("bcrypt: password length exceeds {max_bytes} bytes"))
            }
            PasswordFailure::Failed(failure) => failure.into(),
        }
    }
}

impl From<ChangeFailure> for Status {
    fn from(failure: ChangeFailure) -> Status {
        let refusal = match failure {
            ChangeFailure::Refused(refusal) => refusal,
            ChangeFailure::Failed(failure) => return failure.into(),
        };
        let (code, text) = match refusal {
            ChangeRefusal::BadUrls => {
                (Code::InvalidArgument, "etcdserver: given member URLs are invalid")
            }
            ChangeRefusal::IdExists => {
                (Code::FailedPrecondition, "etcdserver: member ID already exist")
            }
            ChangeRefusal::UrlExists => {
                (Code::FailedPrecondition, "etcdserver: Peer URLs already exists")
            }
            ChangeRefusal::NotFound => (Code::NotFound, "etcdserver: member not found"),
            ChangeRefusal::NotLearner => {
                (Code::FailedPrecondition, "etcdserver: can only promote a learner member")
            }
            ChangeRefusal::LearnerNotReady => (
                Code::FailedPrecondition,
                "etcdserver: can only promote a learner member which is in sync with leader",
            ),
            ChangeRefusal::TooManyLearners => {
                (Code::FailedPrecondition, "etcdserver: too many learner members in cluster")
            }
            // etcd reports this error with the code UNKNOWN too.
            ChangeRefusal::NotEnoughStarted => (
                Code::Unknown,
                "etcdserver: re-configuration failed due to not enough started members",
            ),
            ChangeRefusal::Unhealthy => (Code::Unavailable, "etcdserver: unhealthy cluster"),
        };
        Status::new(code, text)
    }
}

impl From<MoveFailure> for Status {
    fn from(failure: MoveFailure) -> Status {
        let (code, text) = match failure {
            MoveFailure::NotLeader => (Code::FailedPrecondition, "etcdserver: not leader"),
            MoveFailure::BadTransferee => {
                (Code::FailedPrecondition, "etcdserver: bad leader transferee")
            }
            MoveFailure::TooSlow => {
                (Code::Unknown, "etcdserver: request timed out, leader transfer took too long")
            }
            MoveFailure::Failed(failure) => return failure.into(),
        };
        Status::new(code, text)
    }
}
