//! The protobuf messages that the client uses, with the names of `proto/`, which also documents them.
//!
//! They are written out, so that the crate builds without `protoc` and without a build script. A test compares them
//! with `proto/`.

#![allow(missing_docs, clippy::large_enum_variant, reason = "they follow proto/")]

pub mod etcd;
pub mod holdfast;
