//! etcd's Lock service: the handlers of Lock and Unlock.

use bytes::Bytes;
use http::{HeaderName, HeaderValue};
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Response, Status};

use super::call::{self, EnterFailure, Granted};
use super::rules::UnlockRule;
use crate::QueueServices;
use crate::service::checked_text;
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_messages::pb::v3lockpb::lock_server::Lock;
use holdfast_messages::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use holdfast_mvcc::DeleteRange;
use holdfast_node::{Caller, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Command, KvWrite, Reply, Right, Write};

use holdfast_etcd_api::{convert, header};
use holdfast_grpc::connection::Connection;
use holdfast_grpc::status::{self, Refusal, as_unknown};
use holdfast_grpc::{callers, deadline};

/// Response metadata: the lease of the key, its TTL in seconds, and the fencing token.
static LEASE_ID: HeaderName = HeaderName::from_static("holdfast-lease-id");
static LEASE_TTL: HeaderName = HeaderName::from_static("holdfast-lease-ttl");
static FENCE: HeaderName = HeaderName::from_static("holdfast-fence");
/// Request metadata, for listings and the history: who asks, and for what.
pub const OWNER: &str = "holdfast-owner";
pub const LABEL: &str = "holdfast-label";
/// Whether an Unlock has deleted a key.
static RELEASED: HeaderName = HeaderName::from_static("holdfast-released");

#[tonic::async_trait]
impl Lock for QueueServices {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let read = |LockRequest { name, lease }| (name, lease, None);
        Ok(enter(self, request, read, Refusal::SessionExpired).await?.map(|granted| LockResponse {
            header: Some(header::at(&self.node, granted.revision)),
            key: granted.key,
        }))
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let client = Connection::from_extensions(request.extensions()).peer_address();
        let (metadata, _, request) = request.into_parts();
        check_size(&self.node, &request)?;
        let key = request.key;
        if key.is_empty() {
            return Err(as_unknown(Refusal::EmptyKey));
        }
        let caller = callers::caller(&self.node, &metadata).await.map_err(as_unknown)?;
        let released = unlock(self, caller.clone(), key.clone(), client).await;
        let released = released.map_err(as_unknown)?;
        if !released && is_name_of_held_lock(&self.node, &caller, &key) {
            return Err(Status::invalid_argument(
                "holdfast: this is the name of a lock, which is still held: pass Unlock the key that Lock returned",
            ));
        }
        let header = Some(header::current(&self.node));
        let mut response = Response::new(UnlockResponse { header });
        let text = if released { "true" } else { "false" };
        response.metadata_mut().as_mut().insert(&RELEASED, HeaderValue::from_static(text));
        Ok(response)
    }
}

/// Releases a lock. `client` is the caller's address.
///
/// Returns whether a key was deleted. With [`UnlockRule::Strict`], only the key of a place in a queue is
/// deleted.
async fn unlock(
    queues: &QueueServices,
    caller: Caller,
    key: Bytes,
    client: String,
) -> Result<bool, Failure> {
    let node = &queues.node;
    let command = match queues.unlock_rule {
        UnlockRule::Strict => Command::Unlock { key, client },
        // A plain delete would leave a lease that the server has created.
        UnlockRule::Etcd
            if node.replica.machine().place_info(&key).is_some_and(|it| it.owns_lease) =>
        {
            Command::Unlock { key, client }
        }
        UnlockRule::Etcd => {
            let range = KeyRange::One(key);
            let delete = DeleteRange { range, prev_kv: false };
            Command::Write(Write { client, ..Write::new(KvWrite::DeleteRange(delete)) })
        }
    };
    match node.logins.propose_for(caller, command).await?.reply {
        Reply::Left(left) => Ok(left),
        Reply::DeleteRange(reply) => Ok(reply.deleted > 0),
        other => unreachable!("an unlock was answered with {other:?}"),
    }
}

/// Whether `key` is the name of a lock that is taken, as far as `caller` may know that.
fn is_name_of_held_lock(node: &Node, caller: &Caller, key: &[u8]) -> bool {
    node.first_in_queue(key).is_some()
        && caller.access().is_ok_and(|access| access.queue(Right::Read, key).is_ok())
}

/// Rejects a request that is larger than the cluster allows.
pub fn check_size(node: &Node, request: &impl Message) -> Result<(), Status> {
    let max = node.limits().max_request_bytes;
    convert::check_size(request.encoded_len(), max).map_err(as_unknown)
}

/// Serves a Lock or Campaign call until its grant. `read` takes the name, the lease and a candidate's value from its message. It fails with
/// `expired` if its key ends while it waits.
///
/// The metadata of the response describe the grant, in decimal integers.
pub async fn enter<T: Message>(
    queues: &QueueServices,
    request: Request<T>,
    read: impl FnOnce(T) -> (Bytes, i64, Option<Bytes>),
    expired: Refusal,
) -> Result<Response<Granted>, Status> {
    check_size(&queues.node, request.get_ref())?;
    let connection = Connection::from_extensions(request.extensions());
    let client = connection.peer_address();
    let until = deadline::wait_until(request.metadata(), request.extensions());
    let (owner, label) = (text(request.metadata(), OWNER)?, text(request.metadata(), LABEL)?);
    let caller = callers::caller(&queues.node, request.metadata()).await.map_err(as_unknown)?;
    let (name, lease, value) = read(request.into_inner());
    let (lease, memory) = (LeaseId(lease), connection.memory.clone());
    let enter = call::Request { caller, name, lease, value, owner, client, label, until, memory };
    let (granted, undo) =
        super::lock(queues, enter).await.map_err(|it| enter_error(it, expired))?;
    // With room for the mark, and for what the transport adds.
    let mut metadata = MetadataMap::with_capacity(6);
    let headers = metadata.as_mut();
    headers.insert(&LEASE_ID, granted.lease.0.into());
    headers.insert(&LEASE_TTL, granted.lease_ttl_seconds.into());
    headers.insert(&FENCE, granted.create_revision.into());
    connection.grant_tracker.mark(headers, || undo.start());
    Ok(Response::from_parts(metadata, granted, Extensions::new()))
}

fn enter_error(failure: EnterFailure, expired: Refusal) -> Status {
    match failure {
        EnterFailure::Expired => expired.into(),
        EnterFailure::LeaseNotFound => status::unknown_lease(),
        // Only calls of Holdfast's own API can ask not to wait, and get reasons.
        EnterFailure::Removed(_) | EnterFailure::Busy => Refusal::NotElected.into(),
        EnterFailure::DeadlineNear | EnterFailure::Cancelled => Failure::TimedOut.into(),
        // etcd closes the connection, which clients see as UNAVAILABLE, too. They then use another member.
        EnterFailure::Failed(Failure::Stopping) => Failure::Stopping.into(),
        EnterFailure::Failed(failure) => as_unknown(failure),
    }
}

/// Empty if the caller sends none.
fn text(metadata: &MetadataMap, key: &'static str) -> Result<String, Status> {
    let text = metadata.as_ref().get(key).map(|it| String::from_utf8_lossy(it.as_bytes()));
    checked_text(key, text.unwrap_or_default().into_owned())
}
