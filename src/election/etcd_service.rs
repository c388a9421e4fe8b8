//! etcd's Election service: the handlers of Campaign, Proclaim, Leader, Observe and Resign.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::leader::ElectionState;
use crate::observer::{Observed, Observer};
use holdfast_base::types::LeaseId;
use holdfast_lock::QueueServices;
use holdfast_lock::call::{self, EnterFailure};
use holdfast_lock::request::{self, Kind};
use holdfast_messages::codec::SeparateFrames;
use holdfast_messages::pb::v3electionpb::election_server::Election;
use holdfast_messages::pb::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use holdfast_node::{Caller, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{EndingCall, Proclaim, Right, queue_range};

use holdfast_etcd_api::{convert, header};
use holdfast_grpc::connection::{Connection, call_memory};
use holdfast_grpc::poll_on_wake::PollOnWake;
use holdfast_grpc::revocation::StreamRights;
use holdfast_grpc::status::{Refusal, as_unknown};
use holdfast_grpc::{callers, deadline};

pub struct ElectionService {
    queues: QueueServices,
    node: Arc<Node>,
    observed: Arc<Observed>,
}

impl ElectionService {
    pub fn new(queues: QueueServices, observed: Arc<Observed>) -> ElectionService {
        let node = queues.node.clone();
        ElectionService { queues, node, observed }
    }

    async fn caller(&self, metadata: &MetadataMap) -> Result<Caller, Status> {
        callers::caller(&self.node, metadata).await.map_err(as_unknown)
    }

    /// Authenticates a caller and checks that it may read the queue of an election.
    async fn authorize_read(&self, metadata: &MetadataMap, name: &[u8]) -> Result<Caller, Status> {
        let caller = callers::up_to_date(&self.node, metadata).await.map_err(as_unknown)?;
        let access = caller.access().map_err(as_unknown)?;
        access.queue(Right::Read, name).map_err(as_unknown)?;
        Ok(caller)
    }
}

/// Checks the leader key in a request.
fn leader_key(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    let leader = leader.ok_or(Refusal::LeaderMissing)?;
    if leader.key.is_empty() {
        return Err(as_unknown(Refusal::EmptyKey));
    }
    Ok(leader)
}

#[tonic::async_trait]
impl Election for ElectionService {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        holdfast_lock::etcd_service::check_size(&self.node, request.get_ref())?;
        let connection = Connection::from_extensions(request.extensions());
        let client = connection.peer_address();
        let until = deadline::wait_until(request.metadata(), request.extensions());
        let call = holdfast_lock::etcd_service::etcd_call(request.metadata(), &connection)?;
        let caller = self.caller(request.metadata()).await?;
        let request = request.into_inner();
        let (name, lease) = (request.name.clone(), LeaseId(request.lease));
        let kind = Kind::EtcdCampaign { call, value: request.value };
        let memory = connection.memory.clone();
        let enter = request::Request { caller, name, lease, client, until, kind, memory };
        let (granted, undo) =
            call::enter(&self.queues, enter).await.map_err(|failure| match failure {
                EnterFailure::Expired => Refusal::NotElected.into(),
                failure => holdfast_lock::etcd_service::enter_error(failure),
            })?;
        let leader = LeaderKey {
            name: request.name,
            key: granted.key.clone(),
            rev: granted.create_revision,
            lease: granted.lease.0,
        };
        let header = Some(header::at(&self.node, granted.joined_revision));
        let mut response = Response::new(CampaignResponse { header, leader: Some(leader) });
        holdfast_lock::etcd_service::add_grant_metadata(response.metadata_mut(), &granted);
        connection.grant_tracker.mark(response.metadata_mut().as_mut(), || undo.start());
        Ok(response)
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        holdfast_lock::etcd_service::check_size(&self.node, &request)?;
        let leader = leader_key(request.leader)?;
        let caller = self.caller(&metadata).await?;
        let proclaim = Proclaim {
            key: leader.key,
            create_revision: leader.rev,
            value: request.value,
            lease: LeaseId(leader.lease),
        };
        let proclaimed = call::proclaim(&self.node, caller, proclaim).await;
        let (is_leader, revision) = proclaimed.map_err(as_unknown)?;
        if !is_leader {
            return Err(Refusal::NotElected.into());
        }
        let header = Some(header::at(&self.node, revision));
        Ok(Response::new(ProclaimResponse { header }))
    }

    async fn leader(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<LeaderResponse>, Status> {
        let caller = self.authorize_read(request.metadata(), &request.get_ref().name).await?;
        let name = request.into_inner().name;
        self.node.reader.read_barrier().await.map_err(as_unknown)?;
        let ElectionState { leader, revision, .. } = ElectionState::present(&self.node, &name);
        self.node.logins.check_auth_unchanged(&caller).map_err(as_unknown)?;
        let record = leader.ok_or(Refusal::NoElectionLeader)?;
        let header = Some(header::at(&self.node, revision));
        Ok(Response::new(LeaderResponse { header, kv: Some(convert::key_value(&record)) }))
    }

    type ObserveStream = BoxStream<'static, Result<LeaderResponse, Status>>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        // As in etcd, a caller without permission gets no events.
        let Ok(caller) = self.authorize_read(request.metadata(), &request.get_ref().name).await
        else {
            return Ok(Response::new(futures::stream::empty().boxed()));
        };
        let charge = call_memory(request.extensions()).charge();
        let range = queue_range(&request.get_ref().name);
        let observer =
            Observer::begin(&self.observed, &self.node, request.into_inner().name, 0, charge);
        let observer = observer.await.map_err(as_unknown)?;
        self.node.logins.check_auth_unchanged(&caller).map_err(as_unknown)?;
        let node = self.node.clone();
        let responses = observer.follow().filter_map(move |state| {
            let response = match state {
                // etcd's Observe sends nothing while there is no leader.
                Ok(ElectionState { leader, revision, .. }) => leader.map(|leader| {
                    Ok(LeaderResponse {
                        header: Some(header::at(&node, revision)),
                        kv: Some(convert::key_value(&leader)),
                    })
                }),
                Err(Failure::Stopping) => Some(Err(Failure::Stopping.into())),
                Err(failure) => Some(Err(as_unknown(failure))),
            };
            std::future::ready(response)
        });
        let rights = StreamRights::new(self.node.clone(), &caller);
        let responses = rights.guard(range, as_unknown, responses);
        let mut response = Response::new(PollOnWake::new(responses).boxed());
        response.extensions_mut().insert(SeparateFrames::<LeaderResponse> { until: |_| false });
        Ok(response)
    }

    async fn resign(
        &self,
        request: Request<ResignRequest>,
    ) -> Result<Response<ResignResponse>, Status> {
        let connection = Connection::from_extensions(request.extensions());
        let client = connection.peer_address();
        let (metadata, _, request) = request.into_parts();
        holdfast_lock::etcd_service::check_size(&self.node, &request)?;
        let leader = leader_key(request.leader)?;
        let login = self.caller(&metadata);
        let caller = self.queues.server_leases.give_up(&leader.key, &connection, login).await?;
        let leave = EndingCall::Leave { key: leader.key, create_revision: leader.rev };
        let left = self.node.logins.propose_for(caller, leave.by(client)).await;
        let revision = left.map_err(as_unknown)?.revision;
        let header = Some(header::at(&self.node, revision));
        Ok(Response::new(ResignResponse { header }))
    }
}
