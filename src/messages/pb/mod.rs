//! The generated protobuf types, clients and servers of `proto/`, and one type of our own.
//!
//! A module per package, named like the package, so that the paths between packages resolve.

// Lints do not apply to generated code.
#![allow(clippy::all, missing_docs)]

pub mod schema;
mod watch_response;

pub use watch_response::{WatchResponse, pack};

/// The files of `proto/` that clients use, for reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Keys, values and their changes.
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

/// Users, roles and permissions.
pub mod authpb {
    tonic::include_proto!("authpb");
}

/// The services KV, Watch, Lease, Cluster, Maintenance and Auth.
pub mod etcdserverpb {
    pub use super::WatchResponse;
    tonic::include_proto!("etcdserverpb");
}

/// The Lock service.
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}

/// The Election service.
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}

pub use holdfast::peer::v1 as peer;
pub use holdfast::v1 as holdfastpb;

/// Holdfast's own protocols: between members, and for clients beside etcd's services.
pub mod holdfast {
    pub mod v1 {
        tonic::include_proto!("holdfast.v1");
    }
    pub mod peer {
        pub mod v1 {
            tonic::include_proto!("holdfast.peer.v1");
        }
    }
}
