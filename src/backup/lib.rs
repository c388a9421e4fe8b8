//! Saves the state of a cluster to a file, and restores a cluster from such a file.
//!
//! ```text
//! running member --save--> file --restore--> data directory of each member of a new cluster
//! stopped member --offline-^
//! ```
//!
//! Clusters write files in etcd's format ([`etcd`], [`bolt`]), so that etcd's tools work on them. Files from cluster
//! version 0 may be in a format of their own, which is only read ([`mod@format`], [`reader`]). An
//! [`archive::Archive`] reads all of them as the pairs of a state, and [`verify`] checks a download in little memory.

pub mod archive;
pub mod bolt;
pub mod compare;
mod dropped_runs;
pub mod empty;
pub mod etcd;
pub mod force_new_cluster;
pub mod format;
mod key_count;
pub mod longest_ttl;
pub mod new_cluster;
pub mod offline;
pub mod old_data;
pub mod reader;
pub mod restore;
pub mod save;
pub mod scratch;
pub mod summary;
pub mod swap;
mod unpack;
pub mod verify;

#[cfg(test)]
mod tests;
