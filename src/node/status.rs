//! The gRPC code and text of each failure of a member. Clients of etcd compare these texts literally, so each is part of
//! the API.

use tonic::{Code, Status};

use super::{ChangeFailure, ChangeRefusal, LoginFailure, MoveFailure, PasswordFailure};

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
