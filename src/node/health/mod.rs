//! A member's self-monitoring and statistics.
//!
//! - [`disk_space`], [`memory`]: action before either is used up;
//! - [`disk_stall`]: a disk that hangs;
//! - [`divergence`]: whether all members computed the same state;
//! - [`meters`]: metrics that are counted; [`facts`]: metrics that are read when asked for.

pub(super) mod disk_space;
pub(super) mod disk_stall;
pub(super) mod divergence;
pub(super) mod facts;
pub(super) mod memory;
pub(super) mod meters;

pub(super) struct HealthState {
    pub disk: disk_space::Disk,
    pub stall: disk_stall::Stall,
}
