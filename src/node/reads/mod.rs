//! Reads of this member's state. Keys are read from a [`holdfast_mvcc::View`].
//!
//! - [`queries`]: queues, alarms and cluster time;
//! - [`walk`]: large ranges, in steps;
//! - [`usage`], [`prefixes`]: what each user has, and the largest prefixes;
//! - [`lock_list`]: pages of locks. They are here because each applied entry reports its changes to the listings in progress.

pub(super) mod lock_list;
mod prefixes;
pub(super) mod queries;
pub(super) mod usage;
mod walk;
