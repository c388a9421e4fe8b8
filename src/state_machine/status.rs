//! The gRPC code and text of each rejection. Clients of etcd compare these texts literally, so each is part of the API.
//!
//! Rust allows these conversions only in the crate of their types. The machine itself never uses them.

use tonic::{Code, Status};

use crate::{AuthRejection, NumberRejection, Rejection, SessionRejection};
use holdfast_messages::pb::holdfastpb::Reason;
use holdfast_messages::reason::own_status;

impl From<Rejection> for Status {
    fn from(rejection: Rejection) -> Status {
        let (code, text) = match rejection {
            Rejection::Compacted { .. } => {
                (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted")
            }
            Rejection::FutureRevision { .. } => {
                (Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision")
            }
            Rejection::KeyNotFound => (Code::InvalidArgument, "etcdserver: key not found"),
            Rejection::LeaseNotFound(_) => {
                (Code::NotFound, "etcdserver: requested lease not found")
            }
            Rejection::LeaseExists(_) => {
                (Code::FailedPrecondition, "etcdserver: lease already exists")
            }
            Rejection::Detached(_) => {
                (Code::FailedPrecondition, "holdfast: the queue key is not attached to its lease")
            }
            Rejection::StaleFence { .. } => {
                (Code::FailedPrecondition, "holdfast: stale fencing token")
            }
            Rejection::NotOnlyData => (
                Code::FailedPrecondition,
                "holdfast: nothing was deleted, because the range has holders or waiters of locks, or records of jobs, which `holdfast del --spare-locks` keeps",
            ),
            Rejection::NoSpace => {
                (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded")
            }
            Rejection::Corrupt => (Code::DataLoss, "etcdserver: corrupt cluster"),
            Rejection::TooManyAlarms(_) => {
                (Code::ResourceExhausted, "holdfast: too many alarms are raised")
            }
            Rejection::TooManyHolds(max) => {
                let text = format!("more than {max} holds");
                return own_status(Code::ResourceExhausted, Reason::TooManyRequests, text);
            }
            Rejection::Auth(refusal) => return refusal.into(),
            Rejection::Session(rejection) => return rejection.into(),
            Rejection::Number(rejection) => {
                let (code, reason) = match rejection {
                    NumberRejection::Forgotten => {
                        (Code::FailedPrecondition, Reason::WriteForgotten)
                    }
                    NumberRejection::Overtaken => {
                        (Code::FailedPrecondition, Reason::WriteOvertaken)
                    }
                    NumberRejection::Reused => (Code::InvalidArgument, Reason::BadRequest),
                };
                return own_status(code, reason, rejection);
            }
        };
        Status::new(code, text)
    }
}

impl From<AuthRejection> for Status {
    fn from(refusal: AuthRejection) -> Status {
        let (code, text) = match refusal {
            AuthRejection::RootUserNotFound => {
                (Code::FailedPrecondition, "etcdserver: root user does not exist")
            }
            AuthRejection::RootRoleNotGranted => {
                (Code::FailedPrecondition, "etcdserver: root user does not have root role")
            }
            AuthRejection::UserExists => {
                (Code::FailedPrecondition, "etcdserver: user name already exists")
            }
            AuthRejection::UserEmpty => (Code::InvalidArgument, "etcdserver: user name is empty"),
            AuthRejection::UserNotFound => {
                (Code::FailedPrecondition, "etcdserver: user name not found")
            }
            AuthRejection::RoleExists => {
                (Code::FailedPrecondition, "etcdserver: role name already exists")
            }
            AuthRejection::RoleEmpty => (Code::InvalidArgument, "etcdserver: role name is empty"),
            AuthRejection::RoleNotFound => {
                (Code::FailedPrecondition, "etcdserver: role name not found")
            }
            AuthRejection::RoleNotGranted => {
                (Code::FailedPrecondition, "etcdserver: role is not granted to the user")
            }
            AuthRejection::PermissionNotGranted => {
                (Code::FailedPrecondition, "etcdserver: permission is not granted to the role")
            }
            AuthRejection::InvalidManagement => {
                (Code::InvalidArgument, "etcdserver: invalid auth management")
            }
            AuthRejection::PermissionDenied => {
                (Code::PermissionDenied, "etcdserver: permission denied")
            }
            AuthRejection::OldRevision => {
                (Code::InvalidArgument, "etcdserver: revision of auth store is old")
            }
            AuthRejection::Disabled => {
                (Code::FailedPrecondition, "etcdserver: authentication is not enabled")
            }
            AuthRejection::TooManyUsers
            | AuthRejection::TooManyRoles
            | AuthRejection::TooManyRolesOfUser
            | AuthRejection::RoleTooLarge => {
                return Status::resource_exhausted(format!("holdfast: {refusal}"));
            }
            AuthRejection::RotationUnderWay | AuthRejection::NoPassword => {
                return Status::failed_precondition(format!("holdfast: {refusal}"));
            }
            AuthRejection::NameTooLong => {
                return Status::invalid_argument(format!("holdfast: {refusal}"));
            }
        };
        Status::new(code, text)
    }
}

impl From<SessionRejection> for Status {
    fn from(rejection: SessionRejection) -> Status {
        let (code, reason) = match rejection {
            SessionRejection::Ended => (Code::NotFound, Reason::SessionEnded),
            SessionRejection::Superseded => (Code::Aborted, Reason::Superseded),
            SessionRejection::UnknownId => (Code::NotFound, Reason::UnknownId),
            SessionRejection::IdInUse => (Code::AlreadyExists, Reason::IdInUse),
            SessionRejection::TooManyPlaces => (Code::ResourceExhausted, Reason::TooManyPlaces),
            SessionRejection::NotRelaxed | SessionRejection::BesideRwMutex => {
                (Code::InvalidArgument, Reason::BadRequest)
            }
        };
        own_status(code, reason, rejection)
    }
}
