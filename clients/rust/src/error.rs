//! Why a call failed or a lock was lost, and how the cluster's answers map to that.

use std::fmt;

use bytes::Bytes;
use tonic::{Code, Status};

use crate::events::shown_label;
use crate::pb::holdfast::session_response::lost;
use crate::pb::holdfast::{self as pb, Reason};

/// The metadata that names the cluster for which a call is meant, and that of a member which refuses it.
pub const CLUSTER: &str = "holdfast-cluster";
/// How the text of [`Error::Unavailable`] begins for a write that was sent.
const IN_DOUBT: &str = "the write may or may not take effect";
/// The text of an anonymous call while authentication is enabled.
pub const NO_USER: &str = "user name is empty";
/// The text for a method that the server lacks. A member of Holdfast has all that the library calls.
const NOT_HOLDFAST: &str = "the endpoint is etcd or etcd's gRPC proxy, which lacks Holdfast's API for locks and \
    elections: connect to members of Holdfast, or use `etcdctl lock` or a client of etcd";
/// How a member before 0.9.0 refuses a call of `once`, and what that means.
pub(crate) const NO_BEGIN: &str = "unknown method Begin for service holdfast.v1.Jobs";
const TOO_OLD: &str = "a member is too old to run jobs once for this client: upgrade all members";
/// The same for shards, before 0.10.0.
pub(crate) const NO_FOLLOW: &str = "unknown service holdfast.v1.Changes";
const TOO_OLD_FOR_SHARDS: &str = "shards need members of 0.10.0 or later: upgrade the members";
/// The endings of etcd's texts for a token that a new login can replace.
const TOKEN_ERRORS: [&str; 4] =
    ["invalid auth token", "revision of auth store is old", "revision in header is old", NO_USER];

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A try found the lock taken, or a wait ran out. The request has left the queue.
    #[error("{0}")]
    Busy(Box<Busy>),
    /// The lock is no longer held, and its work was cancelled. Or another client has removed a waiter.
    #[error(transparent)]
    Lost(#[from] Loss),
    /// The cluster refused a fenced call, because its token is not a holder's.
    #[error("stale fencing token: the lock is no longer held")]
    Stale,
    /// A setting or an argument is wrong.
    #[error("{0}")]
    Invalid(String),
    /// The credentials are missing or wrong.
    #[error("{0}")]
    Unauthenticated(String),
    /// The user lacks a permission.
    #[error("{0}")]
    Denied(String),
    /// No member responded in time. For a write, see [`Error::is_outcome_unknown`].
    #[error("the cluster is out of reach: {0}")]
    Unavailable(String),
    /// The client was closed.
    #[error("the client is closed")]
    Closed,
    /// Closing has waited in vain for a guard. The client keeps its lock until it is dropped, and closes then.
    #[error("a guard was not dropped, and keeps its lock until it is")]
    StillHeld,
    /// The cluster refused for another reason, and has changed nothing.
    #[error("{message}")]
    Refused {
        /// For programs.
        reason: Reason,
        /// For people.
        message: String,
    },
    /// All attempts of [`Client::once`](crate::Client::once) have failed or crashed. This call has done no work.
    #[error("{0}")]
    Exhausted(String),
    /// The work of [`Client::once`](crate::Client::once) has succeeded, but the cluster has not confirmed the record of
    /// that. Another call may repeat the work.
    #[error("{0}")]
    Unrecorded(String),
    /// The work of [`Client::once`](crate::Client::once) has returned the result of a process that has failed.
    #[error("{0}")]
    Failed(String),
}

impl Error {
    /// The cluster's reason for a refusal. [`Reason::Unknown`] for other errors.
    pub fn reason(&self) -> Reason {
        match self {
            Error::Refused { reason, .. } => *reason,
            Error::Stale => Reason::StaleToken,
            Error::Invalid(_) => Reason::BadRequest,
            Error::Unauthenticated(_) => Reason::Unauthenticated,
            Error::Denied(_) => Reason::PermissionDenied,
            Error::Busy(_)
            | Error::Lost(_)
            | Error::Unavailable(_)
            | Error::Closed
            | Error::Exhausted(_)
            | Error::Unrecorded(_)
            | Error::Failed(_)
            | Error::StillHeld => Reason::Unknown,
        }
    }

    /// Whether this is the error of a write that was sent, but whose time or lock ended before a response. It may have
    /// taken effect, or may still until a later write of this client has succeeded. From cluster version 7 on, the
    /// failure of one member does not cause this.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Error::Unavailable(text) if text.starts_with(IN_DOUBT))
    }

    pub(crate) fn in_doubt(cause: &str) -> Error {
        Error::Unavailable(format!("{IN_DOUBT}: {cause}"))
    }

    /// Whether another member, or the same one later, may succeed.
    pub(crate) fn may_pass(&self) -> bool {
        matches!(self, Error::Unavailable(_)) || self.is_transient()
    }

    pub(crate) fn refusal(reason: Reason, message: &str) -> Error {
        let message = message.trim_start_matches("holdfast: ").to_owned();
        match reason {
            Reason::BadRequest => Error::Invalid(message),
            Reason::StaleToken => Error::Stale,
            Reason::Unauthenticated if message.ends_with(NO_USER) => {
                Error::Unauthenticated(format!(
                    "the cluster requires authentication ({NO_USER}): pass a user, or set ETCDCTL_USER"
                ))
            }
            Reason::Unauthenticated => Error::Unauthenticated(message),
            Reason::PermissionDenied => Error::Denied(message),
            Reason::OutcomeUnknown => Error::Unavailable(message),
            reason => Error::Refused { reason, message },
        }
    }

    /// Whether the member has done nothing, and another one may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self.reason(), Reason::NoLeader | Reason::Stopping | Reason::TooManyRequests)
    }

    /// Whether the refusal lasts until an operator acts.
    pub(crate) fn is_alarm(&self) -> bool {
        matches!(self.reason(), Reason::NoSpace | Reason::Corrupt)
    }

    /// The text without the words that [`Error::Unavailable`] puts before it.
    pub(crate) fn detail(&self) -> String {
        match self {
            Error::Unavailable(detail) => detail.clone(),
            other => other.to_string(),
        }
    }

    pub(crate) fn from_status(status: &Status) -> Error {
        if let Some(source) = std::error::Error::source(status) {
            return Error::Unavailable(root_cause(source));
        }
        let message = status.message();
        let named = status.metadata().get("holdfast-reason").and_then(|name| name.to_str().ok());
        // etcd's services name no reason.
        let reason = named.and_then(Reason::from_str_name).unwrap_or_else(|| match status.code() {
            _ if status.metadata().contains_key(CLUSTER) => Reason::OutcomeUnknown,
            _ if is_token_error(status) => Reason::Unauthenticated,
            _ if is_wrong_password(status) => Reason::Unauthenticated,
            _ if message.ends_with("stale fencing token") => Reason::StaleToken,
            _ if message.ends_with("no leader") => Reason::NoLeader,
            _ if message.ends_with("not supported for learner") => Reason::NoLeader,
            _ if message.ends_with("too many requests") => Reason::TooManyRequests,
            _ if message.ends_with("database space exceeded") => Reason::NoSpace,
            Code::NotFound if message.ends_with("lease not found") => Reason::LeaseNotFound,
            Code::InvalidArgument => Reason::BadRequest,
            Code::PermissionDenied => Reason::PermissionDenied,
            Code::DataLoss => Reason::Corrupt,
            // The 404 of a proxy that is being reloaded.
            Code::Unimplemented if message.contains("HTTP status code") => Reason::OutcomeUnknown,
            Code::Unimplemented => Reason::ClusterVersion,
            Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::Internal
            | Code::Aborted
            | Code::Unknown => Reason::OutcomeUnknown,
            _ => Reason::Unknown,
        });
        let is_not_holdfast = reason == Reason::ClusterVersion && named.is_none();
        let text = match message {
            NO_BEGIN => TOO_OLD,
            NO_FOLLOW => TOO_OLD_FOR_SHARDS,
            _ if is_not_holdfast => NOT_HOLDFAST,
            _ => message,
        };
        Error::refusal(reason, text)
    }
}

/// Whether a new login may cure this failure.
pub(crate) fn is_token_error(status: &Status) -> bool {
    status.code() == Code::Unauthenticated
        || TOKEN_ERRORS.iter().any(|text| status.message().ends_with(text))
}

/// Whether a login has failed for its user or its password.
pub(crate) fn is_wrong_password(status: &Status) -> bool {
    status.message().contains("authentication failed")
}

/// Whether a login has failed because the cluster needs none.
pub(crate) fn is_auth_disabled(status: &Status) -> bool {
    status.message().ends_with("authentication is not enabled")
}

/// The innermost text of an error. That of the transport only says that something has failed.
pub fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// A lock that was not granted, or what has kept a request waiting.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Busy {
    /// The first name that was not free. After a wait whose holder is unknown, the request's first name.
    pub name: Bytes,
    /// The first holder, whose `label` names its request. A wait asks for it within its last second, and has `None` if no
    /// response came.
    pub holder: Option<pb::Place>,
    /// The number of queue entries before this request, or 0 if the holder is unknown.
    pub position: i64,
}

impl Busy {
    pub(crate) fn reported(busy: pb::session_response::Busy) -> Box<Busy> {
        Box::new(Busy { name: busy.name, holder: busy.holder, position: busy.position })
    }
}

impl fmt::Display for Busy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, holder) =
            (String::from_utf8_lossy(&self.name), holder_text(self.holder.as_ref()));
        write!(formatter, "lock {name:?} is busy: {holder}")
    }
}

/// Says who holds a lock.
pub(crate) fn holder_text(holder: Option<&pb::Place>) -> String {
    match holder {
        Some(place) => format!("it is held by {} (token {})", client_text(place), place.token),
        None => "its holder is unknown".to_owned(),
    }
}

/// The owner of a queue entry, and its label.
pub(crate) fn client_text(pb::Place { owner, lease, label, .. }: &pb::Place) -> String {
    match (owner.is_empty(), shown_label(label)) {
        (true, label) => format!("lease {lease:x}{label}"),
        (false, label) => format!("{}{label}", owner.escape_debug()),
    }
}

/// Escapes all that could move the cursor or break the line. Unlike `escape_debug`, it keeps quotes readable.
fn escaped(text: &str) -> String {
    const KEPT: [char; 3] = ['"', '\'', '\\'];
    let pieces = text.split_inclusive(KEPT).map(|piece| {
        let (plain, kept) = piece.split_at(piece.trim_end_matches(KEPT).len());
        format!("{}{kept}", plain.escape_debug())
    });
    pieces.collect()
}

/// The end of a hold. It is final: a later grant has a new token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the lock was lost: {}", escaped(reason))]
#[non_exhaustive]
pub struct Loss {
    /// For programs.
    pub cause: Cause,
    /// For people.
    pub reason: String,
    /// The authenticated user who removed the queue entry, or empty.
    pub user: String,
}

/// What ended a hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// No renewal was confirmed in time: the cluster was out of reach, or this process was paused.
    Unconfirmed,
    /// The lease expired or was revoked, or the cluster was restored.
    SessionEnded,
    /// Another client took the lock by force.
    Forced,
    /// Another client released the queue entry, or deleted or overwrote its key.
    Removed,
    /// The work reported no progress to the watchdog.
    Stalled,
    /// This program gave the lock up.
    Released,
    /// The client was closed.
    Closed,
    /// The lock belongs to the parent of this process.
    Forked,
}

impl Loss {
    pub(crate) fn new(cause: Cause) -> Loss {
        let reason = match cause {
            Cause::Unconfirmed => "no renewal of its lease was confirmed in time",
            Cause::SessionEnded => "its lease has expired or was revoked",
            Cause::Forced => "another client took it by force",
            Cause::Removed => "another client removed its key",
            Cause::Stalled => "its work reported no progress to the watchdog",
            Cause::Released => "this program released it",
            Cause::Closed => "the client was closed",
            Cause::Forked => "it belongs to the parent of this process",
        };
        Loss { cause, reason: reason.to_owned(), user: String::new() }
    }

    pub(crate) fn reported(lost: pb::session_response::Lost) -> Loss {
        let known = Loss::new(match lost.cause() {
            lost::Cause::LeaseEnded => Cause::SessionEnded,
            lost::Cause::Forced => Cause::Forced,
            _ => Cause::Removed,
        });
        let reason = if lost.reason.is_empty() { known.reason } else { lost.reason };
        Loss { cause: known.cause, reason, user: lost.user }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_trailer_decides_and_etcds_texts_stand_in_for_it() {
        let mut status = Status::failed_precondition("holdfast: gone");
        status.metadata_mut().insert("holdfast-reason", "SESSION_ENDED".parse().unwrap());
        let refused = Error::Refused { reason: Reason::SessionEnded, message: "gone".into() };
        assert_eq!(Error::from_status(&status), refused);

        let reason = |status| Error::from_status(&status).reason();
        let anonymous = Status::invalid_argument("etcdserver: user name is empty");
        assert_eq!(reason(anonymous), Reason::Unauthenticated);
        assert_eq!(reason(Status::unavailable("etcdserver: no leader")), Reason::NoLeader);
        let no_lease = Status::not_found("etcdserver: requested lease not found");
        assert_eq!(reason(no_lease), Reason::LeaseNotFound);
        // Its write may still take effect, so it must not be repeated.
        let timed_out = Error::from_status(&Status::unavailable("etcdserver: request timed out"));
        assert!(matches!(timed_out, Error::Unavailable(_)) && !timed_out.is_transient());
    }

    #[test]
    fn a_reason_stays_on_its_line() {
        let loss = Loss { reason: "Zoë's \"fix\"\n\x1b[2J".into(), ..Loss::new(Cause::Forced) };
        assert_eq!(loss.to_string(), r#"the lock was lost: Zoë's "fix"\n\u{1b}[2J"#);
    }

    #[test]
    fn a_busy_lock_names_the_label_of_its_holder_as_text() {
        let (owner, label) = ("vm:7".to_owned(), "a\"\n\x1b[2J".to_owned());
        let holder = Some(pb::Place { owner, label, token: 5, ..pb::Place::default() });
        let expected = r#"lock "x" is busy: it is held by vm:7 (label "a\"\n\u{1b}[2J") (token 5)"#;
        assert_eq!(Busy { name: "x".into(), holder, position: 1 }.to_string(), expected);
    }

    #[test]
    fn a_missing_service_is_reported_as_etcd_with_the_way_to_lock_there() {
        let error = Error::from_status(&Status::unimplemented("unknown service holdfast.v1.Locks"));
        assert_eq!(error.reason(), Reason::ClusterVersion);
        assert!(error.to_string().contains("`etcdctl lock`"), "{error}");
    }
}
