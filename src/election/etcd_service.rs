//! etcd's Election service: the handlers of Campaign, Proclaim, Leader, Observe and Resign.

use futures::StreamExt;
use futures::stream::BoxStream;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::ElectionServices;
use crate::leader::{self, ElectionState};
use crate::observer::Observer;
use holdfast_base::types::LeaseId;
use holdfast_lock::etcd::service::{check_size, enter};
use holdfast_messages::codec::SeparateFrames;
use holdfast_messages::pb::v3electionpb::election_server::Election;
use holdfast_messages::pb::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use holdfast_node::Caller;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Command, Proclaim, Right, queue_range};

use holdfast_etcd_api::{convert, header};
use holdfast_grpc::callers;
use holdfast_grpc::connection::{Connection, call_memory};
use holdfast_grpc::poll_on_wake::PollOnWake;
use holdfast_grpc::revocation::StreamRights;
use holdfast_grpc::status::{Refusal, as_unknown};

impl ElectionServices {
    async fn caller(&self, metadata: &MetadataMap) -> Result<Caller, Status> {
        callers::caller(&self.queues.node, metadata).await.map_err(as_unknown)
    }

    /// Authenticates a caller and checks that it may read the queue of an election.
    async fn authorize_read(&self, metadata: &MetadataMap, name: &[u8]) -> Result<Caller, Status> {
        let caller = callers::up_to_date(&self.queues.node, metadata).await.map_err(as_unknown)?;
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
impl Election for ElectionServices {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let name = request.get_ref().name.clone();
        let read = |CampaignRequest { name, lease, value }| (name, lease, Some(value));
        Ok(enter(&self.queues, request, read, Refusal::NotElected).await?.map(|granted| {
            let (key, rev, lease) = (granted.key, granted.create_revision, granted.lease.0);
            let header = Some(header::at(&self.queues.node, granted.joined_revision));
            CampaignResponse { header, leader: Some(LeaderKey { name, key, rev, lease }) }
        }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        check_size(&self.queues.node, &request)?;
        let leader = leader_key(request.leader)?;
        let caller = self.caller(&metadata).await?;
        let proclaim = Proclaim {
            key: leader.key,
            create_revision: leader.rev,
            value: request.value,
            lease: LeaseId(leader.lease),
        };
        let proclaimed = leader::proclaim(&self.queues.node, caller, proclaim).await;
        let (is_leader, revision) = proclaimed.map_err(as_unknown)?;
        if !is_leader {
            return Err(Refusal::NotElected.into());
        }
        let header = Some(header::at(&self.queues.node, revision));
        Ok(Response::new(ProclaimResponse { header }))
    }

    async fn leader(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<LeaderResponse>, Status> {
        let caller = self.authorize_read(request.metadata(), &request.get_ref().name).await?;
        let name = request.into_inner().name;
        self.queues.node.reader.read_barrier().await.map_err(as_unknown)?;
        let ElectionState { leader, revision, .. } =
            ElectionState::present(&self.queues.node, &name);
        self.queues.node.logins.check_auth_unchanged(&caller).map_err(as_unknown)?;
        let record = leader.ok_or(Refusal::NoElectionLeader)?;
        let header = Some(header::at(&self.queues.node, revision));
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
        let observer = Observer::begin(
            &self.observed,
            &self.queues.node,
            request.into_inner().name,
            0,
            charge,
        );
        let observer = observer.await.map_err(as_unknown)?;
        self.queues.node.logins.check_auth_unchanged(&caller).map_err(as_unknown)?;
        let node = self.queues.node.clone();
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
        let rights = StreamRights::new(self.queues.node.clone(), &caller);
        let responses = rights.guard(range, as_unknown, responses);
        let mut response = Response::new(PollOnWake::new(responses).boxed());
        response.extensions_mut().insert(SeparateFrames::<LeaderResponse> { until: |_| false });
        Ok(response)
    }

    async fn resign(
        &self,
        request: Request<ResignRequest>,
    ) -> Result<Response<ResignResponse>, Status> {
        let client = Connection::from_extensions(request.extensions()).peer_address();
        let (metadata, _, request) = request.into_parts();
        check_size(&self.queues.node, &request)?;
        let leader = leader_key(request.leader)?;
        let caller = self.caller(&metadata).await?;
        let leave = Command::Leave { key: leader.key, create_revision: leader.rev, client };
        let left = self.queues.node.logins.propose_for(caller, leave).await;
        let revision = left.map_err(as_unknown)?.revision;
        let header = Some(header::at(&self.queues.node, revision));
        Ok(Response::new(ResignResponse { header }))
    }
}
