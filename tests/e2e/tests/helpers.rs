//! The unit tests of this package's library, as a program that can be named.
//!
//! `--workspace --lib` would also compile the server's unit tests a second time, and `--package` all dependencies, because
//! their features differ.

#[path = "../src/lib.rs"]
mod root;

pub use root::*;
