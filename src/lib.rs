//! Holdfast: locks, leader election and replicated configuration behind etcd's v3 API.
//!
//! This library is internal: it is the program `holdfast`, split off for the tests. Applications use the gRPC API in
//! `proto/`. It has the commands and the allocator's settings, and the crates in the other folders have the server.
//! `docs/internals/architecture.md` shows how they fit together.

pub mod allocator;
pub mod cli;
