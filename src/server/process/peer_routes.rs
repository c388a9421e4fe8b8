//! The services for other members, and the checks in front of them.

use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tower::util::MapRequestLayer;

use crate::tls::ServerTls;
use holdfast_grpc::connection::Connection;
use holdfast_grpc::status;
use holdfast_lock::peer_service::QueueService;
use holdfast_lock::services::session::ForwardedSessions;
use holdfast_messages::pb::peer::forward_server::ForwardServer;
use holdfast_messages::pb::peer::introduction_server::IntroductionServer;
use holdfast_messages::pb::peer::membership_server::MembershipServer;
use holdfast_messages::pb::peer::queue_server::QueueServer;
use holdfast_messages::pb::peer::raft_server::RaftServer;
use holdfast_messages::pb::peer::reports_server::ReportsServer;
use holdfast_messages::pb::peer::sessions_server::SessionsServer;
use holdfast_node::report::ReportService;
use holdfast_node::{ForwardService, IntroductionService, MembersService, RunningMember};
use holdfast_raft::frame::MAX_FRAME_BYTES;
use holdfast_raft::incarnation::Purpose;
use holdfast_raft::links::PeerCheck;
use holdfast_raft::traffic::Incoming;

const PING_PATH: &str = "/holdfast.peer.v1.Membership/Ping";

/// `tls` is that of the peer port.
pub fn peer_routes(member: &RunningMember, tls: Option<&ServerTls>) -> Routes {
    let identity = member.node.identity();
    let check = PeerCheck {
        cluster: identity.cluster_id,
        member: identity.member_id,
        retired: member.node.retired().clone(),
        incarnation: member.node.incarnation().clone(),
        purpose: Purpose::Other,
    };
    let check_raft = PeerCheck { purpose: Purpose::Leadership, ..check.clone() };
    let raft = RaftServer::from_arc(member.peer_service.clone())
        .max_decoding_message_size(MAX_FRAME_BYTES)
        .max_encoding_message_size(MAX_FRAME_BYTES);
    let forward = ForwardServer::new(ForwardService { node: member.node.clone() })
        .max_decoding_message_size(MAX_FRAME_BYTES)
        .max_encoding_message_size(MAX_FRAME_BYTES);
    let queue = QueueServer::new(QueueService { node: member.node.clone() })
        .max_decoding_message_size(MAX_FRAME_BYTES)
        .max_encoding_message_size(MAX_FRAME_BYTES);
    let sessions = SessionsServer::new(ForwardedSessions { node: member.node.clone() })
        .max_decoding_message_size(MAX_FRAME_BYTES)
        .max_encoding_message_size(MAX_FRAME_BYTES);
    let membership = MembershipServer::new(MembersService { node: member.node.clone() });
    let reports = ReportsServer::new(ReportService { node: member.node.clone() });
    let introduction = IntroductionServer::new(IntroductionService { node: member.node.clone() });
    let traffic = member.node.replica.traffic();
    let checked = |check: PeerCheck| tonic::service::InterceptorLayer::new(check);
    let raft = Incoming::new(raft, traffic.clone());
    let node = member.node.clone();
    let raft = InterceptedService::new(raft, move |request: tonic::Request<()>| {
        node.members.check_candidate(request.metadata())?;
        Ok(request)
    });
    let forward = Incoming::new(forward, traffic.clone());
    let queue = Incoming::new(queue, traffic.clone());
    let sessions = Incoming::new(sessions, traffic.clone());
    let membership = Incoming::new(membership, traffic.clone());
    let reports = Incoming::new(reports, traffic.clone());
    let routes = Routes::new(tower::Layer::layer(&checked(check_raft), raft))
        .add_service(tower::Layer::layer(&checked(check.clone()), forward))
        .add_service(tower::Layer::layer(&checked(check.clone()), queue))
        .add_service(tower::Layer::layer(&checked(check.clone()), sessions))
        .add_service(tower::Layer::layer(&checked(check.clone()), reports))
        .add_service(tower::Layer::layer(&checked(check), membership))
        // This service takes unsigned calls: a joining member cannot sign yet.
        .add_service(introduction);
    let unknown = async |uri: http::Uri| {
        status::unknown_peer_path(uri.path()).into_http::<axum::body::Body>()
    };
    let router = routes.into_axum_router().fallback(unknown);
    Routes::from(with_ping_examination(router, member, tls))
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
    router.layer(MapRequestLayer::new(move |request: axum::extract::Request| {
        if request.uri().path() == PING_PATH {
            // A member can have a plain listener beside the secure one.
            let is_secure = Connection::from_extensions(request.extensions()).is_secure;
            node.members.examine_ping(&request, is_plain || (verifies_callers && is_secure));
        }
        request
    }))
}
