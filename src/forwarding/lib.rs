//! One member without its sockets: proposals, reads, leases, locks, membership and backups.
//!
//! This crate is internal. `docs/internals/architecture.md` shows its place among the others.

pub mod proposals;
pub mod read_index;
