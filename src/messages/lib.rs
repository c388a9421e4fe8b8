//! The messages and services of `proto/` as Rust types. `build.rs`, at the top of the repository, generates them.
//!
//! | module | |
//! | --- | --- |
//! | [`pb`] | the generated code, and tables that describe it for the JSON gateway |
//! | [`codec`] | how a message travels in a gRPC call |
//! | [`reason`] | the trailer that names why a call of `holdfast.v1` has failed |

pub mod codec;
pub mod pb;
pub mod reason;
