//! Generates the library's messages from `proto/`, without `protoc`.
//!
//! Every user of the library compiles them, so only those of the methods that it calls are generated.

use std::collections::BTreeSet;
use std::error::Error;

use protox::prost_reflect::{DescriptorPool, MessageDescriptor};

const PROTO: &str = "../../proto";
const FILES: [&str; 10] = [
    "etcd/auth.proto",
    "etcd/kv.proto",
    "etcd/lease.proto",
    "etcd/watch.proto",
    "holdfast/v1/changes.proto",
    "holdfast/v1/elections.proto",
    "holdfast/v1/jobs.proto",
    "holdfast/v1/keys.proto",
    "holdfast/v1/locks.proto",
    "holdfast/v1/losses.proto",
];
/// The messages of the other methods of KV are parts of Txn.
const METHODS: [&str; 13] = [
    "etcdserverpb.Auth.Authenticate",
    "etcdserverpb.KV.Txn",
    "etcdserverpb.Lease.LeaseGrant",
    "etcdserverpb.Lease.LeaseRevoke",
    "etcdserverpb.Watch.Watch",
    "holdfast.v1.Changes.Follow",
    "holdfast.v1.Elections.Observe",
    "holdfast.v1.Jobs.Begin",
    "holdfast.v1.Keys.OpenWriter",
    "holdfast.v1.Locks.Get",
    "holdfast.v1.Locks.Session",
    "holdfast.v1.Locks.Watch",
    "holdfast.v1.Losses.Report",
];
/// The types that `Client::queue` returns to programs. They may gain fields or variants.
const EXPORTED: [&str; 5] = [
    ".holdfast.v1.Forced",
    ".holdfast.v1.Kind",
    ".holdfast.v1.Lock",
    ".holdfast.v1.Place",
    ".holdfast.v1.ReleaseWish",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={PROTO}");
    let descriptors = protox::compile(FILES, [PROTO])?;
    let pool = DescriptorPool::from_file_descriptor_set(descriptors.clone())?;
    let needed = needed_messages(&pool);
    let mut config = prost_build::Config::new();
    for unneeded in pool.all_messages().filter(|it| !needed.contains(it.full_name())) {
        // prost generates no code for a type that is declared to exist elsewhere.
        config.extern_path(format!(".{}", unneeded.full_name()), "()");
    }
    // prost derives no Eq for a message with a list of messages.
    config.bytes(["."]).type_attribute(".holdfast.v1.Lock", "#[derive(Eq)]");
    for message in EXPORTED {
        config.type_attribute(message, "#[non_exhaustive]");
    }
    // Each hold keeps two copies of its Granted, and this field is many times as large as the rest.
    config.boxed(".holdfast.v1.SessionResponse.Granted.obstacle");
    Ok(config.compile_fds(descriptors)?)
}

/// The full names of the requests and responses of [`METHODS`], and of all messages that their code refers to.
fn needed_messages(pool: &DescriptorPool) -> BTreeSet<String> {
    let methods = pool.services().flat_map(|service| Vec::from_iter(service.methods()));
    let called = methods.filter(|method| METHODS.contains(&method.full_name()));
    let mut pending: Vec<MessageDescriptor> =
        called.flat_map(|method| [method.input(), method.output()]).collect();
    let mut needed = BTreeSet::new();
    while let Some(message) = pending.pop() {
        if !needed.insert(message.full_name().to_owned()) {
            continue;
        }
        pending.extend(message.parent_message().into_iter().chain(message.child_messages()));
        for kind in message.fields().map(|field| field.kind()) {
            pending.extend(kind.as_message().cloned());
            pending.extend(kind.as_enum().and_then(|it| it.parent_message()));
        }
    }
    needed
}
