//! The workloads. Each repeats until the run stops it.

mod acquire;
mod compact;
pub mod disks;
mod election;
mod expiry;
mod fleet;
mod kv;
mod lease;
mod liveness;
mod lock;
mod login;
mod membership;
mod ordinary;
mod poll;
mod recipe;
mod session;
mod thin;
mod watch;
mod witness;

pub use acquire::acquirers;
pub use compact::compact;
pub use election::{candidates, observers, win_free_election};
pub use expiry::{Expiry, expire_together};
pub use fleet::Fleet;
pub use kv::{bulk, fill, kv, put, put_request, reads};
pub use lease::{leases, renew_late, renew_on_time, renew_once};
pub use liveness::{STEADY_TIME, watch_with_leader, write_until_steady};
pub use lock::{locks, take_free_lock};
pub use login::require_logins;
pub use membership::{change_members, list_members};
pub use ordinary::{ORDINARY_PREFIX, Ordinary, Wait};
pub use poll::{POLL_WAIT, Polls, pollers};
pub use recipe::recipes;
pub use session::{remove_by_force, sessions};
pub use thin::{
    JOBS, THIN_PREFIX, Thin, channel_holders, job_callers, library_caller, thin_candidates,
};
pub use watch::watchers;
pub use witness::{history_of, witness};
