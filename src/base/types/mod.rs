//! Basic types that all layers use: revisions, keys and ranges, ids of leases and members, releases, the
//! time in entries, and text from users.
//!
//! These types do no I/O, read no clock and do not depend on protobuf.

mod ids;
mod key_range;
mod release;
mod revision;
pub mod text;
mod timestamp;

pub use ids::{ClusterId, Incarnation, LeaseId, MemberId};
pub use key_range::KeyRange;
pub use release::Release;
pub use revision::Revision;
pub use timestamp::Timestamp;

/// The target of log events that report a change which can be undone and recur, such as a lost quorum. The log
/// shows several of them a minute before it collapses them.
pub const CHANGE: &str = "holdfast::change";
