//! Raft with its log and network, the fan-out of events to watchers, and the sharing of time and memory among clients.
//!
//! This crate is internal. `docs/internals/architecture.md` shows its place among the others.

pub mod budget;
pub mod fair;
pub mod payer;
pub mod token_bucket;
