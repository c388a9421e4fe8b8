//! The replicated state machine and its storage, with the basic types and all that a simulation replaces.
//!
//! This crate is internal. `docs/internals/architecture.md` shows its place among the others.

pub mod blocking;
pub mod clock;
pub mod encoding;
pub mod fuzz;
pub mod golden;
pub mod memory;
pub mod metrics;
pub mod mutant;
pub mod random;
pub mod sync;
pub mod thread_safe;
pub mod types;
pub mod vfs;
