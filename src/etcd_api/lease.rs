//! The Lease service.

use std::sync::Arc;

use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_messages::pb::etcdserverpb::lease_server::Lease;
use holdfast_messages::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use holdfast_node::{Applied, Caller, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Command, Rejection, Reply, Right};

use super::keep_alive::{self, KeepAlives};
use super::{convert, header};
use holdfast_grpc::connection::{Connection, call_memory};
use holdfast_grpc::large::{self, AnswerSize};
use holdfast_grpc::{callers, status};

/// How many random ids are tried before a grant fails. A second attempt is hardly ever necessary.
const ID_ATTEMPTS: usize = 4;

/// How many leases or keys are checked or encoded in one turn on the runtime.
const ITEMS_PER_STEP: usize = 1_000;

/// With this metadata, LeaseLeases omits leases with keys that the caller may not read, and other users' sessions.
/// Without it, one such key fails the call, as in etcd.
pub const READABLE_ONLY: &str = "holdfast-readable-only";

pub struct LeaseService {
    pub node: Arc<Node>,
}

#[tonic::async_trait]
impl Lease for LeaseService {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let min_seconds = self.node.limits().min_lease_ttl_seconds;
        let ttl_seconds = convert::lease_ttl_seconds(request.ttl, min_seconds)?;
        let caller = callers::caller(&self.node, &metadata).await?;
        let began = Instant::now();
        let Applied { revision, reply: Reply::LeaseGranted { id, ttl_seconds } } =
            grant(&self.node, caller, LeaseId(request.id), ttl_seconds).await?
        else {
            return Err(status::mismatched_reply());
        };
        let ttl_seconds = keep_alive::ttl_after_grant(&self.node, id, ttl_seconds, began).await?;
        Ok(Response::new(LeaseGrantResponse {
            header: Some(header::at(&self.node, revision)),
            id: id.0,
            ttl: ttl_seconds,
            error: String::new(),
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let caller = callers::caller(&self.node, request.metadata()).await?;
        let client = Connection::from_extensions(request.extensions()).peer_address();
        let id = LeaseId(request.into_inner().id);
        let revoke = Command::LeaseRevoke { id, client, is_crash: false };
        let applied = self.node.logins.propose_for(caller, revoke).await?;
        let header = header::at(&self.node, applied.revision);
        Ok(Response::new(LeaseRevokeResponse { header: Some(header) }))
    }

    type LeaseKeepAliveStream = KeepAlives<Streaming<LeaseKeepAliveRequest>>;

    /// Renews leases until the client ends the stream, see [`KeepAlives`].
    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let (metadata, _, requests) = request.into_parts();
        Ok(Response::new(KeepAlives::new(self.node.clone(), metadata, requests)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let caller = callers::up_to_date(&self.node, &metadata).await?;
        caller.check_user()?;
        let info = self.node.leases.lease_info(LeaseId(request.id), request.keys).await?;
        let access = caller.access()?;
        let keys = info.as_ref().map_or(&[][..], |info| &info.keys);
        let size = AnswerSize::of_items(keys.len(), keys.iter().map(|key| 2 * key.len()).sum());
        size.reserve(&call_memory(&extensions)).await?;
        check_in_steps(keys, |key| Ok(access.range(Right::Read, &KeyRange::One(key.clone()))?))
            .await?;
        self.node.logins.check_auth_unchanged(&caller)?;
        let header = header::current(&self.node);
        let is_small = keys.len() <= ITEMS_PER_STEP;
        let response = move || convert::lease_time_to_live_response(request.id, info, header);
        large::respond(is_small, response).await
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let caller = callers::up_to_date(&self.node, request.metadata()).await?;
        caller.check_user()?;
        let mut leases = self.node.leases.lease_list().await?;
        AnswerSize::of_items(leases.len(), 0).reserve(&call_memory(request.extensions())).await?;
        if request.metadata().contains_key(READABLE_ONLY) {
            leases = self.readable(&caller, &leases).await?;
        } else {
            check_in_steps(&leases, |lease| {
                self.node.logins.check_lease(&caller, Right::Read, *lease)
            })
            .await?;
        }
        self.node.logins.check_auth_unchanged(&caller)?;
        let header = Some(header::current(&self.node));
        let is_small = leases.len() <= ITEMS_PER_STEP;
        let response = move || LeaseLeasesResponse {
            header,
            leases: leases.into_iter().map(|lease| LeaseStatus { id: lease.0 }).collect(),
        };
        large::respond(is_small, response).await
    }
}

impl LeaseService {
    /// The part of `leases` that [`READABLE_ONLY`] lists.
    async fn readable(&self, caller: &Caller, leases: &[LeaseId]) -> Result<Vec<LeaseId>, Failure> {
        // With a valid login, the check of a lease can fail only for its keys.
        caller.access()?;
        let is_other = |user: &str| caller.user().is_some_and(|own| own != user);
        let mut readable = Vec::new();
        let collect = |&lease: &LeaseId| {
            let is_foreign =
                self.node.logins.session_user(lease).is_some_and(|user| is_other(&user));
            if !is_foreign && self.node.logins.check_lease(caller, Right::Read, lease).is_ok() {
                readable.push(lease);
            }
            Ok(())
        };
        check_in_steps(leases, collect).await?;
        Ok(readable)
    }
}

/// Grants the lease `wanted`, or one with a random id if `wanted` is zero.
pub(super) async fn grant(
    node: &Node,
    caller: Caller,
    wanted: LeaseId,
    ttl_seconds: i64,
) -> Result<Applied, Failure> {
    if !wanted.is_none() {
        let grant = Command::grant(wanted, ttl_seconds);
        return node.logins.propose_for(caller, grant).await;
    }
    let mut attempts = 0;
    loop {
        attempts += 1;
        let id = node.new_lease_id();
        let grant = Command::grant(id, ttl_seconds);
        match node.logins.propose_for(caller.clone(), grant).await {
            Err(Failure::Rejected(Rejection::LeaseExists(_))) if attempts < ID_ATTEMPTS => {}
            other => return other,
        }
    }
}

/// Runs `check` on all `items`, and yields to other tasks between steps.
async fn check_in_steps<T>(
    items: &[T],
    mut check: impl FnMut(&T) -> Result<(), Failure>,
) -> Result<(), Failure> {
    for (number, step) in items.chunks(ITEMS_PER_STEP).enumerate() {
        if number > 0 {
            tokio::task::yield_now().await;
        }
        step.iter().try_for_each(&mut check)?;
    }
    Ok(())
}
