//! The errors of `holdfast.v1`. Each has a gRPC code, a text for people, and a [`Reason`] for programs.

use tonic::{Code, Status};

use holdfast_messages::pb::holdfastpb::Reason;
use holdfast_messages::reason::{own_status, reason_of, with_reason};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{AuthRejection, Rejection};

pub fn bad_request(text: String) -> Status {
    own_status(Code::InvalidArgument, Reason::BadRequest, text)
}

pub fn needs_prefix(prefix: &str) -> Status {
    let text = format!("permission denied: the user needs readwrite on the prefix {prefix:?}");
    own_status(Code::PermissionDenied, Reason::PermissionDenied, text)
}

pub fn refused_password(cause: &str) -> Status {
    own_status(Code::Unauthenticated, Reason::Unauthenticated, cause)
}

/// Errors of Holdfast's own services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockRefusal {
    EmptyName,
    TextTooLong {
        what: &'static str,
        max: usize,
    },
    Ttl {
        max: i64,
    },
    RequestTooLarge {
        max: usize,
    },
    NoToken,
    NoReason,
    /// The lock has no holder.
    NotHeld,
    /// The lock has another holder, or none.
    StaleToken,
    /// The key or the lease of a waiter no longer exists.
    SessionEnded,
    LeaseNotFound,
    TooManyStreams(usize),
    TooManyLocks(usize),
    /// Too many reentrant holds of one lock.
    TooManyHolds(usize),
    TooManyRequests,
    /// The NOSPACE alarm is raised.
    NoSpace,
    /// The CORRUPT alarm is raised.
    Corrupt,
    DiskFull,
    NoLeader,
    TimedOut,
    /// The caller's deadline is near, so its place in the queue was removed.
    DeadlineNear,
    OutcomeUnknown,
    Stopping,
    Internal,
    /// A message of a session that is wrong in this way.
    Session(&'static str),
    Weight {
        weight: u32,
        limit: u32,
    },
    Names {
        given: usize,
        max: usize,
    },
    /// `after` of a survey is not the `next` of another.
    NotACursor,
}

/// A pause of the client or an overload can delay the first message of a stream, so this error must allow a retry.
pub fn late_first_message() -> Status {
    let text = "the first message has not arrived in time: send it at once on a new stream";
    // With `OutcomeUnknown`, the member would take this for a lost leader and wait for the next.
    own_status(Code::Unavailable, Reason::Unknown, text)
}

impl From<LockRefusal> for Status {
    fn from(refusal: LockRefusal) -> Status {
        let bad = |text: &str| own_status(Code::InvalidArgument, Reason::BadRequest, text);
        let many = |text: &str| own_status(Code::ResourceExhausted, Reason::TooManyRequests, text);
        let full = |text| own_status(Code::ResourceExhausted, Reason::NoSpace, text);
        let unavailable = |reason, text| own_status(Code::Unavailable, reason, text);
        let late = |reason, text| own_status(Code::DeadlineExceeded, reason, text);
        match refusal {
            LockRefusal::EmptyName => bad("the name is empty"),
            LockRefusal::TextTooLong { what, max } => {
                bad(&format!("{what} is longer than {max} bytes"))
            }
            LockRefusal::Ttl { max } => bad(&format!("the TTL is not between 1 and {max} seconds")),
            LockRefusal::RequestTooLarge { max } => {
                bad(&format!("the request is larger than {max} bytes"))
            }
            LockRefusal::NoToken => bad("a token is a positive number"),
            LockRefusal::NoReason => bad("a reason is required"),
            LockRefusal::Session(text) => bad(text),
            LockRefusal::Weight { weight, limit } => {
                bad(&format!("the weight {weight} is not between 1 and the limit {limit}"))
            }
            LockRefusal::Names { given, max } => {
                bad(&format!("a request has 1 to {max} names, not {given}"))
            }
            LockRefusal::NotHeld => {
                own_status(Code::NotFound, Reason::NotHeld, "the lock has no holder")
            }
            LockRefusal::StaleToken => {
                own_status(Code::FailedPrecondition, Reason::StaleToken, "stale token")
            }
            LockRefusal::SessionEnded => own_status(
                Code::FailedPrecondition,
                Reason::PlaceLost,
                "the session ended: its key or its lease is gone, or the key is another's",
            ),
            LockRefusal::LeaseNotFound => {
                own_status(Code::NotFound, Reason::LeaseNotFound, "lease not found")
            }
            LockRefusal::TooManyStreams(max) => many(&format!(
                "more than {max} streams; `holdfast usage` shows who has the sessions"
            )),
            LockRefusal::TooManyLocks(max) => {
                many(&format!("more than {max} locks; watch a longer prefix"))
            }
            LockRefusal::TooManyHolds(max) => Rejection::TooManyHolds(max).into(),
            LockRefusal::TooManyRequests => many("too many requests"),
            LockRefusal::NoSpace => full(
                "the store is full, by its quota or by the memory of a member: alarm NOSPACE; `holdfast status` shows the limit, and `holdfast usage` shows what fills it",
            ),
            LockRefusal::DiskFull => full(
                "the disk is nearly full on the leader or on a majority: free up space on the members that `holdfast status` names",
            ),
            LockRefusal::Corrupt => own_status(
                Code::DataLoss,
                Reason::Corrupt,
                "the members' states differ: alarm CORRUPT",
            ),
            LockRefusal::NoLeader => unavailable(Reason::NoLeader, "no leader"),
            LockRefusal::OutcomeUnknown => {
                unavailable(Reason::OutcomeUnknown, "the outcome is not known")
            }
            LockRefusal::Stopping => unavailable(Reason::Stopping, "the member stops"),
            LockRefusal::TimedOut => late(Reason::OutcomeUnknown, "timed out"),
            LockRefusal::DeadlineNear => {
                late(Reason::NotGrantedInTime, "not granted before the deadline")
            }
            LockRefusal::Internal => {
                own_status(Code::Internal, Reason::Unknown, "unexpected refusal")
            }
            LockRefusal::NotACursor => bad("`after` is not the `next` of a survey"),
        }
    }
}

/// An error of the Accounts service. Unlike the others, it can refuse a change of users for its content.
pub fn accounts_status(failure: Failure) -> Status {
    use AuthRejection::{NoPassword, RotationUnderWay, UserNotFound};
    match failure {
        Failure::Rejected(Rejection::Auth(NoPassword | RotationUnderWay | UserNotFound)) => {
            with_reason(failure.into(), Reason::BadRequest)
        }
        other => holdfast_status(other),
    }
}

pub fn bad_rotation(max_days: u64) -> Status {
    let text = format!(
        "a rotation needs a new password, and keeps the old one for 1 second to {max_days} days"
    );
    own_status(Code::InvalidArgument, Reason::BadRequest, text)
}

pub fn bad_revocation(max_leases: usize) -> Status {
    let text = format!("a revocation takes at most {max_leases} leases at a time");
    own_status(Code::InvalidArgument, Reason::BadRequest, text)
}

pub fn too_many_lost_holds(max_holds: usize) -> Status {
    let text = format!("a report takes at most {max_holds} holds at a time");
    own_status(Code::InvalidArgument, Reason::BadRequest, text)
}

/// The error that ends the stream of a session. Its client attaches again after UNAVAILABLE, and logs in again after
/// UNAUTHENTICATED.
pub fn session_status(failure: Failure) -> Status {
    let status = holdfast_status(failure);
    match reason_of(&status) {
        Some(Reason::OutcomeUnknown) => LockRefusal::OutcomeUnknown.into(),
        Some(reason @ Reason::TooManyRequests) => {
            with_reason(Status::unavailable(status.message()), reason)
        }
        Some(reason @ Reason::Unauthenticated) => {
            with_reason(Status::unauthenticated(status.message()), reason)
        }
        _ => status,
    }
}

/// Converts `failure` into an error of Holdfast's own services.
pub fn holdfast_status(failure: Failure) -> Status {
    Status::from(match failure {
        Failure::Rejected(Rejection::LeaseNotFound(_)) => LockRefusal::LeaseNotFound,
        Failure::Rejected(Rejection::Detached(_)) => LockRefusal::SessionEnded,
        Failure::Rejected(Rejection::TooManyHolds(max)) => LockRefusal::TooManyHolds(max),
        Failure::Rejected(Rejection::NoSpace) => LockRefusal::NoSpace,
        Failure::Rejected(Rejection::Corrupt) => LockRefusal::Corrupt,
        Failure::Rejected(Rejection::Session(rejection)) => return rejection.into(),
        Failure::InvalidToken
        | Failure::Rejected(Rejection::Auth(
            AuthRejection::UserEmpty | AuthRejection::OldRevision,
        )) => {
            return from_etcd(failure, Reason::Unauthenticated);
        }
        Failure::Rejected(Rejection::Auth(_)) => {
            return from_etcd(failure, Reason::PermissionDenied);
        }
        Failure::RequestTooLarge => return from_etcd(failure, Reason::BadRequest),
        Failure::Rejected(_) => LockRefusal::Internal,
        Failure::NoLeader => LockRefusal::NoLeader,
        Failure::TimedOut | Failure::ReadTimedOut => LockRefusal::TimedOut,
        Failure::Unknown => LockRefusal::OutcomeUnknown,
        Failure::Stopping => LockRefusal::Stopping,
        Failure::TooManyRequests => LockRefusal::TooManyRequests,
        Failure::RestorePause => return with_reason(failure.into(), Reason::TooManyRequests),
        Failure::DiskFull => LockRefusal::DiskFull,
        Failure::DeleteTooLarge => return with_reason(failure.into(), Reason::BadRequest),
        Failure::NotYetSupported => return with_reason(failure.into(), Reason::ClusterVersion),
    })
}

/// Converts one of etcd's errors into an error of Holdfast's own services.
fn from_etcd(failure: Failure, reason: Reason) -> Status {
    let status = Status::from(failure);
    own_status(status.code(), reason, status.message().trim_start_matches("etcdserver: "))
}
