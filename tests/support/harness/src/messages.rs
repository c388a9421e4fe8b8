//! The few fields that the harness needs. Generated stubs would lengthen the build of every test.

use prost::Message;

/// Any request that begins with one or two strings.
#[derive(Clone, Message)]
pub struct Strings {
    #[prost(string, tag = "1")]
    pub first: String,
    #[prost(string, tag = "2")]
    pub second: String,
}

impl Strings {
    pub fn of(first: &str, second: &str) -> Strings {
        Strings { first: first.to_owned(), second: second.to_owned() }
    }
}

#[derive(Message)]
pub struct AuthenticateResponse {
    #[prost(string, tag = "2")]
    pub token: String,
}

#[derive(Message)]
pub struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    pub header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    pub leader: u64,
    #[prost(uint64, tag = "6")]
    pub raft_term: u64,
}

#[derive(Message)]
pub struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    pub member_id: u64,
}

#[derive(Message)]
pub struct SupportResponse {
    #[prost(uint32, tag = "3")]
    pub supported_version: u32,
    #[prost(uint32, tag = "4")]
    pub cluster_version: u32,
}

#[derive(Clone, Message)]
pub struct GrantPermission {
    #[prost(string, tag = "1")]
    role: String,
    #[prost(message, optional, tag = "2")]
    permission: Option<Permission>,
}

impl GrantPermission {
    /// Lets `role` read and write all keys that begin with `prefix`.
    pub fn of(role: &str, prefix: &str) -> GrantPermission {
        const READ_WRITE: i32 = 2;
        let mut range_end = Vec::from(prefix);
        // Text has no byte 0xff.
        *range_end.last_mut().expect("a prefix is not empty") += 1;
        let permission = Permission { kind: READ_WRITE, key: prefix.into(), range_end };
        GrantPermission { role: role.to_owned(), permission: Some(permission) }
    }
}

#[derive(Clone, Message)]
struct Permission {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(bytes, tag = "2")]
    key: Vec<u8>,
    #[prost(bytes, tag = "3")]
    range_end: Vec<u8>,
}
