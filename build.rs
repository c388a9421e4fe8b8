//! Compiles `proto/` to Rust without `protoc`. Generates the JSON gateway's tables and the descriptors for
//! reflection from the part that clients use, and the list of the page's files.
//!
//! Paths are relative: cargo runs this in the folder of the package.

use std::collections::BTreeSet;
use std::env;
use std::error::Error;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use protox::prost_reflect::prost::Message as _;
use protox::prost_reflect::prost_types::FileDescriptorSet;
use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};

const FILES: [&str; 17] = [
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
];

const ASSETS: &str = "src/api/http/ui/assets";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed={ASSETS}");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let descriptors = protox::compile(FILES, ["proto"])?;
    let for_clients = for_clients(descriptors.clone());
    let pool = DescriptorPool::from_file_descriptor_set(for_clients.clone())?;
    fs::write(out.join("gateway.rs"), tables(&pool)?)?;
    tonic_prost_build::configure()
        .build_client(true)
        .build_server(true)
        .bytes(".")
        .codec_path("crate::codec::LeanCodec")
        .extern_path(".etcdserverpb.WatchResponse", "crate::pb::WatchResponse")
        .compile_fds(descriptors)?;
    share_code(&out)?;
    fs::write(out.join("descriptors.bin"), for_clients.encode_to_vec())?;
    Ok(fs::write(out.join("assets.rs"), assets()?)?)
}

/// Leaves out the protocol between members.
fn for_clients(mut descriptors: FileDescriptorSet) -> FileDescriptorSet {
    descriptors.file.retain(|file| !file.package().starts_with("holdfast.peer."));
    descriptors
}

/// Generates the name, content type and content of each file of the page. Skips others, such as those of editors.
fn assets() -> Result<String, Box<dyn Error>> {
    let mut lines = BTreeSet::new();
    for file in fs::read_dir(ASSETS)? {
        let name = file?.file_name().to_string_lossy().into_owned();
        let content_type = match name.split_once('.') {
            Some((_, "html")) => "text/html; charset=utf-8",
            Some((_, "css")) => "text/css; charset=utf-8",
            Some((_, "js")) => "text/javascript; charset=utf-8",
            Some((_, "svg")) => "image/svg+xml",
            _ => continue,
        };
        let path = format!("concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/{ASSETS}/\", {name:?})");
        lines.insert(format!("({name:?}, {content_type:?}, include_bytes!({path})),\n"));
    }
    Ok(format!("&[\n{}]\n", String::from_iter(lines)))
}

/// Replaces tonic's call types, which are monomorphized for each method, with those of
/// `src/codec/calls.rs`.
fn share_code(folder: &Path) -> Result<(), Box<dyn Error>> {
    for file in fs::read_dir(folder)? {
        let path = file?.path();
        if path.extension().is_none_or(|it| it != "rs") {
            continue;
        }
        let text = fs::read_to_string(&path)?;
        let text = text.replace("tonic::server::Grpc::new(", "crate::codec::calls::Server::new(");
        let text = text.replace("B: Body + ", "B: Body<Data = Bytes> + ");
        let text = text.replace("tonic::client::Grpc<", "crate::codec::calls::Client<");
        fs::write(&path, text.replace("tonic::client::Grpc::", "crate::codec::calls::Client::"))?;
    }
    Ok(())
}

/// Generates the methods of all services with their requests and responses, in the types of
/// `src/api/http/gateway/schema.rs`.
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
