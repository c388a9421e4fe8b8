//! etcd's services: [`kv`], [`watch`], [`lease`], [`lock`], [`election`], [`auth`], [`cluster`] and [`maintenance`].
//!
//! | shared by them | |
//! | --- | --- |
//! | [`convert`], [`header`] | requests into checked commands, and replies into responses |
//! | [`audit`] | log lines about changes of members, users and alarms |
//! | [`writes`], [`fence`], [`contention`], [`range_stream`] | parts of KV |
//! | [`keep_alive`], [`packed_events`] | parts of Lease and of Watch |

pub mod audit;
pub mod auth;
pub mod cluster;
mod contention;
pub mod convert;
pub mod fence;
pub mod header;
mod keep_alive;
pub mod kv;
pub mod lease;
pub mod maintenance;
mod packed_events;
pub mod range_stream;
pub mod version;
pub mod watch;
mod writes;

#[cfg(test)]
mod fuzz_tests;
pub mod send_times;
pub mod timings;
