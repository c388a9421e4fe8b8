//! The messages and services of `proto/`, and how they travel in gRPC calls.
//!
//! This crate is internal. `docs/internals/architecture.md` shows its place among the others.

pub mod codec;
pub mod pb;
pub mod reason;
