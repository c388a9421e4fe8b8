//! Messages of the package `holdfast.v1`.

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Header {
    #[prost(uint64, tag = "1")]
    pub cluster_id: u64,
    #[prost(uint64, tag = "2")]
    pub member_id: u64,
    #[prost(int64, tag = "3")]
    pub revision: i64,
    #[prost(uint64, tag = "4")]
    pub term: u64,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Place {
    #[prost(int64, tag = "1")]
    pub position: i64,
    #[prost(bytes = "bytes", tag = "2")]
    pub key: bytes::Bytes,
    #[prost(int64, tag = "3")]
    pub token: i64,
    #[prost(int64, tag = "4")]
    pub lease: i64,
    #[prost(bool, tag = "5")]
    pub live: bool,
    #[prost(bool, tag = "6")]
    pub inferred: bool,
    #[prost(string, tag = "7")]
    pub owner: String,
    #[prost(string, tag = "8")]
    pub client: String,
    #[prost(int64, tag = "9")]
    pub ttl_seconds: i64,
    #[prost(int64, tag = "10")]
    pub left_ms: i64,
    #[prost(int64, tag = "11")]
    pub waited_ms: i64,
    #[prost(int64, tag = "12")]
    pub held_ms: i64,
    #[prost(int64, tag = "13")]
    pub held_since_unix_ms: i64,
    #[prost(message, optional, tag = "14")]
    pub asked: Option<ReleaseWish>,
    #[prost(string, tag = "15")]
    pub user: String,
    #[prost(uint32, tag = "16")]
    pub weight: u32,
    #[prost(uint32, tag = "17")]
    pub limit: u32,
    #[prost(uint32, optional, tag = "18")]
    pub slot: Option<u32>,
    #[prost(bytes = "bytes", tag = "19")]
    pub value: bytes::Bytes,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ReleaseWish {
    #[prost(string, tag = "1")]
    pub by: String,
    #[prost(string, tag = "2")]
    pub reason: String,
    #[prost(int64, tag = "3")]
    pub age_ms: i64,
    #[prost(bool, tag = "4")]
    pub told: bool,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Lock {
    #[prost(bytes = "bytes", tag = "1")]
    pub name: bytes::Bytes,
    #[prost(message, optional, tag = "2")]
    pub holder: Option<Place>,
    #[prost(message, repeated, tag = "3")]
    pub waiters: Vec<Place>,
    #[prost(int64, tag = "4")]
    pub waiting: i64,
    #[prost(message, repeated, tag = "5")]
    pub forced: Vec<Forced>,
    #[prost(message, repeated, tag = "6")]
    pub holders: Vec<Place>,
    #[prost(int64, tag = "7")]
    pub holding: i64,
    #[prost(int64, tag = "8")]
    pub held_weight: i64,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Forced {
    #[prost(int64, tag = "1")]
    pub token: i64,
    #[prost(string, tag = "2")]
    pub owner: String,
    #[prost(string, tag = "3")]
    pub client: String,
    #[prost(string, tag = "4")]
    pub by: String,
    #[prost(string, tag = "5")]
    pub reason: String,
    #[prost(int64, tag = "6")]
    pub age_ms: i64,
    #[prost(string, tag = "7")]
    pub user: String,
    #[prost(string, tag = "8")]
    pub by_client: String,
    #[prost(bool, tag = "9")]
    pub released: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Reason {
    Unknown = 0,
    BadRequest = 1,
    SessionEnded = 2,
    Superseded = 3,
    UnknownId = 4,
    IdInUse = 5,
    TooManyPlaces = 6,
    TooManyRequests = 7,
    LeaseNotFound = 8,
    NotHeld = 9,
    StaleToken = 10,
    PlaceLost = 11,
    NotGrantedInTime = 12,
    NoLeader = 13,
    Stopping = 14,
    OutcomeUnknown = 15,
    NoSpace = 16,
    Corrupt = 17,
    Unauthenticated = 18,
    PermissionDenied = 19,
    ClusterVersion = 20,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SessionRequest {
    #[prost(oneof = "session_request::Request", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub request: Option<session_request::Request>,
}

pub mod session_request {
    #[derive(Clone, PartialEq, Eq, prost::Oneof)]
    pub enum Request {
        #[prost(message, tag = "1")]
        Open(Open),
        #[prost(message, tag = "2")]
        Attach(Attach),
        #[prost(message, tag = "3")]
        Ping(Ping),
        #[prost(message, tag = "4")]
        Enter(Enter),
        #[prost(message, tag = "5")]
        Leave(Leave),
        #[prost(message, tag = "6")]
        Relax(Relax),
        #[prost(message, tag = "7")]
        Close(Close),
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Open {
        #[prost(string, tag = "1")]
        pub owner: String,
        #[prost(int64, tag = "2")]
        pub ttl_seconds: i64,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Attach {
        #[prost(int64, tag = "1")]
        pub lease: i64,
        #[prost(uint64, tag = "2")]
        pub epoch: u64,
        #[prost(uint64, repeated, tag = "3")]
        pub granted: Vec<u64>,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Ping {
        #[prost(uint64, tag = "1")]
        pub id: u64,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Enter {
        #[prost(uint64, tag = "1")]
        pub id: u64,
        #[prost(message, repeated, tag = "2")]
        pub wants: Vec<Want>,
        #[prost(bool, tag = "3")]
        pub only_if_free: bool,
        #[prost(bool, tag = "4")]
        pub plain_keys: bool,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Want {
        #[prost(bytes = "bytes", tag = "1")]
        pub name: bytes::Bytes,
        #[prost(uint32, tag = "2")]
        pub weight: u32,
        #[prost(uint32, tag = "3")]
        pub limit: u32,
        #[prost(bytes = "bytes", tag = "4")]
        pub value: bytes::Bytes,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Leave {
        #[prost(uint64, tag = "1")]
        pub id: u64,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Relax {
        #[prost(uint64, tag = "1")]
        pub id: u64,
        #[prost(bytes = "bytes", tag = "2")]
        pub name: bytes::Bytes,
        #[prost(uint32, tag = "3")]
        pub weight: u32,
        #[prost(uint32, tag = "4")]
        pub limit: u32,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Close {}
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SessionResponse {
    #[prost(oneof = "session_response::Response", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11")]
    pub response: Option<session_response::Response>,
}

/// A [`SessionResponse`] that can also be a Move, KeepSpare or Stay. Programs match [`session_response::Response`]
/// exhaustively, so it cannot get another variant. At most one of the fields is set.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SessionResponseOrMove {
    #[prost(oneof = "session_response::Response", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11")]
    pub response: Option<session_response::Response>,
    #[prost(message, optional, tag = "12")]
    pub r#move: Option<session_response::Move>,
    #[prost(message, optional, tag = "13")]
    pub keep_spare: Option<session_response::KeepSpare>,
    #[prost(message, optional, tag = "14")]
    pub stay: Option<session_response::Stay>,
}

pub mod session_response {
    #[derive(Clone, PartialEq, Eq, prost::Oneof)]
    pub enum Response {
        #[prost(message, tag = "1")]
        Attached(Attached),
        #[prost(message, tag = "2")]
        Renewed(Renewed),
        #[prost(message, tag = "3")]
        Queued(Queued),
        #[prost(message, tag = "4")]
        Granted(Granted),
        #[prost(message, tag = "5")]
        Busy(Busy),
        #[prost(message, tag = "6")]
        Refused(Refused),
        #[prost(message, tag = "7")]
        Relaxed(Relaxed),
        #[prost(message, tag = "8")]
        Asked(Asked),
        #[prost(message, tag = "9")]
        Lost(Lost),
        #[prost(message, tag = "10")]
        Left(Left),
        #[prost(message, tag = "11")]
        Closed(Closed),
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Attached {
        #[prost(int64, tag = "1")]
        pub lease: i64,
        #[prost(uint64, tag = "2")]
        pub epoch: u64,
        #[prost(int64, tag = "3")]
        pub ttl_seconds: i64,
        #[prost(uint64, repeated, tag = "4")]
        pub granted: Vec<u64>,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Renewed {
        #[prost(uint64, tag = "1")]
        pub ping_id: u64,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Queued {
        #[prost(uint64, tag = "1")]
        pub id: u64,
        #[prost(int64, tag = "2")]
        pub token: i64,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Granted {
        #[prost(uint64, tag = "1")]
        pub id: u64,
        #[prost(int64, tag = "2")]
        pub token: i64,
        #[prost(int64, tag = "3")]
        pub revision: i64,
        #[prost(message, repeated, tag = "4")]
        pub places: Vec<Held>,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Held {
        #[prost(bytes = "bytes", tag = "1")]
        pub name: bytes::Bytes,
        #[prost(bytes = "bytes", tag = "2")]
        pub key: bytes::Bytes,
        #[prost(uint32, tag = "3")]
        pub weight: u32,
        #[prost(uint32, tag = "4")]
        pub limit: u32,
        #[prost(uint32, tag = "5")]
        pub slot: u32,
        #[prost(int64, tag = "6")]
        pub floor: i64,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Busy {
        #[prost(uint64, tag = "1")]
        pub id: u64,
        #[prost(bytes = "bytes", tag = "2")]
        pub name: bytes::Bytes,
        #[prost(message, optional, tag = "3")]
        pub holder: Option<super::Place>,
        #[prost(int64, tag = "4")]
        pub position: i64,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Refused {
        #[prost(uint64, tag = "1")]
        pub id: u64,
        #[prost(enumeration = "refused::Command", tag = "2")]
        pub command: i32,
        #[prost(enumeration = "super::Reason", tag = "3")]
        pub reason: i32,
        #[prost(string, tag = "4")]
        pub message: String,
    }

    pub mod refused {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
        #[repr(i32)]
        pub enum Command {
            Unknown = 0,
            Enter = 1,
            Leave = 2,
            Relax = 3,
        }
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Relaxed {
        #[prost(uint64, tag = "1")]
        pub id: u64,
        #[prost(bytes = "bytes", tag = "2")]
        pub name: bytes::Bytes,
        #[prost(uint32, tag = "3")]
        pub weight: u32,
        #[prost(uint32, tag = "4")]
        pub limit: u32,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Asked {
        #[prost(uint64, tag = "1")]
        pub id: u64,
        #[prost(string, tag = "2")]
        pub by: String,
        #[prost(string, tag = "3")]
        pub reason: String,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Lost {
        #[prost(uint64, tag = "1")]
        pub id: u64,
        #[prost(enumeration = "super::hold_response::lost::Cause", tag = "2")]
        pub cause: i32,
        #[prost(string, tag = "3")]
        pub reason: String,
        #[prost(string, tag = "4")]
        pub user: String,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Left {
        #[prost(uint64, tag = "1")]
        pub id: u64,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Closed {}

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Move {
        #[prost(bool, tag = "1")]
        pub stopping: bool,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct KeepSpare {
        #[prost(uint32, tag = "1")]
        pub spread_ms: u32,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Stay {
        #[prost(bool, tag = "1")]
        pub needed: bool,
    }
}

pub mod hold_response {
    pub mod lost {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
        #[repr(i32)]
        pub enum Cause {
            Unknown = 0,
            LeaseEnded = 1,
            Released = 2,
            Forced = 3,
            KeyDeleted = 4,
            Detached = 5,
            Unconfirmed = 6,
            Silent = 7,
        }
    }
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct WatchRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub name: bytes::Bytes,
    #[prost(bool, tag = "2")]
    pub prefix: bool,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct WatchResponse {
    #[prost(message, optional, tag = "1")]
    pub header: Option<Header>,
    #[prost(message, optional, tag = "2")]
    pub lock: Option<Lock>,
    #[prost(bool, tag = "3")]
    pub synced: bool,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ProclaimRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub name: bytes::Bytes,
    #[prost(int64, tag = "2")]
    pub term: i64,
    #[prost(bytes = "bytes", tag = "3")]
    pub value: bytes::Bytes,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ProclaimResponse {
    #[prost(message, optional, tag = "1")]
    pub header: Option<Header>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ObserveRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub name: bytes::Bytes,
    #[prost(int64, tag = "2")]
    pub after_revision: i64,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ObserveResponse {
    #[prost(message, optional, tag = "1")]
    pub header: Option<Header>,
    #[prost(oneof = "observe_response::Response", tags = "2, 3, 4")]
    pub response: Option<observe_response::Response>,
}

pub mod observe_response {
    #[derive(Clone, PartialEq, Eq, prost::Oneof)]
    pub enum Response {
        #[prost(message, tag = "2")]
        Leader(Leader),
        #[prost(message, tag = "3")]
        Updated(Leader),
        #[prost(message, tag = "4")]
        Vacant(Vacant),
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Leader {
        #[prost(bytes = "bytes", tag = "1")]
        pub key: bytes::Bytes,
        #[prost(bytes = "bytes", tag = "2")]
        pub value: bytes::Bytes,
        #[prost(int64, tag = "3")]
        pub term: i64,
        #[prost(int64, tag = "4")]
        pub lease: i64,
        #[prost(string, tag = "5")]
        pub owner: String,
    }

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct Vacant {}
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct GetRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub name: bytes::Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct GetResponse {
    #[prost(message, optional, tag = "2")]
    pub lock: Option<Lock>,
}
