//! etcd's services: [`kv`], [`watch`], [`lease`], [`auth`], [`cluster`] and [`maintenance`].
//!
//! Each turns a request into a checked command or read, gives that to the node, and turns the reply into etcd's response. Unmodified
//! clients must notice no difference, so the scripts in `tests/compat` compare the answers with etcd's. Its Lock and Election
//! services are in `lock/` and `election/`.
//!
//! | shared by them | |
//! | --- | --- |
//! | [`convert`], [`header`] | requests into checked commands, and replies into responses |
//! | [`audit`] | log lines about changes of members, users and alarms |
//! | [`writes`], [`fence`], [`numbered`], [`contention`], [`range_stream`] | parts of KV |
//! | [`keep_alive`], [`packed_events`] | parts of Lease and of Watch |
//! | [`timings`], [`send_times`], [`version`] | their metrics, and the release of etcd that they report |

pub mod audit;
pub mod auth;
pub mod cluster;
mod contention;
pub mod convert;
pub mod fence;
#[cfg(test)]
mod fuzz_tests;
pub mod header;
mod keep_alive;
pub mod kv;
pub mod lease;
pub mod maintenance;
pub mod numbered;
pub mod packed_events;
mod range_stream;
pub mod send_times;
pub mod timings;
pub mod version;
pub mod watch;
mod writes;
