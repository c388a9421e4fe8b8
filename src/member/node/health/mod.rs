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

use std::sync::{Arc, Mutex};

pub(super) struct HealthState {
    pub locks: Arc<locks::LockLedger>,
    pub certificates: Mutex<Vec<certificates::CertificateExpiry>>,
    pub has_refused_files: std::sync::atomic::AtomicBool,
    pub welcomes_sessions: std::sync::atomic::AtomicBool,
    pub default_session_ttl_seconds: std::sync::atomic::AtomicI64,
    pub move_requests: Arc<holdfast_state::metrics::Counter>,
    pub last_backup: Arc<last_backup::LastBackup>,
    pub disk: disk_space::DiskMonitor,
    pub stall: disk_stall::StallMonitor,
}
