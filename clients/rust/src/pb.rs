//! The protobuf messages that the library uses. `build.rs` generates them from `proto/`, which documents them.

#![allow(dead_code, missing_docs, clippy::all, reason = "the code is generated")]

/// etcd's package `etcdserverpb`.
pub mod etcd {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}

/// The generated code refers to this package by its name.
mod mvccpb {
    include!(concat!(env!("OUT_DIR"), "/mvccpb.rs"));
}

/// The package `holdfast.v1`.
pub mod holdfast {
    pub use self::v1::*;

    /// The generated code finds `mvccpb` two levels up.
    mod v1 {
        include!(concat!(env!("OUT_DIR"), "/holdfast.v1.rs"));
    }
}
