//! Reads of this member's state.
//!
//! - [`read_index`]: the barrier that makes a read linearizable;
//! - [`lock_list`]: pages of locks;
//! - [`survey`]: totals of locks, and the longest waits;
//! - [`usage`], [`prefixes`]: what each user has, and the largest prefixes;
//! - [`jobs`]: the last results of the jobs that run once;
//! - [`long`]: reads that leave the runtime or pause;
//! - [`queries`]: reads of queues, alarms and cluster time. Keys are read from a [`holdfast_mvcc::View`].

pub(super) mod jobs;
pub(super) mod lock_list;
mod prefixes;
pub(super) mod queries;
pub(super) mod survey;
pub(super) mod usage;
