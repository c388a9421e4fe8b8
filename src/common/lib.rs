//! The rules that a member, the CLI and the Rust library must apply alike.
//!
//! The server uses nothing of `clients/`, and a program that uses the library must not compile the server. So what both
//! need lies here, below both. This crate uses no other crate of Holdfast.
//!
//! ```text
//!      the CLI
//!      /     \
//!  server   clients/rust
//!      \     /
//!      common
//! ```
//!
//! | module | has | the server uses it for |
//! | --- | --- | --- |
//! | [`once`] | the record of a job that runs once, and the decision to start, skip or refuse it | jobs over HTTP, their lists and metrics |
//! | [`trust`] | the verification of certificates | the connections of clients and peers |
//! | [`secrets`] | the hiding of a password or key that was given in the wrong place | its log and its errors |
//! | [`text`] | the decoding of text files | YAML and PEM files |
//! | [`shell`] | the quoting of words | the commands that its messages suggest |
//!
//! **An edit here changes what members store or accept.** A record of [`once`] is a value in the cluster, which members
//! of the previous release and the libraries of other languages also read and write: see `docs/reference/once-specification.md`.
//! [`trust`] decides who may connect to a member.
//!
//! Every user of the Rust library compiles this crate. So add only what both sides need.

#![forbid(unsafe_code)]

pub mod once;
pub mod secrets;
pub mod shell;
pub mod text;
pub mod trust;
