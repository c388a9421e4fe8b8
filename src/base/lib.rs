//! What every part of a member uses, and what a simulation replaces.
//!
//! The replicated parts of a member are handed a [`clock`] for time and randomness, and a [`vfs`] for their files.
//! So a test can run a whole cluster from one seed, and cut its power.
//!
//! | module | |
//! | --- | --- |
//! | [`types`], [`encoding`] | revisions, keys and ids, and how stored values are encoded |
//! | [`clock`], [`vfs`] | time, randomness and files |
//! | [`memory`], [`metrics`] | the rules for a member's memory; counters |
//! | [`blocking`], [`stream`], [`sync`], [`thread`], [`mod@thread_safe`] | helpers for tasks and threads |
//! | [`mutant`], [`fuzz`], [`golden`], [`random`] | for tests: deliberate defects, damaged input, recorded bytes, seeds |

pub mod blocking;
pub mod clock;
pub mod encoding;
pub mod fuzz;
pub mod golden;
pub mod memory;
pub mod metrics;
pub mod mutant;
pub mod random;
pub mod stream;
pub mod sync;
pub mod thread;
pub mod thread_safe;
pub mod types;
pub mod vfs;
