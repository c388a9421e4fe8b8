//! The services for other members, and the checks in front of them.

use tonic::service::Routes;

use crate::api::grpc::status;
use crate::api::holdfast::monitor::ReportService;
use crate::api::holdfast::session::ForwardedSessions;
use crate::concurrency::peer_service::QueueService;
use crate::node::{ForwardService, IntroductionService, MembersService, RunningMember};
use crate::pb::peer::forward_server::ForwardServer;
use crate::pb::peer::introduction_server::IntroductionServer;
use crate::pb::peer::membership_server::MembershipServer;
use crate::pb::peer::queue_server::QueueServer;
use crate::pb::peer::raft_server::RaftServer;
use crate::pb::peer::reports_server::ReportsServer;
use crate::pb::peer::sessions_server::SessionsServer;
use crate::raft::frame::MAX_FRAME_BYTES;
use crate::raft::incarnation::Purpose;
use crate::raft::links::PeerCheck;
use crate::raft::traffic::Incoming;

pub fn peer_routes(member: &RunningMember) -> Routes {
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
    let traffic = member.node.traffic();
    let checked = |check: PeerCheck| tonic::service::InterceptorLayer::new(check);
    let raft = Incoming::new(raft, traffic.clone());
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
    Routes::from(routes.into_axum_router().fallback(unknown))
}
