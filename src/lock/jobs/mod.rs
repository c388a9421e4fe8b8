//! Jobs that run once.
//!
//! [`record`] keeps the record of a job for the holder of its lock, over HTTP too. A caller with a session reaches it through
//! [`attempts`], which is a part of the Jobs [`service`]. That also serves the [`listing`] of all jobs.

mod attempts;
pub mod listing;
pub mod record;
pub mod service;
