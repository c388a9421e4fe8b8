//! The messages that only the fallback uses, reduced to the fields that it needs. A case of a `oneof` is an optional
//! field here, which is the same on the wire.

use bytes::Bytes;
use prost::Message;

use crate::pb::holdfast::{Header, Place};

#[derive(Clone, Message)]
pub struct LeaseGrantRequest {
    #[prost(int64, tag = "1")]
    pub ttl: i64,
}

/// LeaseRevokeRequest and LeaseKeepAliveRequest.
#[derive(Clone, Message)]
pub struct LeaseRequest {
    #[prost(int64, tag = "1")]
    pub id: i64,
}

/// LeaseGrantResponse and LeaseKeepAliveResponse.
#[derive(Clone, Message)]
pub struct LeaseResponse {
    #[prost(int64, tag = "2")]
    pub id: i64,
    #[prost(int64, tag = "3")]
    pub ttl: i64,
}

#[derive(Clone, Message)]
pub struct CampaignRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    #[prost(int64, tag = "2")]
    pub lease: i64,
    #[prost(string, tag = "4")]
    pub owner: String,
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
    #[prost(int64, optional, tag = "6")]
    pub wait_ms: Option<i64>,
    #[prost(bool, tag = "7")]
    pub keep_place: bool,
}

#[derive(Clone, Message)]
pub struct CampaignResponse {
    #[prost(message, optional, tag = "1")]
    pub header: Option<Header>,
    #[prost(bool, tag = "2")]
    pub elected: bool,
    #[prost(int64, tag = "3")]
    pub term: i64,
    #[prost(message, optional, tag = "7")]
    pub leader: Option<Place>,
    #[prost(int64, tag = "8")]
    pub position: i64,
}

#[derive(Clone, Message)]
pub struct HoldRequest {
    #[prost(message, optional, tag = "1")]
    pub open: Option<HoldOpen>,
    #[prost(message, optional, tag = "2")]
    pub ping: Option<()>,
}

#[derive(Clone, Message)]
pub struct HoldOpen {
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    #[prost(string, tag = "2")]
    pub owner: String,
    #[prost(int64, optional, tag = "4")]
    pub wait_ms: Option<i64>,
    #[prost(int64, tag = "5")]
    pub lease: i64,
}

#[derive(Clone, Message)]
pub struct HoldResponse {
    #[prost(message, optional, tag = "3")]
    pub granted: Option<HoldGranted>,
    #[prost(message, optional, tag = "5")]
    pub revoke_requested: Option<RevokeRequested>,
    #[prost(message, optional, tag = "7")]
    pub lost: Option<HoldLost>,
    #[prost(message, optional, tag = "9")]
    pub not_granted: Option<()>,
}

#[derive(Clone, Message)]
pub struct HoldGranted {
    #[prost(int64, tag = "1")]
    pub token: i64,
}

#[derive(Clone, Message)]
pub struct RevokeRequested {
    #[prost(string, tag = "1")]
    pub by: String,
    #[prost(string, tag = "2")]
    pub reason: String,
}

#[derive(Clone, Message)]
pub struct HoldLost {
    #[prost(string, tag = "1")]
    pub reason: String,
    #[prost(int32, tag = "2")]
    pub cause: i32,
    #[prost(string, tag = "3")]
    pub user: String,
}
