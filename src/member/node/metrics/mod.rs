//! What a member reports about itself.
//!
//! - [`meters`]: metrics that are counted; [`stats`]: metrics that are read when asked for;
//! - [`locks`], [`certificates`], [`last_backup`]: what operators are alerted about.

pub(super) mod certificates;
pub(super) mod last_backup;
pub(super) mod locks;
pub(super) mod meters;
pub(super) mod stats;
