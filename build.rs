//! Compiles `proto/` to Rust without `protoc`. Generates the JSON gateway's tables and the descriptors for
//! reflection from the part that clients use.
//!
//! Paths are relative: cargo runs this in `src/messages`, the package that it belongs to.

use std::collections::BTreeSet;
use std::env;
use std::error::Error;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use protox::prost_reflect::prost::Message as _;
use protox::prost_reflect::prost_types::FileDescriptorSet;
use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};

const PROTO: &str = "../../proto";
const FILES: &[&str] = &[
    "etcd/mvccpb.proto",
    "etcd/authpb.proto",
    "etcd/header.proto",
    "etcd/kv.proto",
    "etcd/watch.proto",
    "etcd/lease.proto",
    "etcd/cluster.proto",
    "etcd/maintenance.proto",
    "etcd/auth.proto",
    "etcd/v3lockpb.proto",
    "etcd/v3electionpb.proto",
    "holdfast/peer.proto",
    "holdfast/v1/locks.proto",
    "holdfast/v1/elections.proto",
    "holdfast/v1/upgrade.proto",
    "holdfast/v1/monitor.proto",
    "holdfast/v1/inspector.proto",
    "holdfast/v1/journal.proto",
    "holdfast/v1/accounts.proto",
    "holdfast/v1/usage.proto",
    "holdfast/v1/jobs.proto",
    "holdfast/v1/losses.proto",
    "holdfast/v1/keys.proto",
    "holdfast/v1/channels.proto",
    "holdfast/v1/changes.proto",
];

/// Texts of the generated code and their replacements. tonic's call types are monomorphized for each method, while
/// those of `src/messages/codec/calls.rs` are shared.
const PATCHES: [(&str, &str); 4] = [
    ("tonic::server::Grpc::new(", "crate::codec::calls::Server::new("),
    ("B: Body + ", "B: Body<Data = Bytes> + "),
    ("tonic::client::Grpc<", "crate::codec::calls::Client<"),
    ("tonic::client::Grpc::", "crate::codec::calls::Client::"),
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={PROTO}");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let descriptors = protox::compile(FILES, [PROTO])?;
    let for_clients = for_clients(descriptors.clone());
    let pool = DescriptorPool::from_file_descriptor_set(for_clients.clone())?;
    fs::write(out.join("gateway.rs"), tables(&pool)?)?;
    let with_services = descriptors.file.iter().filter(|file| !file.service.is_empty());
    let packages: BTreeSet<String> = with_services.map(|file| file.package().to_owned()).collect();
    tonic_prost_build::configure()
        .build_client(true)
        .build_server(true)
        .bytes(".")
        .codec_path("crate::codec::LeanCodec")
        .extern_path(".etcdserverpb.WatchResponse", "crate::pb::WatchResponse")
        .compile_fds(descriptors)?;
    for package in packages {
        patch(&out.join(format!("{package}.rs")))?;
    }
    Ok(fs::write(out.join("descriptors.bin"), for_clients.encode_to_vec())?)
}

/// Leaves out the protocol between members.
fn for_clients(mut descriptors: FileDescriptorSet) -> FileDescriptorSet {
    descriptors.file.retain(|file| !file.package().starts_with("holdfast.peer."));
    descriptors
}

/// Applies [`PATCHES`] to a generated file with services. Fails if one does not match, or if tonic's types remain,
/// because the code could then compile and silently bypass ours.
fn patch(path: &Path) -> Result<(), Box<dyn Error>> {
    let outdated = |finding: String| {
        Err(format!("{} {finding}: adapt PATCHES in build.rs to this tonic", path.display()).into())
    };
    let mut text = fs::read_to_string(path)?;
    for (old, new) in PATCHES {
        if !text.contains(old) {
            return outdated(format!("has no `{old}`"));
        }
        text = text.replace(old, new);
    }
    if let Some(left) = ["server::Grpc", "client::Grpc:"].iter().find(|it| text.contains(**it)) {
        return outdated(format!("still has `{left}`"));
    }
    Ok(fs::write(path, text)?)
}

/// Generates the methods of all services with their requests and responses, in the types of
/// `src/messages/pb/schema.rs`.
fn tables(pool: &DescriptorPool) -> Result<String, Box<dyn Error>> {
    let mut text = String::from("pub static METHODS: &[Method] = &[\n");
    let mut found = Vec::new();
    for service in pool.services() {
        for method in service.methods() {
            writeln!(
                text,
                "Method {{ service: {:?}, name: {:?}, input: &{}, output: &{}, \
                 client_streaming: {}, server_streaming: {} }},",
                service.full_name(),
                method.name(),
                table_name(&method.input()),
                table_name(&method.output()),
                method.is_client_streaming(),
                method.is_server_streaming(),
            )?;
            found.extend([method.input(), method.output()]);
        }
    }
    text.push_str("];\n");
    let mut written = BTreeSet::new();
    while let Some(message) = found.pop() {
        let name = table_name(&message);
        if !written.insert(name.clone()) {
            continue;
        }
        writeln!(text, "static {name}: Message = Message {{ fields: &[")?;
        for field in message.fields() {
            if let Kind::Message(inner) = field.kind() {
                found.push(inner);
            }
            writeln!(
                text,
                "Field {{ number: {}, name: {:?}, json_name: {:?}, kind: {}, is_list: {}, \
                 oneof: {:?} }},",
                field.number(),
                field.name(),
                field.json_name(),
                kind(&field)?,
                field.is_list(),
                field.containing_oneof().map(|oneof| oneof.full_name().to_owned()),
            )?;
        }
        text.push_str("] };\n");
    }
    Ok(text)
}

fn table_name(message: &MessageDescriptor) -> String {
    message.full_name().replace('.', "_").to_uppercase()
}

fn kind(field: &FieldDescriptor) -> Result<String, Box<dyn Error>> {
    Ok(match field.kind() {
        Kind::Message(message) => format!("Kind::Message(&{})", table_name(&message)),
        Kind::Enum(numbers) => {
            let values = numbers.values();
            let values: Vec<_> =
                values.map(|value| (value.number(), value.name().to_owned())).collect();
            format!("Kind::Enum(&{values:?})")
        }
        Kind::Bool => "Kind::Bool".to_owned(),
        Kind::Int64 => "Kind::Int64".to_owned(),
        Kind::Uint64 => "Kind::Uint64".to_owned(),
        Kind::Uint32 => "Kind::Uint32".to_owned(),
        Kind::String => "Kind::String".to_owned(),
        Kind::Bytes => "Kind::Bytes".to_owned(),
        other => return Err(format!("{}: no JSON for {other:?} yet", field.full_name()).into()),
    })
}
