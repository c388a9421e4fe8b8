//! The harness of the black-box tests: clusters of real processes, `etcdctl`, and workloads.
//!
//! The harness does not depend on the server's code. It starts a binary with etcd's flags and uses only the
//! network, so the same tests run against Holdfast and against etcd:
//!
//! ```text
//! HOLDFAST_BIN=DIR/usr/bin/etcd ETCDCTL=DIR/usr/bin/etcdctl cargo test
//! ```
//!
//! Where Holdfast differs from etcd on purpose, a test calls [`target_is_etcd`] and expects the behaviour of its
//! target. No test is skipped.

pub mod addresses;
pub mod calls;
pub mod certificates;
pub mod check;
pub mod compose;
pub mod disk_model;
pub mod disks;
pub mod etcd_server;
pub mod etcdctl;
pub mod history;
pub mod holders;
pub mod load;
pub mod lock_command;
pub mod memory;
pub mod ports;
pub mod process;
pub mod program;
pub mod raw;
pub mod shell;
pub mod strace;
pub mod timestamp;
pub mod traffic;
pub mod variables;
pub mod watchers;
pub mod wire;

pub use check::{eventually, status_of, within};
pub use etcdctl::Etcdctl;
pub use process::{Cluster, Exit};
pub use program::target_is_etcd;
