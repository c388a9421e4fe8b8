//! Holdfast: locks, leader election and replicated configuration behind etcd's v3 API.
//!
//! This library is internal: it is the program `holdfast`, split off for the tests. Applications use the gRPC API in
//! `proto/`. See `docs/internals/architecture.md` for how the layers fit together.

pub mod api;
pub mod backup;
mod blocking;
mod budget;
pub mod cli;
mod client;
pub mod clock;
mod codec;
pub mod concurrency;
pub mod config;
pub mod dial;
mod fair;
mod former_paths;
#[cfg(test)]
mod fuzz;
pub mod machine;
pub mod metrics;
pub(crate) mod mutant;
pub mod node;
mod payer;
pub mod pb;
pub mod raft;
pub mod server;
pub mod storage;
pub mod telemetry;
pub mod tls;
pub mod types;
pub mod vfs;
pub mod watch;
