//! The [`Reason`] that accompanies an error of `holdfast.v1`, so that programs need not read its text.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::pb::holdfastpb::Reason;

/// The trailer with the name of the reason.
pub const REASON: &str = "holdfast-reason";

pub fn with_reason(mut status: Status, reason: Reason) -> Status {
    status.metadata_mut().insert(REASON, MetadataValue::from_static(reason.as_str_name()));
    status
}

pub fn reason_of(status: &Status) -> Option<Reason> {
    Reason::from_str_name(status.metadata().get(REASON)?.to_str().ok()?)
}

/// An error of our own, with the prefix that sets it apart from those of etcd.
pub fn own_status(code: Code, reason: Reason, text: impl std::fmt::Display) -> Status {
    with_reason(Status::new(code, format!("holdfast: {text}")), reason)
}
