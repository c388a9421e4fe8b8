//! Reads the file `neighbours`, whose header describes its language, and encodes its requests.

use std::fs;

use bytes::Bytes;
use holdfast_e2e::raw::grpc_frame;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use protox::prost_reflect::{DynamicMessage, MessageDescriptor, MethodDescriptor};

use super::Outcome;

const TABLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/neighbours");
const PROTO: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto");
const LARGE_BYTES: usize = 100_000;
/// How often a stream sends one of its repeated messages before the next one.
const REPETITIONS: u32 = 500;

#[derive(Clone)]
pub struct Neighbour {
    pub name: String,
    pub connections: usize,
    /// The callers on each connection. Zero means one, with a new connection for each round.
    pub callers: usize,
    pub user: String,
    /// The calls of one round.
    pub steps: Vec<Step>,
}

#[derive(Clone)]
pub struct Step {
    /// Without a leading slash.
    pub path: String,
    /// `None` for a route of plain HTTP.
    pub method: Option<MethodDescriptor>,
    pub request: String,
    /// The encoded request, if it is the same in each round.
    pub constant: Option<Bytes>,
    /// What a stream sends again and again after its request.
    pub repeated: Bytes,
    pub effect: Effect,
    /// Parts of the texts of expected refusals.
    pub refusals: Vec<String>,
}

/// What shows that a call has done its work.
#[derive(Clone, PartialEq, Eq)]
pub enum Effect {
    Success,
    /// A response in which this field is set.
    Field(String),
    /// One of the expected refusals.
    Refusal,
}

/// All neighbours.
///
/// # Errors
///
/// If a line is wrong, or a method of `proto/` has no neighbour.
pub fn read() -> Outcome<Vec<Neighbour>> {
    let methods = methods()?;
    let mut neighbours = Vec::new();
    let text = fs::read_to_string(TABLE)?;
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        add_line(line, &methods, &mut neighbours)
            .map_err(|error| format!("{error}, in: {line}"))?;
    }
    let is_called =
        |path: &String| neighbours.iter().flat_map(|it| &it.steps).any(|it| it.path == *path);
    match methods.iter().map(path_of).find(|path| !is_called(path)) {
        Some(path) => Err(format!("add a line for {path} to tests/faults/neighbours").into()),
        None => Ok(neighbours),
    }
}

fn methods() -> Outcome<Vec<MethodDescriptor>> {
    let mut compiler = protox::Compiler::new([PROTO])?;
    for folder in ["etcd", "holdfast/v1"] {
        for entry in fs::read_dir(format!("{PROTO}/{folder}"))? {
            compiler.open_file(entry?.path())?;
        }
    }
    let pool = compiler.descriptor_pool();
    Ok(pool.services().flat_map(|service| Vec::from_iter(service.methods())).collect())
}

fn path_of(method: &MethodDescriptor) -> String {
    format!("{}/{}", method.parent_service().full_name(), method.name())
}

fn add_line(
    line: &str,
    methods: &[MethodDescriptor],
    neighbours: &mut Vec<Neighbour>,
) -> Outcome<()> {
    let mut words = line.split_whitespace();
    let mut column = || words.next().ok_or("a column is missing");
    if !line.starts_with(' ') {
        let name = column()?.to_owned();
        let (connections, callers) = column()?.split_once('x').ok_or("the load has no x")?;
        neighbours.push(Neighbour {
            name,
            connections: connections.parse()?,
            callers: callers.parse()?,
            user: column()?.to_owned(),
            steps: Vec::new(),
        });
    }
    let path = column()?;
    let method = methods.iter().find(|method| path_of(method) == path).cloned();
    if method.is_none() && !path.starts_with('/') {
        return Err("there is no such method".into());
    }
    let step = Step::parse(path, method, &Vec::from_iter(words).join(" "))?;
    neighbours.last_mut().ok_or("the line has no neighbour")?.steps.push(step);
    Ok(())
}

impl Step {
    fn parse(path: &str, method: Option<MethodDescriptor>, text: &str) -> Outcome<Step> {
        let mut parts = text.split("!!").map(str::trim);
        let call = parts.next().unwrap_or_default();
        let (messages, effect) = call.split_once("=>").unwrap_or((call, ""));
        let mut messages = messages.split(">>").map(str::trim);
        let mut step = Step {
            path: path.trim_start_matches('/').to_owned(),
            method,
            request: messages.next().unwrap_or_default().replace("LARGE", &"x".repeat(LARGE_BYTES)),
            constant: None,
            repeated: Bytes::new(),
            effect: match effect.trim() {
                "" => Effect::Success,
                "refusal" => Effect::Refusal,
                field => Effect::Field(field.to_owned()),
            },
            refusals: parts.map(str::to_owned).collect(),
        };
        if !step.request.contains('$') {
            step.constant = Some(step.encode(&step.request)?);
        }
        let mut repeated = Vec::new();
        for message in messages {
            for number in 1..=REPETITIONS {
                repeated.push(step.encode(&message.replace("$N", &number.to_string()))?);
            }
        }
        step.repeated = repeated.concat().into();
        Ok(step)
    }

    /// The body of a request without variables.
    pub fn encode(&self, text: &str) -> Outcome<Bytes> {
        let Some(method) = &self.method else { return Ok(text.to_owned().into()) };
        Ok(grpc_frame(&DynamicMessage::parse_text_format(method.input(), text)?.encode_to_vec()))
    }

    /// The field `path` of a response to this call, if it is set. A number is in decimal.
    pub fn field(&self, response: &Bytes, path: &str) -> Option<Bytes> {
        if let Some(method) = &self.method {
            return field(&method.output(), response.clone(), path);
        }
        let json: serde_json::Value = serde_json::from_slice(response).ok()?;
        let value = json.get(path)?;
        Some(value.as_str().map_or_else(|| value.to_string(), str::to_owned).into())
    }
}

/// Skips all other fields, because decoding large responses would make the neighbour slower than the member.
fn field(kind: &MessageDescriptor, mut message: Bytes, path: &str) -> Option<Bytes> {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let wanted = kind.get_field_by_name(name)?;
    loop {
        let (number, wire_type) = decode_key(&mut message).ok()?;
        if number != wanted.number() {
            skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
            continue;
        }
        let value_or_length = decode_varint(&mut message).ok()?;
        if wire_type == WireType::Varint {
            return Some(value_or_length.to_string().into());
        }
        message.truncate(value_or_length.try_into().ok()?);
        return if rest.is_empty() {
            Some(message)
        } else {
            field(wanted.kind().as_message()?, message, rest)
        };
    }
}

#[cfg(test)]
mod tests {
    use holdfast_e2e::wire::{DeleteRangeResponse, ResponseHeader};

    use super::*;

    #[test]
    fn a_delete_of_nothing_has_no_effect() {
        let neighbours = read().unwrap();
        let deletes = neighbours.iter().find(|it| it.name == "deletes").unwrap();
        let step = deletes.steps.last().unwrap();
        let header = Some(ResponseHeader { revision: 300, ..Default::default() });
        let response = |deleted| {
            Bytes::from(
                DeleteRangeResponse { header, deleted, prev_kvs: Vec::new() }.encode_to_vec(),
            )
        };
        assert!(step.effect == Effect::Field("deleted".to_owned()));
        assert_eq!(step.field(&response(0), "deleted"), None);
        assert_eq!(step.field(&response(2), "deleted").unwrap(), "2");
        assert_eq!(step.field(&response(2), "header.revision").unwrap(), "300");
    }
}
