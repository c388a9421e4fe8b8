//! A member's self-monitoring and statistics.
//!
//! - [`disk_space`]: refuses writes before the disk is full;
//! - [`sessions`]: how many sessions fit;
//! - [`disk_stall`]: a disk that hangs;
//! - [`divergence`]: whether all members computed the same state;
//! - [`drift`]: whether the settings still fit the cluster;
//! - [`locks`], [`certificates`], [`last_backup`]: what operators are alerted about;
//! - [`meters`]: metrics that are counted; [`stats`]: metrics that are read when asked for.

pub(super) mod certificates;
pub(super) mod disk_space;
pub(super) mod disk_stall;
pub(super) mod divergence;
pub(super) mod drift;
pub(super) mod last_backup;
pub(super) mod locks;
pub(super) mod meters;
pub(super) mod sessions;
pub(super) mod stats;

use std::sync::Arc;

use crate::node::leadership::Leadership;
use crate::node::replica::Replica;

/// Moves the leadership away from a disk that is full or stalled.
pub(super) struct DiskGuard {
    replica: Arc<Replica>,
    leadership: Arc<Leadership>,
}

impl DiskGuard {
    pub fn new(replica: Arc<Replica>, leadership: Arc<Leadership>) -> DiskGuard {
        DiskGuard { replica, leadership }
    }
}
