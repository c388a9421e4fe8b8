//! A member's self-monitoring and statistics.
//!
//! - [`disk_space`], [`memory`]: refuse writes before either runs out;
//! - [`disk_stall`]: a disk that hangs;
//! - [`divergence`]: whether all members computed the same state;
//! - [`meters`]: metrics that are counted; [`stats`]: metrics that are read when asked for.

pub(super) mod disk_space;
pub(super) mod disk_stall;
pub(super) mod divergence;
pub(super) mod memory;
pub(super) mod meters;
pub(super) mod stats;

pub(super) struct HealthState {
    pub disk: disk_space::DiskMonitor,
    pub stall: disk_stall::StallMonitor,
}
