//! The errors of `holdfast.v1` for taking and watching locks.

use tonic::{Code, Status};

use crate::etcd::call::EnterFailure;
use crate::inspect::watch::WatchFailure;
use holdfast_grpc::status::{LockRefusal, holdfast_status};
use holdfast_messages::pb::holdfastpb::Reason;
use holdfast_messages::reason::own_status;

/// Converts an error of taking a lock.
pub fn from_enter_failure(failure: EnterFailure) -> Status {
    match failure {
        EnterFailure::LeaseNotFound => LockRefusal::LeaseNotFound.into(),
        EnterFailure::Expired => LockRefusal::SessionEnded.into(),
        EnterFailure::Removed(reason) => {
            own_status(Code::FailedPrecondition, Reason::PlaceLost, reason)
        }
        // The first is returned in a normal response, and the second has no caller.
        EnterFailure::Busy | EnterFailure::Cancelled => LockRefusal::Internal.into(),
        EnterFailure::DeadlineNear => LockRefusal::DeadlineNear.into(),
        EnterFailure::Failed(failure) => holdfast_status(failure),
    }
}

/// Converts an error of watching locks.
pub fn from_watch_failure(failure: WatchFailure) -> Status {
    match failure {
        WatchFailure::TooManyLocks(max) => LockRefusal::TooManyLocks(max).into(),
        WatchFailure::Failed(failure) => holdfast_status(failure),
    }
}
