//! The services for other members, and the checks in front of them.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::IntoResponse;
use futures::{FutureExt, future};
use http::StatusCode;
use http::header::ORIGIN;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tower::Service;
use tower::util::MapRequestLayer;

use crate::tls::ServerTls;
use holdfast_grpc::connection::Connection;
use holdfast_grpc::request_head::is_grpc;
use holdfast_grpc::status;
use holdfast_lock::etcd::peer_service::QueueService;
use holdfast_lock::session::channels::ChannelsService;
use holdfast_lock::session::stream::ForwardedSessions;
use holdfast_messages::pb::peer::forward_server::ForwardServer;
use holdfast_messages::pb::peer::introduction_server::IntroductionServer;
use holdfast_messages::pb::peer::membership_server::MembershipServer;
use holdfast_messages::pb::peer::queue_server::QueueServer;
use holdfast_messages::pb::peer::raft_server::RaftServer;
use holdfast_messages::pb::peer::relay_server::RelayServer;
use holdfast_messages::pb::peer::reports_server::ReportsServer;
use holdfast_messages::pb::peer::sessions_server::SessionsServer;
use holdfast_node::report::ReportService;
use holdfast_node::{ForwardService, IntroductionService, MembersService, RunningMember};
use holdfast_raft::incarnation::Purpose;
use holdfast_raft::links::PeerCheck;
use holdfast_raft::traffic::{Incoming, Traffic};
use holdfast_raft::with_frame_limits;

const PING_PATH: &str = "/holdfast.peer.v1.Membership/Ping";

/// `tls` is that of the peer port.
pub fn peer_routes(
    member: &RunningMember,
    channels: ChannelsService,
    tls: Option<&ServerTls>,
) -> Routes {
    let identity = member.node.identity();
    let check = PeerCheck {
        cluster: identity.cluster_id,
        member: identity.member_id,
        retired: member.node.replica.shared.retired.clone(),
        incarnation: member.node.incarnation().clone(),
        purpose: Purpose::Other,
    };
    let check_raft = PeerCheck { purpose: Purpose::Leadership, ..check.clone() };
    let node = || member.node.clone();
    let raft = with_frame_limits!(RaftServer::from_arc(member.peer_service.clone()));
    let forward = with_frame_limits!(ForwardServer::new(ForwardService { node: node() }));
    let queue = with_frame_limits!(QueueServer::new(QueueService { node: node() }));
    let sessions = with_frame_limits!(SessionsServer::new(ForwardedSessions { node: node() }));
    let relay = with_frame_limits!(RelayServer::new(channels));
    let membership = MembershipServer::new(MembersService { node: node() });
    let reports = ReportsServer::new(ReportService { node: node() });
    let introduction = IntroductionServer::new(IntroductionService { node: node() });
    let traffic = member.node.replica.traffic();
    let (raft, node) = (Incoming { service: raft, traffic: traffic.clone() }, node());
    let raft = InterceptedService::new(raft, move |request: tonic::Request<()>| {
        node.members.check_candidate(request.metadata())?;
        Ok(request)
    });
    let routes = Routes::new(InterceptedService::new(raft, check_raft))
        .add_service(guarded(forward, traffic, &check))
        .add_service(guarded(queue, traffic, &check))
        .add_service(guarded(sessions, traffic, &check))
        .add_service(guarded(relay, traffic, &check))
        .add_service(guarded(reports, traffic, &check))
        .add_service(guarded(membership, traffic, &check))
        // This service takes unsigned calls: a joining member cannot sign yet.
        .add_service(introduction);
    let unknown = async |uri: http::Uri| {
        status::unknown_peer_path(uri.path()).into_http::<axum::body::Body>()
    };
    let router = routes.into_axum_router().fallback(unknown);
    Routes::from(only_for_members(with_ping_examination(router, member, tls)))
}

/// Refuses all but gRPC, and also the gRPC of a web page, which can arrive with TLS or through a proxy. A browser adds
/// `Origin` to each POST, and a member never does.
fn only_for_members(router: axum::Router) -> axum::Router {
    router.layer(tower::layer::layer_fn(|service: axum::routing::Route| {
        tower::service_fn(move |request: Request| {
            if is_grpc(request.headers()) && !request.headers().contains_key(ORIGIN) {
                return service.clone().call(request).left_future();
            }
            let refusal = (StatusCode::FORBIDDEN, format!("{}\n", status::WRONG_PORT));
            future::ok(refusal.into_response()).right_future()
        })
    }))
}

fn guarded<S>(
    service: S,
    traffic: &Arc<Traffic>,
    check: &PeerCheck,
) -> InterceptedService<Incoming<S>, PeerCheck> {
    InterceptedService::new(Incoming { service, traffic: traffic.clone() }, check.clone())
}

/// Shows the node each ping, including those of other clusters, which [`PeerCheck`] then refuses.
fn with_ping_examination(
    router: axum::Router,
    member: &RunningMember,
    tls: Option<&ServerTls>,
) -> axum::Router {
    let node = member.node.clone();
    let is_plain = tls.is_none();
    let verifies_callers = tls.is_some_and(|tls| tls.trusted_ca.is_some());
    router.layer(MapRequestLayer::new(move |request: Request| {
        if request.uri().path() == PING_PATH {
            // A member can have a plain listener beside the secure one.
            let is_secure = Connection::from_extensions(request.extensions()).is_secure;
            node.members.examine_ping(&request, is_plain || (verifies_callers && is_secure));
        }
        request
    }))
}
