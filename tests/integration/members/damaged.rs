//! Requests to every method that no client library would send. Each is refused or answered.

use std::future::poll_fn;
use std::pin::Pin;

use ::http::Request;
use http_body::Body as _;
use prost::Message;
use tonic::body::Body;
use tower::Service;

use super::*;
use holdfast_base::fuzz::mutations_in;
use holdfast_grpc::dispatch::Dispatch;
use holdfast_messages::pb::authpb::Permission;
use holdfast_messages::pb::etcdserverpb::watch_request::RequestUnion;
use holdfast_messages::pb::etcdserverpb::*;
use holdfast_messages::pb::holdfastpb::{self as own};
use holdfast_messages::pb::{v3electionpb as election, v3lockpb as lock};
use holdfast_server::api::Api;

/// The number of mutated requests per method, unless the environment sets another.
const MUTATIONS: u64 = 25;

/// A call that is still waiting is cancelled after this time.
const CALL_TIMEOUT: Duration = Duration::from_millis(10);

const LEASE: i64 = 7;

/// A valid request for each method.
///
/// They are chosen so that none ends the test: no voter is added that does not exist, authentication cannot
/// be enabled without a user `root`, and no alarm is raised.
fn requests() -> Vec<(&'static str, Vec<u8>)> {
    fn to(path: &'static str, message: impl Message) -> (&'static str, Vec<u8>) {
        (path, message.encode_to_vec())
    }
    let name = || Bytes::from_static(b"n");
    let value = || Bytes::from_static(b"v");
    let text = || "t".to_owned();
    let nowhere = || vec!["nowhere".to_owned()];
    let leader = || {
        let key = Bytes::from_static(b"n/7");
        Some(election::LeaderKey { name: name(), key, rev: 2, lease: LEASE })
    };
    let watched = WatchCreateRequest {
        key: name(),
        range_end: Bytes::from_static(b"z"),
        start_revision: 1,
        filters: vec![1],
        ..WatchCreateRequest::default()
    };
    let permission = Permission { perm_type: 2, key: name(), range_end: value() };
    vec![
        to("/etcdserverpb.KV/Range", RangeRequest { key: name(), ..RangeRequest::default() }),
        to("/etcdserverpb.KV/RangeStream", RangeRequest { key: name(), ..RangeRequest::default() }),
        to(
            "/etcdserverpb.KV/Put",
            PutRequest { key: name(), value: value(), ..PutRequest::default() },
        ),
        to("/etcdserverpb.KV/Compact", CompactionRequest { revision: 2, physical: true }),
        to("/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest { ttl: 60, id: LEASE }),
        to("/etcdserverpb.Lease/LeaseKeepAlive", LeaseKeepAliveRequest { id: LEASE }),
        to("/etcdserverpb.Lease/LeaseTimeToLive", LeaseTimeToLiveRequest { id: LEASE, keys: true }),
        to("/etcdserverpb.Lease/LeaseLeases", LeaseLeasesRequest {}),
        to(
            "/etcdserverpb.Watch/Watch",
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(watched)) },
        ),
        to("/v3lockpb.Lock/Lock", lock::LockRequest { name: name(), lease: LEASE }),
        to("/v3lockpb.Lock/Unlock", lock::UnlockRequest { key: Bytes::from_static(b"n/7") }),
        to(
            "/v3electionpb.Election/Campaign",
            election::CampaignRequest { name: name(), lease: LEASE, value: value() },
        ),
        to(
            "/v3electionpb.Election/Proclaim",
            election::ProclaimRequest { leader: leader(), value: value() },
        ),
        to("/v3electionpb.Election/Leader", election::LeaderRequest { name: name() }),
        to("/v3electionpb.Election/Observe", election::LeaderRequest { name: name() }),
        to("/v3electionpb.Election/Resign", election::ResignRequest { leader: leader() }),
        to(
            "/holdfast.v1.Locks/Acquire",
            own::AcquireRequest {
                label: "l".into(),
                name: name(),
                lease: LEASE,
                ttl_seconds: 5,
                owner: text(),
                wait_ms: Some(1),
                hold: text(),
            },
        ),
        to(
            "/holdfast.v1.Locks/Release",
            own::ReleaseRequest { name: name(), token: 2, hold: text(), lease: 1 },
        ),
        to("/holdfast.v1.Locks/Check", own::CheckRequest { name: name(), token: 2 }),
        to(
            "/holdfast.v1.Locks/List",
            own::ListRequest { prefix: name(), limit: 5, after: value(), only_elections: true },
        ),
        to("/holdfast.v1.Locks/Get", own::GetRequest { name: name() }),
        to(
            "/holdfast.v1.Locks/Watch",
            own::WatchRequest { name: name(), prefix: true, ..Default::default() },
        ),
        to(
            "/holdfast.v1.Locks/RequestRelease",
            own::RequestReleaseRequest { name: name(), token: 2, by: text(), reason: text() },
        ),
        to(
            "/holdfast.v1.Locks/ForceRelease",
            own::ForceReleaseRequest { name: name(), token: 2, by: text(), reason: text() },
        ),
        to(
            "/holdfast.v1.Elections/Campaign",
            own::CampaignRequest {
                label: "l".into(),
                name: name(),
                lease: LEASE,
                ttl_seconds: 5,
                owner: text(),
                value: value(),
                wait_ms: Some(1),
                keep_place: true,
            },
        ),
        to(
            "/holdfast.v1.Elections/Proclaim",
            own::ProclaimRequest { name: name(), term: 2, value: value() },
        ),
        to("/holdfast.v1.Elections/Resign", own::ResignRequest { name: name(), term: 2, lease: 1 }),
        to("/holdfast.v1.Elections/Candidates", own::CandidatesRequest { name: name() }),
        to(
            "/holdfast.v1.Elections/Observe",
            own::ObserveRequest { name: name(), after_revision: 2 },
        ),
        to("/etcdserverpb.Lease/LeaseRevoke", LeaseRevokeRequest { id: LEASE }),
        to(
            "/etcdserverpb.Cluster/MemberAdd",
            MemberAddRequest { peer_ur_ls: nowhere(), is_learner: true },
        ),
        to("/etcdserverpb.Cluster/MemberRemove", MemberRemoveRequest { id: 7 }),
        to(
            "/etcdserverpb.Cluster/MemberUpdate",
            MemberUpdateRequest { id: 7, peer_ur_ls: nowhere() },
        ),
        to("/etcdserverpb.Cluster/MemberList", MemberListRequest { linearizable: true }),
        to("/etcdserverpb.Cluster/MemberPromote", MemberPromoteRequest { id: 7 }),
        to("/etcdserverpb.Maintenance/Alarm", AlarmRequest { action: 0, member_id: 7, alarm: 1 }),
        to("/etcdserverpb.Maintenance/Status", StatusRequest {}),
        to("/etcdserverpb.Maintenance/Defragment", DefragmentRequest {}),
        to("/etcdserverpb.Maintenance/Hash", HashRequest {}),
        to("/etcdserverpb.Maintenance/HashKV", HashKvRequest { revision: 2 }),
        to("/etcdserverpb.Maintenance/Snapshot", SnapshotRequest {}),
        to("/etcdserverpb.Maintenance/MoveLeader", MoveLeaderRequest { target_id: 7 }),
        to("/etcdserverpb.Maintenance/Downgrade", DowngradeRequest { action: 0, version: text() }),
        to("/etcdserverpb.Auth/AuthEnable", AuthEnableRequest {}),
        to("/etcdserverpb.Auth/AuthDisable", AuthDisableRequest {}),
        to("/etcdserverpb.Auth/AuthStatus", AuthStatusRequest {}),
        to(
            "/etcdserverpb.Auth/Authenticate",
            AuthenticateRequest { name: text(), password: text() },
        ),
        to(
            "/etcdserverpb.Auth/UserAdd",
            AuthUserAddRequest {
                name: text(),
                hashed_password: text(),
                ..AuthUserAddRequest::default()
            },
        ),
        to("/etcdserverpb.Auth/UserGet", AuthUserGetRequest { name: text() }),
        to("/etcdserverpb.Auth/UserList", AuthUserListRequest {}),
        to(
            "/etcdserverpb.Auth/UserChangePassword",
            AuthUserChangePasswordRequest {
                name: text(),
                password: String::new(),
                hashed_password: text(),
            },
        ),
        to("/etcdserverpb.Auth/RoleAdd", AuthRoleAddRequest { name: text() }),
        to("/etcdserverpb.Auth/RoleGet", AuthRoleGetRequest { role: text() }),
        to("/etcdserverpb.Auth/RoleList", AuthRoleListRequest {}),
        to(
            "/etcdserverpb.Auth/RoleGrantPermission",
            AuthRoleGrantPermissionRequest { name: text(), perm: Some(permission) },
        ),
        to(
            "/etcdserverpb.Auth/RoleRevokePermission",
            AuthRoleRevokePermissionRequest { role: text(), key: name(), range_end: value() },
        ),
        to(
            "/etcdserverpb.Auth/UserGrantRole",
            AuthUserGrantRoleRequest { user: text(), role: text() },
        ),
        to(
            "/etcdserverpb.Auth/UserRevokeRole",
            AuthUserRevokeRoleRequest { name: text(), role: text() },
        ),
        to("/etcdserverpb.Auth/UserDelete", AuthUserDeleteRequest { name: text() }),
        to("/etcdserverpb.Auth/RoleDelete", AuthRoleDeleteRequest { role: text() }),
    ]
}

/// Sends one message, and reads the whole answer. Returns the gRPC status if it is a header, as for refused
/// calls.
async fn send(mut services: Dispatch, path: &str, message: &[u8]) -> Option<String> {
    let length = u32::try_from(message.len()).expect("small");
    let framed = [&[0][..], &length.to_be_bytes(), message].concat();
    let request = Request::post(path)
        .header("content-type", "application/grpc")
        .body(Body::new(axum::body::Body::from(framed)))
        .expect("a request");
    let answer = services.call(request).await.unwrap_or_else(|never| match never {});
    let (head, mut body) = answer.into_parts();
    // Like hyper, stops reading at the trailers.
    while let Some(Ok(frame)) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
        && frame.is_data()
    {}
    let status = head.headers.get("grpc-status")?;
    Some(status.to_str().expect("a number").to_owned())
}

#[test]
fn a_damaged_request_to_any_method_is_refused_or_answered() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let member = runtime.block_on(cluster(1, &[])).remove(0);
    let config = Program::try_parse_from(["holdfast"]).unwrap().server.check_with([], 2).unwrap();
    let services = Api::new(member.node().clone(), config.api_options()).all_services();
    for (path, valid) in requests() {
        let call = |message: &[u8]| {
            runtime.block_on(async {
                tokio::time::timeout(CALL_TIMEOUT, send(services.clone(), path, message)).await
            })
        };
        let unknown = tonic::Code::Unimplemented as i32;
        assert_ne!(call(&valid), Ok(Some(unknown.to_string())), "{path} does not exist");
        mutations_in(MUTATIONS, &[valid], |message, _| {
            // Cancels calls that are waiting, as clients do.
            let _ = call(message);
        });
    }
    // All proposals were applied, and the member still works.
    let put = PutRequest { key: Bytes::from_static(b"k"), ..PutRequest::default() };
    let put = put.encode_to_vec();
    let put = send(services, "/etcdserverpb.KV/Put", &put);
    assert_eq!(runtime.block_on(within("a put", put)), None);
    runtime.block_on(member.kill());
}
