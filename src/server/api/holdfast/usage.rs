//! The Usage service of `holdfast.v1`: who occupies the cluster, and the end of one user's leases.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::{join_all, try_join_all};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::administrator;
use holdfast_base::types::LeaseId;
use holdfast_base::types::text::escaped;
use holdfast_etcd_api::audit::{Audit, Subject};
use holdfast_grpc::connection::{Connection, call_memory};
use holdfast_grpc::large::AnswerSize;
use holdfast_grpc::status::{LockRefusal, bad_revocation, holdfast_status};
use holdfast_lock::service::{check_auth_unchanged, check_size};
use holdfast_messages::pb::holdfastpb as pb;
use holdfast_messages::pb::holdfastpb::usage_server::Usage;
use holdfast_node::{Caller, Holdings, LeaseUse, Node, report};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Command, Rejection};

/// The leases of one call fit in one entry of the log.
pub const MAX_REVOKED_LEASES: usize = 256;
/// Further walks wait, because each keeps the ids of all leases in memory.
const MAX_RUNNING_WALKS: usize = 1;
/// These limits keep an answer small. It repeats the prefix for each group.
const MAX_USERS: usize = 1_000;
const MAX_PREFIX_BYTES: usize = 4 << 10;
/// The longest encoding of a lease's id.
const ID_BYTES: usize = 10;

pub(crate) struct UsageService {
    node: Arc<Node>,
    walks: Semaphore,
}

impl UsageService {
    pub(crate) fn new(node: Arc<Node>) -> UsageService {
        UsageService { node, walks: Semaphore::new(MAX_RUNNING_WALKS) }
    }

    /// Returns a note for each member whose connections are missing.
    async fn add_connections(&self, users: &mut BTreeMap<String, Holdings>) -> Vec<String> {
        let members = self.node.replica.members();
        let answers = members.iter().map(|member| report::connections(&self.node, member.id));
        let answers = join_all(answers).await;
        let mut notes = Vec::new();
        for (member, counts) in members.into_iter().zip(answers) {
            let Some(counts) = counts else {
                let name = if member.name.is_empty() { member.id.to_string() } else { member.name };
                notes.push(format!("the connections of {name} are missing: it does not respond"));
                continue;
            };
            for (user, count) in counts {
                users.entry(user).or_default().connections += count;
            }
        }
        notes
    }

    /// Returns whether the lease still existed.
    async fn revoke(&self, caller: &Caller, client: String, id: LeaseId) -> Result<bool, Failure> {
        let revoke = Command::LeaseRevoke { id, client, is_crash: false };
        match self.node.logins.propose_for(caller.clone(), revoke).await {
            Ok(_) => Ok(true),
            Err(Failure::Rejected(Rejection::LeaseNotFound(_))) => Ok(false),
            Err(failure) => Err(failure),
        }
    }
}

#[tonic::async_trait]
impl Usage for UsageService {
    async fn measure(
        &self,
        request: Request<pb::MeasureRequest>,
    ) -> Result<Response<pb::MeasureResponse>, Status> {
        let (metadata, _, pb::MeasureRequest { prefix }) = request.into_parts();
        let caller = administrator(&self.node, &metadata).await?;
        if prefix.len() > MAX_PREFIX_BYTES {
            return Err(
                LockRefusal::TextTooLong { what: "the prefix", max: MAX_PREFIX_BYTES }.into()
            );
        }
        let turn = self.walks.acquire().await.expect("it is never closed");
        let mut users = self.node.holdings().await.map_err(holdfast_status)?;
        let sizes = self.node.prefix_sizes(&prefix).await.map_err(holdfast_status)?;
        drop(turn);
        let notes = self.add_connections(&mut users).await;
        check_auth_unchanged(&self.node, &caller)?;

        let mut users = Vec::from_iter(users.into_iter().map(wire_user));
        users.sort_by_key(|it| Reverse(it.connections + it.places + it.leases));
        let omitted_users = users.len().saturating_sub(MAX_USERS) as u64;
        users.truncate(MAX_USERS);
        let prefixes = sizes.largest.iter().map(|group| pb::PrefixUsage {
            prefix: [&prefix[..], &group.name].concat().into(),
            keys: group.keys,
            size_bytes: group.size_bytes,
            is_flat: group.is_flat,
        });
        Ok(Response::new(pb::MeasureResponse {
            users,
            omitted_users,
            prefixes: prefixes.collect(),
            keys: sizes.keys,
            size_bytes: sizes.size_bytes,
            notes,
        }))
    }

    async fn user_leases(
        &self,
        request: Request<pb::UserLeasesRequest>,
    ) -> Result<Response<pb::UserLeasesResponse>, Status> {
        check_size(&self.node, request.get_ref())?;
        let (metadata, extensions, pb::UserLeasesRequest { user }) = request.into_parts();
        let caller = administrator(&self.node, &metadata).await?;
        let _turn = self.walks.acquire().await.expect("it is never closed");
        let found = self.node.user_leases(&user).await.map_err(holdfast_status)?;
        let ids_bytes = ID_BYTES * (found.lock_leases.len() + found.other_leases.len());
        let size = AnswerSize::of_items(found.places.len(), ids_bytes);
        size.reserve(&call_memory(&extensions)).await?;
        check_auth_unchanged(&self.node, &caller)?;

        let places = found.places.into_iter().map(|(name, place)| pb::LeasedPlace {
            name,
            owner: place.owner,
            holds: place.granted_at.is_some(),
        });
        Ok(Response::new(pb::UserLeasesResponse {
            lock_leases: found.lock_leases.into_iter().map(|id| id.0).collect(),
            other_leases: found.other_leases.into_iter().map(|id| id.0).collect(),
            spared: found.spared,
            holders: found.holders,
            waiters: found.waiters,
            places: places.collect(),
        }))
    }

    async fn revoke_leases(
        &self,
        request: Request<pb::RevokeLeasesRequest>,
    ) -> Result<Response<pb::RevokeLeasesResponse>, Status> {
        let (metadata, extensions, pb::RevokeLeasesRequest { user, leases }) = request.into_parts();
        let caller = administrator(&self.node, &metadata).await?;
        if leases.len() > MAX_REVOKED_LEASES {
            return Err(bad_revocation(MAX_REVOKED_LEASES));
        }
        let client = Connection::from_extensions(&extensions).peer_address();
        let (mut revocations, mut spared) = (Vec::new(), 0);
        for id in leases.into_iter().map(LeaseId) {
            match self.node.lease_use(&user, id) {
                Some(LeaseUse::JobRecord) => spared += 1,
                Some(_) => revocations.push(self.revoke(&caller, client.clone(), id)),
                None => {}
            }
        }
        let account = Some(escaped(user.as_bytes()));
        let subject =
            Subject { done: "a user's leases were revoked", account, ..Subject::default() };
        // After a failure it is logged as uncertain, because other leases may have been revoked.
        let audit = Audit::begin(&caller, &extensions, subject);
        let existed = try_join_all(revocations).await.map_err(holdfast_status)?;
        let revoked = existed.into_iter().map(u64::from).sum();
        audit.end(Ok(revoked > 0));
        Ok(Response::new(pb::RevokeLeasesResponse { revoked, spared }))
    }
}

fn wire_user((user, holdings): (String, Holdings)) -> pb::UserUsage {
    let Holdings { connections, sessions, places, leases } = holdings;
    pb::UserUsage { user, connections, sessions, places, leases }
}
