//! The failures on which commands branch.
//!
//! etcd's API gives many refusals one gRPC code, and tells them apart only by fixed texts. This file turns those into a
//! type, so that no command reads a text.

use std::error::Error;
use std::io;

use holdfast_client::internal::NO_USER;
use tokio::time::error::Elapsed;
use tonic::{Code, Status};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    Unimplemented,
    Denied,
    /// Connecting or the call has reached its time limit.
    TimedOut,
    LoginRequired,
    WrongPassword,
    UserExists,
    UserNotFound,
    RoleNotFound,
    NoLeader,
    NotLeader,
    Overloaded,
    /// Too few members are connected for a change of membership.
    Unhealthy,
    FutureRevision,
    /// The request has too many bytes or operations.
    TooLarge,
    /// The range of a delete has locks or records of jobs.
    NotOnlyData,
    /// Another refusal that etcd sends with the code UNKNOWN, which otherwise leaves the outcome open.
    OtherRefusal,
}

const TEXT_ENDINGS: [(&str, Cause); 15] = [
    (NO_USER, Cause::LoginRequired),
    ("invalid user ID or password", Cause::WrongPassword),
    ("password was given for no password user", Cause::WrongPassword),
    ("user name already exists", Cause::UserExists),
    ("user name not found", Cause::UserNotFound),
    ("role name not found", Cause::RoleNotFound),
    ("no leader", Cause::NoLeader),
    ("not leader", Cause::NotLeader),
    ("too many requests", Cause::Overloaded),
    ("unhealthy cluster", Cause::Unhealthy),
    ("not enough started members", Cause::Unhealthy),
    ("future revision", Cause::FutureRevision),
    ("too many operations in txn request", Cause::TooLarge),
    ("request is too large", Cause::TooLarge),
    ("which `holdfast del --spare-locks` keeps", Cause::NotOnlyData),
];

impl Cause {
    pub fn of(status: &Status) -> Option<Cause> {
        let text = status.message();
        if let Some((_, cause)) = TEXT_ENDINGS.iter().find(|(end, _)| text.ends_with(end)) {
            return Some(*cause);
        }
        let mut sources = std::iter::successors(status.source(), |&error| error.source());
        match status.code() {
            Code::Unimplemented => Some(Cause::Unimplemented),
            Code::PermissionDenied => Some(Cause::Denied),
            Code::DeadlineExceeded => Some(Cause::TimedOut),
            Code::Unknown if text.starts_with("etcdserver") => Some(Cause::OtherRefusal),
            _ if sources.any(is_timeout) || text.ends_with("deadline has elapsed") => {
                Some(Cause::TimedOut)
            }
            _ => None,
        }
    }
}

fn is_timeout(error: &(dyn Error + 'static)) -> bool {
    let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
    error.is::<Elapsed>() || kind == Some(io::ErrorKind::TimedOut)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_grpc::status::Refusal;
    use holdfast_node::{ChangeFailure, ChangeRefusal, LoginFailure, MoveFailure};
    use holdfast_raft::replica::Failure;
    use holdfast_state_machine::AuthRejection;

    #[test]
    fn the_refusals_of_a_member_have_their_causes() {
        let change = |refusal| Status::from(ChangeFailure::Refused(refusal));
        for (status, cause) in [
            (change(ChangeRefusal::Unhealthy), Cause::Unhealthy),
            (change(ChangeRefusal::NotEnoughStarted), Cause::Unhealthy),
            (AuthRejection::UserEmpty.into(), Cause::LoginRequired),
            (AuthRejection::UserExists.into(), Cause::UserExists),
            (AuthRejection::UserNotFound.into(), Cause::UserNotFound),
            (AuthRejection::RoleNotFound.into(), Cause::RoleNotFound),
            (LoginFailure::Wrong.into(), Cause::WrongPassword),
            (LoginFailure::Passwordless.into(), Cause::WrongPassword),
            (Failure::NoLeader.into(), Cause::NoLeader),
            (Failure::TooManyRequests.into(), Cause::Overloaded),
            (MoveFailure::NotLeader.into(), Cause::NotLeader),
            (MoveFailure::TooSlow.into(), Cause::OtherRefusal),
            (Refusal::TooManyOperations.into(), Cause::TooLarge),
            (Refusal::RequestTooLarge.into(), Cause::TooLarge),
        ] {
            assert_eq!(Cause::of(&status), Some(cause), "{status}");
        }
        assert_eq!(Cause::of(&Failure::Unknown.into()), None);
    }
}
