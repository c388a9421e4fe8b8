//! The Elections service of `holdfast.v1`: elections for Holdfast's own clients.

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use prost::Message;
use tonic::{Request, Response, Status};

use crate::ElectionServices;
use crate::leader::{self, ElectionState};
use crate::observer::Observer;
use holdfast_base::types::{LeaseId, Timestamp};
use holdfast_fairness::budget::Charge;
use holdfast_lock::etcd::acquire::Terms;
use holdfast_lock::inspect::locks;
use holdfast_messages::pb::holdfastpb as pb;
use holdfast_messages::pb::holdfastpb::elections_server::Elections;
use holdfast_messages::pb::holdfastpb::observe_response;
use holdfast_node::Node;
use holdfast_state_machine::{Proclaim, QueueKey, Release, queue_range};

use holdfast_grpc::connection::{Connection, call_memory};
use holdfast_grpc::heartbeat::Heartbeat;
use holdfast_grpc::poll_on_wake::PollOnWake;
use holdfast_grpc::revocation::StreamRights;
use holdfast_grpc::status::{self, LockRefusal};
use holdfast_grpc::stopping::until_leaderless;
use holdfast_lock::inspect::convert::{self, current_header, header, wire_place};
use holdfast_lock::inspect::locks::is_attached;
use holdfast_lock::service::{
    UnaryCall, acquire, authorize_read, caller, check_auth_unchanged, checked_name, checked_parts,
    checked_token, release_and_log,
};

#[tonic::async_trait]
impl Elections for ElectionServices {
    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> Result<Response<pb::CampaignResponse>, Status> {
        let read = |request: pb::CampaignRequest| {
            let pb::CampaignRequest {
                name,
                value,
                lease,
                owner,
                ttl_seconds,
                wait_ms,
                keep_place,
                label,
            } = request;
            let terms = Terms { ttl_seconds, hold: String::new(), keep_place };
            UnaryCall { name, lease, value: Some(value), owner, label, wait_ms, terms }
        };
        Ok(acquire(&self.queues, request, read).await?.map(|acquired| pb::CampaignResponse {
            header: acquired.header,
            elected: acquired.granted,
            term: acquired.token,
            key: acquired.key,
            lease: acquired.lease,
            ttl_seconds: acquired.ttl_seconds,
            leader: acquired.holder,
            position: acquired.position,
        }))
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> Result<Response<pb::ProclaimResponse>, Status> {
        let node = &self.queues.node;
        let (metadata, request) = checked_parts(node, request)?;
        let (name, term) = (checked_name(request.name)?, checked_token(request.term)?);
        let caller = authorize_read(node, &metadata, &name).await?;
        node.reader.read_barrier().await.map_err(status::holdfast_status)?;
        let first = node.first_in_queue(&name);
        let leader = first.filter(|first| first.record.create_revision() == term);
        let leader = leader.ok_or(LockRefusal::StaleToken)?;
        let proclaim = Proclaim {
            key: Bytes::copy_from_slice(leader.record.key()),
            create_revision: term,
            value: request.value,
            lease: LeaseId::NONE,
        };
        let proclaimed = leader::proclaim(node, caller, proclaim).await;
        let (is_leader, revision) = proclaimed.map_err(status::holdfast_status)?;
        if !is_leader {
            return Err(LockRefusal::StaleToken.into());
        }
        Ok(Response::new(pb::ProclaimResponse { header: header(node, revision) }))
    }

    async fn resign(
        &self,
        request: Request<pb::ResignRequest>,
    ) -> Result<Response<pb::ResignResponse>, Status> {
        let node = &self.queues.node;
        let client = Connection::from_extensions(request.extensions()).peer_address();
        let (metadata, request) = checked_parts(node, request)?;
        let (name, token) = (checked_name(request.name)?, checked_token(request.term)?);
        let caller = caller(node, &metadata).await?;
        let (lease, client) = (LeaseId(request.lease), Some(client));
        let release = Release { name, token, forced: None, lease, client };
        let resigned = release_and_log(node, caller, release).await?;
        Ok(Response::new(pb::ResignResponse { header: current_header(node), resigned }))
    }

    async fn candidates(
        &self,
        request: Request<pb::CandidatesRequest>,
    ) -> Result<Response<pb::CandidatesResponse>, Status> {
        let node = &self.queues.node;
        let (metadata, request) = checked_parts(node, request)?;
        let name = checked_name(request.name)?;
        let caller = authorize_read(node, &metadata, &name).await?;
        let state = locks::get(node, &name).await.map_err(status::holdfast_status)?;
        check_auth_unchanged(node, &caller)?;
        let leader = state.holder().filter(|holder| holder.is_exclusive());
        let leaders = usize::from(leader.is_some());
        let waiting = state.queue.iter().enumerate().skip(leaders);
        let waiting = waiting.map(|(ahead, key)| candidate(node, key, ahead, state.now));
        let leader = leader.map(|leader| candidate(node, leader, 0, state.now));
        Ok(Response::new(pb::CandidatesResponse {
            header: current_header(node),
            waiting: convert::fitting(waiting, leader.as_ref().map_or(0, Message::encoded_len)),
            leader,
            count: convert::count(state.length - leaders),
        }))
    }

    type ObserveStream = BoxStream<'static, Result<pb::ObserveResponse, Status>>;

    async fn observe(
        &self,
        request: Request<pb::ObserveRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let node = &self.queues.node;
        let heartbeat = Heartbeat::of(&request);
        let charge = call_memory(request.extensions()).charge();
        let (metadata, request) = checked_parts(node, request)?;
        let name = checked_name(request.name)?;

        let caller = authorize_read(node, &metadata, &name).await?;
        let stream = self.follow(name.clone(), request.after_revision, charge).await?;
        check_auth_unchanged(node, &caller)?;
        let rights = StreamRights::new(node.clone(), &caller);
        let stream = rights.guard(queue_range(&name), status::holdfast_status, stream);
        let stream = heartbeat.add_to(until_leaderless(node, stream));
        Ok(Response::new(PollOnWake::new(stream).boxed()))
    }
}

impl ElectionServices {
    /// The changes of the leader of `name` after `revision`, as Observe reports them. The caller checks the rights.
    pub async fn follow(
        &self,
        name: Bytes,
        revision: i64,
        charge: Charge,
    ) -> Result<impl Stream<Item = Result<pb::ObserveResponse, Status>> + Send + use<>, Status>
    {
        let node = self.queues.node.clone();
        let observer = Observer::begin(&self.observed, &node, name, revision, charge).await;
        let states = observer.map_err(status::holdfast_status)?.follow();
        Ok(states.map_ok(move |state| response(&node, state)).map_err(status::holdfast_status))
    }
}

fn candidate(node: &Node, key: &QueueKey, ahead: usize, now: Timestamp) -> pb::Candidate {
    let place = Some(wire_place(node, key, ahead, now));
    pb::Candidate { place, value: Bytes::copy_from_slice(key.record.value()) }
}

fn response(node: &Node, state: ElectionState) -> pb::ObserveResponse {
    use observe_response::Response;
    // The first key is the leader only if it is attached to its lease.
    let response = match state.leader.filter(is_attached) {
        None => Response::Vacant(observe_response::Vacant {}),
        Some(record) => {
            let (key, value) = record.shared();
            let leader = observe_response::Leader {
                key,
                value,
                term: record.create_revision(),
                lease: record.lease().0,
                owner: state.owner.as_ref().to_owned(),
            };
            if state.is_new { Response::Leader(leader) } else { Response::Updated(leader) }
        }
    };
    pb::ObserveResponse { header: header(node, state.revision), response: Some(response) }
}
