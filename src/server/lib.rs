//! A member as a process: its API, settings, certificates, log and listeners.
//!
//! This crate is internal. `docs/internals/architecture.md` shows its place among the others.

pub mod api;
pub mod config;
pub mod process;
pub mod telemetry;
pub mod tls;
