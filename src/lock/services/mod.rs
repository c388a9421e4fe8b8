//! The services of `holdfast.v1` for locks.

mod attempts;
pub mod convert;
pub mod inspector;
pub mod jobs;
pub mod journal;
pub mod locks;
pub mod losses;
pub mod session;
pub(crate) mod status;
