//! The replicated state machine and its storage, with the basic types and all that a simulation replaces.
//!
//! This crate is internal. `docs/internals/architecture.md` shows its place among the others.

pub mod clock;
pub mod encoding;
pub mod fuzz;
pub mod golden;
pub mod machine;
pub mod memory;
pub mod metrics;
pub mod mutant;
pub mod random;
mod status;
pub mod storage;
pub mod sync;
mod thread_safe;
pub mod types;
pub mod vfs;
