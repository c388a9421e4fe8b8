//! What the black-box tests share: `etcdctl`, other clients, and workloads. `tests/support/harness` starts the members.
//!
//! Nothing here depends on the server's code. `.ci/run full members` runs the tests.

pub mod calls;
pub mod check;
pub mod compose;
pub mod contention;
pub mod disks;
pub mod etcd_server;
pub mod etcdctl;
pub mod history;
pub mod holders;
pub mod library;
pub mod load;
pub mod lock_command;
pub mod memory;
pub mod process;
pub mod promises;
pub mod raw;
pub mod shell;
pub mod timestamp;
pub mod traffic;
pub mod variables;
pub mod watchers;
pub mod wire;

/// The messages of `proto/`.
#[allow(clippy::all, reason = "generated")]
pub mod pb {
    include!(concat!(env!("OUT_DIR"), "/messages.rs"));
}

pub use check::{eventually, status_of, within};
pub use etcdctl::Etcdctl;
pub use holdfast_harness::{Cluster, Exit, addresses, certificates, data, ports, program};
