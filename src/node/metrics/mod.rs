//! What a member reports about itself.
//!
//! - [`meters`]: metrics that are counted; [`stats`]: metrics that are read when asked for;
//! - [`locks`], [`losses`], [`certificates`], [`last_backup`]: what operators are alerted about.

pub(super) mod certificates;
pub(super) mod last_backup;
pub(super) mod locks;
mod losses;
