//! Real member processes for tests and benchmarks.
//!
//! Most tests start a [`Cluster`]. Those that need their own command line or network run each member as a
//! [`Process`]. Other languages use the program in `main.rs`.
//!
//! The harness starts a binary with etcd's flags or the files of [`Init`], and then uses only the network. So it also
//! runs the latest release and etcd. As in a test, a failure is a panic that says what was expected.

// Real processes, in real time.
#![allow(clippy::disallowed_methods)]

pub mod addresses;
pub mod certificates;
mod cluster;
pub mod data;
pub mod disk_model;
mod init;
mod limits;
mod link;
mod messages;
mod patience;
pub mod ports;
mod process;
pub mod program;
mod proxy;
mod releases;
pub mod strace;
pub mod wait;

pub use cluster::{Cluster, founder_flags};
pub use init::Init;
pub use patience::Patience;
pub use process::{Exit, Process};
pub use proxy::Proxy;
pub use releases::{RELEASES, Release};
