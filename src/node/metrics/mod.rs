//! What a member reports about itself.
//!
//! Operators are alerted about [`locks`], [`losses`], [`certificates`] and the [`last_backup`]. The first two are here, and not in
//! `lock/`, because each applied entry updates them.

pub(super) mod certificates;
pub(super) mod last_backup;
pub(super) mod locks;
mod losses;
