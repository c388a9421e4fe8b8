//! From a data directory to a running member, and back.
//!
//! | module | |
//! | --- | --- |
//! | [`data_dir`] | the directory, its lock, and the file that identifies its member |
//! | [`log_dir`] | checks that a log on another volume belongs to the directory |
//! | [`bootstrap`] | starts a member from its [`settings`]; reports a [`start_error`] or [`faults`] |
//! | [`stores`] | opens log and state |
//! | [`wiring`] | hands each part of the node what it needs |
//! | [`tasks`] | the background tasks |
//! | [`readiness`] | when the member may serve clients |
//! | [`shutdown`] | stops a member |
//! | [`restore`], [`new_data_dir`] | create a data directory from a saved state |
//! | [`stopped_member`] | reads the data directory of a member that is not running |

pub mod bootstrap;
pub(super) mod data_dir;
mod faults;
pub mod log_dir;
mod new_data_dir;
mod readiness;
pub mod restore;
mod settings;
mod shutdown;
mod start_error;
pub mod stopped_member;
mod stores;
mod tasks;
mod wiring;
