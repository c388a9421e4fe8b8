//! Turns the file `neighbours` into a list of `overload::Neighbour`, with encoded requests.

use std::error::Error;
use std::fmt::Write;
use std::{env, fs};

use prost::Message;
use protox::prost_reflect::{DynamicMessage, MethodDescriptor};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=../../proto\ncargo::rerun-if-changed=neighbours");
    let mut compiler = protox::Compiler::new(["../../proto"])?;
    for folder in ["../../proto/etcd", "../../proto/holdfast/v1"] {
        for entry in fs::read_dir(folder)? {
            compiler.open_file(entry?.path())?;
        }
    }
    let methods = Vec::from_iter(
        compiler.descriptor_pool().services().flat_map(|it| Vec::from_iter(it.methods())),
    );
    let path_of = |method: &MethodDescriptor| {
        format!("{}/{}", method.parent_service().full_name(), method.name())
    };
    let (table, mut list) = (fs::read_to_string("neighbours")?, String::new());
    if let Some(path) =
        methods.iter().map(path_of).find(|path| !table.split_whitespace().any(|word| word == path))
    {
        return Err(format!("add a line for {path} to tests/faults/neighbours").into());
    }
    for line in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let words = Vec::from_iter(line.split_whitespace());
        let [name, load, path, request @ ..] = &words[..] else { return Err(line.into()) };
        let ((connections, calls), request) =
            (load.split_once('x').ok_or(line)?, request.join(" "));
        let is_grpc = !path.starts_with('/');
        let (first, repeated) = match is_grpc {
            true => encode(methods.iter().find(|it| path_of(it) == *path).ok_or(line)?, &request)
                .map_err(|error| format!("{name}: {error}"))?,
            false => (request.into_bytes(), Vec::new()),
        };
        let (path, first, repeated) =
            (path.trim_start_matches('/'), first.escape_ascii(), repeated.escape_ascii());
        writeln!(
            list,
            r#"Neighbour {{ name: "{name}", connections: {connections}, calls: {calls}, path: "{path}", is_grpc: {is_grpc},
                first: b"{first}", repeated: b"{repeated}" }},"#
        )?;
    }
    Ok(fs::write(env::var("OUT_DIR")? + "/neighbours.rs", format!("&[{list}]"))?)
}

/// The frames of the first message, and of the repeated ones.
fn encode(method: &MethodDescriptor, request: &str) -> Result<(Vec<u8>, Vec<u8>), Box<dyn Error>> {
    let frame = |text: String| -> Result<Vec<u8>, Box<dyn Error>> {
        let message = DynamicMessage::parse_text_format(method.input(), &text)?.encode_to_vec();
        Ok([&[0][..], &u32::try_from(message.len())?.to_be_bytes(), &message].concat())
    };
    let mut messages = request.split(">>");
    let first = frame(messages.next().unwrap_or_default().replace("LARGE", &"x".repeat(100_000)))?;
    let repeated = messages.flat_map(|text| {
        (1..=500).map(|number| frame(text.replace("NUMBER", &number.to_string())))
    });
    Ok((first, repeated.collect::<Result<Vec<_>, _>>()?.concat()))
}
