//! The errors of the API as gRPC codes and texts. Those of lower layers are in a `status.rs` beside their types.
//!
//! Clients of etcd compare these texts literally, so each is part of the API. No service contains them: it
//! uses a [`Refusal`], a [`Failure`], or one of the functions below. [`own`] has those of `holdfast.v1`.

mod own;

use http::HeaderValue;
use tonic::{Code, Status};

use holdfast_base::types::LeaseId;
use holdfast_fairness::budget::Exhausted;
use holdfast_messages::pb::holdfastpb::Reason;
use holdfast_raft::replica::Failure;
use holdfast_raft::replica::disk_space::{DiskSpace, DiskState};
use holdfast_state_machine::{Alarm, Rejection};

pub use own::{
    LockRefusal, accounts_status, bad_request, bad_revocation, bad_rotation, holdfast_status,
    late_first_message, needs_prefix, refused_password, session_status, too_many_lost_holds,
};

use holdfast_messages::reason::with_reason;

/// Errors that are found before a proposal or a read, and errors that only the lock and election services use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    EmptyKey,
    /// An operation of a transaction without any request.
    EmptyOperation,
    ValueProvided,
    LeaseProvided,
    TooManyOperations,
    DuplicateKey,
    /// A sort order or target that etcd does not define.
    SortOption,
    /// A RangeStream request that is not sorted by key.
    StreamOrder,
    /// A RangeStream request with revision filters.
    StreamFilters,
    RequestTooLarge,
    LeaseTtlTooLarge,
    /// The caller requires a leader, and there is none.
    NoLeader,
    /// A learner does not serve this call.
    Learner,
    /// The same for Holdfast's own services, whose clients interpret FAILED_PRECONDITION as the end of a
    /// session.
    LearnerUnavailable,
    /// A RoleGrantPermission request without a permission.
    PermissionNotGiven,
    /// A waiter reached the front of the queue, but its key or lease no longer exists.
    SessionExpired,
    /// An election without a leader.
    NoElectionLeader,
    /// A proclamation by a client that is not the leader.
    NotElected,
    /// A proclamation or resignation without a leader key.
    LeaderMissing,
}

impl Refusal {
    /// The error on a learner after which this client tries another endpoint. etcd changed it in 3.6.
    pub fn on_learner_for(service: &str, headers: &http::HeaderMap) -> Refusal {
        match headers.get("client-api-version").map(|it| it.as_bytes()) {
            Some(b"3.4" | b"3.5") => Refusal::LearnerUnavailable,
            _ if service.starts_with("holdfast.") => Refusal::LearnerUnavailable,
            _ => Refusal::Learner,
        }
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Status {
        let (code, text) = match refusal {
            Refusal::EmptyKey => (Code::InvalidArgument, "etcdserver: key is not provided"),
            Refusal::EmptyOperation => (Code::InvalidArgument, "etcdserver: key not found"),
            Refusal::ValueProvided => (Code::InvalidArgument, "etcdserver: value is provided"),
            Refusal::LeaseProvided => (Code::InvalidArgument, "etcdserver: lease is provided"),
            Refusal::TooManyOperations => {
                (Code::InvalidArgument, "etcdserver: too many operations in txn request")
            }
            Refusal::DuplicateKey => {
                (Code::InvalidArgument, "etcdserver: duplicate key given in txn request")
            }
            Refusal::SortOption => (Code::InvalidArgument, "etcdserver: invalid sort option"),
            Refusal::StreamOrder => {
                (Code::Unimplemented, "RangeStream does not support custom sort orders")
            }
            Refusal::StreamFilters => {
                (Code::Unimplemented, "RangeStream does not support revision filters")
            }
            Refusal::RequestTooLarge => return Failure::RequestTooLarge.into(),
            Refusal::LeaseTtlTooLarge => (Code::OutOfRange, "etcdserver: too large lease TTL"),
            Refusal::NoLeader => return Failure::NoLeader.into(),
            Refusal::Learner => {
                (Code::FailedPrecondition, "etcdserver: rpc not supported for learner")
            }
            Refusal::LearnerUnavailable => {
                let status = Status::unavailable("etcdserver: rpc not supported for learner");
                return with_reason(status, Reason::NoLeader);
            }
            Refusal::PermissionNotGiven => {
                (Code::InvalidArgument, "etcdserver: permission not given")
            }
            Refusal::SessionExpired => (Code::Unknown, "mutex: session is expired"),
            Refusal::NoElectionLeader => (Code::Unknown, "election: no leader"),
            Refusal::NotElected => (Code::Unknown, "election: not leader"),
            Refusal::LeaderMissing => (Code::Unknown, "\"leader\" field must be provided"),
        };
        Status::new(code, text)
    }
}

const DISK_ERROR: &str = "holdfast: the disk of this member is";

/// Whether `text` is from [`disk_error_text`]. A Status response has no other sign of that state.
pub fn is_disk_error(text: &str) -> bool {
    text.starts_with(DISK_ERROR)
}

/// The text in a Status response about a disk with little free space.
pub fn disk_error_text(disk: DiskState) -> Option<String> {
    let what = match disk.room {
        DiskSpace::Enough => return None,
        DiskSpace::Low => "nearly full",
        DiskSpace::Full => "full",
    };
    Some(format!("{DISK_ERROR} {what}: {} bytes are free", disk.free_bytes))
}

/// Ends a call at a member that is out of service. After the exact text of [`Refusal::NoLeader`], etcd's clients would not
/// resume a watch.
pub fn out_of_service(reason: Reason) -> Status {
    let text = format!("{DISK_ERROR} full or stalled: use another member, or repair the disk");
    with_reason(Status::unavailable(text), reason)
}

/// Refuses a call that has not begun, at a member that is out of service.
pub(crate) fn refused_out_of_service(headers: &http::HeaderMap) -> Status {
    if headers.contains_key("client-api-version") {
        // etcd's Go client keeps sending a share of its calls here. With this text it repeats even a write elsewhere.
        return Status::unavailable("there is no connection available");
    }
    out_of_service(Reason::NoLeader)
}

/// Converts `status` for etcd's lock and election services: the same text with the code UNKNOWN.
pub fn as_unknown(status: impl Into<Status>) -> Status {
    Status::unknown(status.into().message())
}

/// A lock or a campaign with a lease that does not exist.
pub fn unknown_lease() -> Status {
    // The text does not contain the id, so any id will do.
    as_unknown(Rejection::LeaseNotFound(LeaseId::NONE))
}

/// Metadata that does not contain a valid fence.
pub fn malformed_fence(reason: &str) -> Status {
    Status::invalid_argument(format!("holdfast: malformed fence, expected NAME=TOKEN: {reason}"))
}

pub fn too_many_fences(max: usize) -> Status {
    Status::invalid_argument(format!("holdfast: more than {max} fences"))
}

pub fn long_peer_urls(max_bytes: usize) -> Status {
    Status::invalid_argument(format!(
        "holdfast: the peer URLs of a member exceed {max_bytes} bytes"
    ))
}

/// Downgrades need no preparation: members can return to the earlier release until the cluster version rises.
pub fn downgrade_not_enabled() -> Status {
    Status::unimplemented(
        "holdfast: a downgrade needs no preparation while the cluster version has not risen: replace the \
         members by ones of the earlier release, one by one; --holdfast-hold-version keeps the cluster version \
         unchanged; see docs/operate/upgrade.md#roll-back",
    )
}

/// An alarm in the format of a Status response.
pub fn alarm_text(alarm: Alarm) -> String {
    format!("memberID:{} alarm:{}", alarm.member.0, alarm.kind.name())
}

/// A downgrade to a release other than the previous one.
pub fn invalid_downgrade_target() -> Status {
    Status::invalid_argument("etcdserver: invalid downgrade target version")
}

pub fn malformed_downgrade_target() -> Status {
    Status::invalid_argument("etcdserver: wrong downgrade target version format")
}

/// A downgrade action that etcd does not define.
pub fn unknown_downgrade_action() -> Status {
    Status::unknown("etcdserver: unknown method")
}

/// An alarm type that etcd does not define. etcd crashes in this case.
pub fn unknown_alarm(alarm: i32) -> Status {
    Status::invalid_argument(format!("holdfast: unknown alarm {alarm}"))
}

/// An alarm action that etcd does not define.
pub fn unknown_alarm_action(action: i32) -> Status {
    Status::invalid_argument(format!("holdfast: unknown alarm action {action}"))
}

/// The machine returned the reply of another command, which is a bug in Holdfast.
pub fn mismatched_reply() -> Status {
    Status::internal("holdfast: the reply does not match the command")
}

/// A response that exceeds the length field of gRPC.
pub fn too_large_to_send(bytes: usize) -> Status {
    let max = u32::MAX;
    Status::resource_exhausted(format!(
        "holdfast: the response has {bytes} bytes; the limit is {max}"
    ))
}

/// A write whose response found no memory. Not RESOURCE_EXHAUSTED, which clients take for a write without effect.
pub(crate) fn applied_without_response(exhausted: Exhausted) -> Status {
    let cause = Status::from(exhausted);
    let cause = cause.message().trim_start_matches("holdfast: ");
    Status::unknown(format!("holdfast: the write was applied, but its response is lost: {cause}"))
}

/// A health check for an unknown service.
pub fn unknown_health_service() -> Status {
    Status::not_found("unknown service")
}

/// The error for a call to `path`, for which no service has a method.
///
/// `served` is the service that was reached, if any. It distinguishes an unknown method from an unknown
/// service.
pub fn unknown_path(path: &str, served: Option<&str>) -> Status {
    let name = path.strip_prefix('/').unwrap_or(path);
    let Some((service, method)) = name.rsplit_once('/') else {
        return Status::unimplemented(format!("malformed method name: {path:?}"));
    };
    if served == Some(service) {
        Status::unimplemented(format!("unknown method {method} for service {service}"))
    } else {
        Status::unimplemented(format!("unknown service {service}"))
    }
}

/// The text for all that is no member, on the peer port.
pub const WRONG_PORT: &str =
    "holdfast: this is a member's peer port; use its client port, usually 2379";

/// The error for a call to `path` on the peer port. Members rely on UNIMPLEMENTED for the services of later releases.
pub fn unknown_peer_path(path: &str) -> Status {
    if path.starts_with("/holdfast.peer.") {
        return Status::unimplemented("");
    }
    Status::failed_precondition(WRONG_PORT)
}

/// A call of a web page that may not use this member, for this `reason`.
pub fn foreign_site(reason: &str) -> Status {
    Status::permission_denied(reason.trim_end())
}

/// A path under `/v3/` without a method.
pub fn unknown_json_path() -> Status {
    Status::not_found("Not Found")
}

/// A gateway request with an HTTP method other than POST.
pub fn only_post() -> Status {
    Status::unimplemented("Method Not Allowed")
}

/// A request for `holdfast.v1` that is neither gRPC nor a POST of JSON.
pub fn only_json_by_post() -> Status {
    let text = "holdfast: send a POST with the header Content-Type: application/json";
    with_reason(Status::invalid_argument(text), Reason::BadRequest)
}

/// A JSON request for a `method` of `holdfast.v1` that takes a stream.
pub fn only_grpc(method: &str) -> Status {
    Status::unimplemented(format!(
        "holdfast: {method} needs gRPC; in JSON, use Acquire and Release"
    ))
}

pub fn malformed_json(reason: String) -> Status {
    Status::invalid_argument(reason)
}

pub fn json_too_large(max_bytes: usize) -> Status {
    Status::resource_exhausted(format!("holdfast: JSON of more than {max_bytes} bytes"))
}

/// An invalid timeout header.
pub fn malformed_timeout(text: &HeaderValue) -> Status {
    let text = String::from_utf8_lossy(text.as_bytes());
    Status::invalid_argument(format!("invalid grpc-timeout: {text}"))
}

pub fn malformed_hash() -> Status {
    Status::invalid_argument(
        "holdfast: hashedPassword must be a bcrypt hash of 60 bytes, in base64",
    )
}

pub(super) fn grpc_without_http2() -> Status {
    Status::internal("holdfast: gRPC requires HTTP/2; over HTTP/1.1, send JSON to /v3/")
}

pub(super) fn grpc_without_post() -> Status {
    Status::internal("holdfast: gRPC requires the method POST")
}

pub(super) fn malformed_grpc_timeout() -> Status {
    Status::internal("malformed grpc-timeout: it must be 1 to 8 digits and one of H, M, S, m, u, n")
}

pub(super) fn metadata_too_large(max_bytes: usize) -> Status {
    Status::resource_exhausted(format!(
        "holdfast: metadata exceed the limit of {max_bytes} bytes; send fewer or shorter values"
    ))
}

/// The error of etcd's gRPC library that corresponds to an error created by tonic. `None` if both are the same
/// or `status` was not created by tonic.
pub fn translate_tonic_error(status: &Status) -> Option<Status> {
    // A message above the receive limit. If a newer release of tonic changes this text, the tests of `gate`
    // fail.
    if status.code() != Code::OutOfRange || !status.message().contains("message length too large") {
        return None;
    }
    let mut numbers = status
        .message()
        .split(|letter: char| !letter.is_ascii_digit())
        .filter(|digits| !digits.is_empty());
    let (size, limit) = (numbers.next()?, numbers.next()?);
    Some(Status::resource_exhausted(format!(
        "grpc: received message larger than max ({size} vs. {limit})"
    )))
}

/// Converts the `status` with which tonic has ended a stream of requests into etcd's error.
pub fn from_stream_error(status: Status) -> Status {
    translate_tonic_error(&status).unwrap_or(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code_and_message(status: impl Into<Status>) -> (Code, String) {
        let status = status.into();
        (status.code(), status.message().to_owned())
    }

    #[test]
    fn a_rejection_has_the_same_status_when_wrapped_in_a_failure() {
        for rejection in [
            Rejection::Compacted { requested: 1, oldest: 2 },
            Rejection::FutureRevision { requested: 3, current: 2 },
            Rejection::KeyNotFound,
            Rejection::LeaseNotFound(LeaseId(7)),
            Rejection::LeaseExists(LeaseId(7)),
            Rejection::StaleFence { token: 7 },
            Rejection::NoSpace,
            Rejection::Corrupt,
        ] {
            assert_eq!(
                code_and_message(rejection.clone()),
                code_and_message(Failure::Rejected(rejection))
            );
        }
        assert_eq!(
            code_and_message(Failure::Rejected(Rejection::Compacted { requested: 1, oldest: 2 })),
            (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted".into())
        );
    }

    #[test]
    fn locks_keep_the_text_and_lose_the_code() {
        assert_eq!(
            code_and_message(as_unknown(Rejection::LeaseNotFound(LeaseId(7)))),
            (Code::Unknown, "etcdserver: requested lease not found".into())
        );
    }

    #[test]
    fn unknown_paths_have_distinct_errors() {
        let text = |path, served| unknown_path(path, served).message().to_owned();
        assert_eq!(text("/a.B/C", Some("a.B")), "unknown method C for service a.B");
        assert_eq!(text("/a.B/C", None), "unknown service a.B");
        assert_eq!(text("/a.B/C/D", Some("a.B")), "unknown service a.B/C");
        assert_eq!(text("/C", None), "malformed method name: \"/C\"");
    }
}
