//! The methods and messages of all client services as tables, for the conversion between JSON and protobuf.
//!
//! `build.rs` generates the tables from `proto/`.

pub struct Method {
    pub service: &'static str,
    pub name: &'static str,
    pub input: &'static Message,
    pub output: &'static Message,
    pub client_streaming: bool,
    pub server_streaming: bool,
}

impl Method {
    /// Finds the method `name`, in the format `SERVICE/METHOD`.
    pub fn find(name: &str) -> Option<&'static Method> {
        let (service, name) = name.split_once('/')?;
        METHODS.iter().find(|method| method.service == service && method.name == name)
    }

    /// Whether it belongs to `holdfast.v1`, and not to etcd's API.
    pub fn is_own(&self) -> bool {
        self.service.starts_with("holdfast.")
    }
}

pub struct Message {
    /// In numerical order, which is also the order in JSON.
    pub fields: &'static [Field],
}

pub struct Field {
    pub number: u32,
    /// The name in the `.proto` file. Used for writing, and accepted for reading.
    pub name: &'static str,
    /// The name in lowerCamelCase. Also accepted for reading.
    pub json_name: &'static str,
    pub kind: Kind,
    pub is_list: bool,
    /// The oneof to which the field belongs. At most one of its fields is set.
    pub oneof: Option<&'static str>,
}

pub enum Kind {
    Bool,
    Int64,
    Uint64,
    Uint32,
    String,
    Bytes,
    /// The numbers and names of the enum's values.
    Enum(&'static [(i32, &'static str)]),
    Message(&'static Message),
}

impl Kind {
    /// The name of the type in errors.
    pub fn name(&self) -> &'static str {
        match self {
            Kind::Bool => "bool",
            Kind::Int64 => "int64",
            Kind::Uint64 => "uint64",
            Kind::Uint32 => "uint32",
            Kind::String => "string",
            Kind::Bytes => "bytes",
            Kind::Enum(_) => "enum",
            Kind::Message(_) => "message",
        }
    }
}

include!(concat!(env!("OUT_DIR"), "/gateway.rs"));
