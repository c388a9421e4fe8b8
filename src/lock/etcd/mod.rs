//! etcd's Lock, from the request to the grant. Campaign is the same call with a value.
//!
//! [`run`] has the whole algorithm. Its steps are in two files:
//!
//! | module | |
//! | --- | --- |
//! | [`call`] | the steps that create or remove something: lease, join, answer and undo |
//! | [`place`] | the steps that create nothing: wait and confirm |
//! | [`leader`], [`peer_service`] | the wait on the Raft leader, and how a follower asks for it |
//! | [`shared_claims`] | the *claims* of calls on a key. Several calls can share one key, which is deleted with its last claim. |
//! | [`server_leases`] | the leases of calls that pass none |
//! | [`service`], [`rules`] | the gRPC handlers of Lock and Unlock, and the operator's setting for Unlock |
//! | [`acquire`] | our own Acquire and Campaign, which add to these steps |

pub mod acquire;
pub mod call;
pub mod leader;
pub mod peer_service;
mod place;
pub mod rules;
pub mod server_leases;
pub mod service;
pub(crate) mod shared_claims;

use std::sync::Arc;
use std::time::Duration;

use self::call::{Call, EnterFailure, GrantUndo, Granted, Request};
use self::server_leases::{SERVER_LEASE_TTL_SECONDS, ServerLeases};
use crate::QueueServices;
use holdfast_base::types::LeaseId;
use holdfast_state_machine::{Join, OWNED_LEASES_SINCE};

/// How long a member that stops keeps a waiter's place, so that its client can repeat the call at another member. Many of etcd's
/// clients do not, and their place would later hold the lock. The member waits 3 s for its tasks.
const REPETITION_WAIT: Duration = Duration::from_secs(2);

/// Joins a queue, and returns when the call's key is the first. If the caller drops this future before it has returned, the call
/// is undone. After that, use the [`GrantUndo`].
pub async fn lock(
    queues: &QueueServices,
    request: Request,
) -> Result<(Granted, GrantUndo), EnterFailure> {
    let server_leases = request.lease.is_none().then(|| queues.server_leases.clone());
    let (call, response) = Call::new(queues, request);
    // The task outlives a disconnect of the client. Only it knows what the call has created, so only it can undo that.
    queues.node.replica.spawn(run(call, server_leases));
    response.await
}

/// `server_leases` is set if the caller has passed no lease.
async fn run(mut call: Call, server_leases: Option<Arc<ServerLeases>>) {
    let steps = async {
        // The caller's lease, or a new one.
        let lease = call.lease(SERVER_LEASE_TTL_SECONDS).await?;
        server_leases.inspect(|it| it.count());
        // One commit creates the key NAME/LEASE at the end of the queue, or finds it there.
        let place = call.join(join_command(&call, lease), String::new()).await?;
        let granting = async {
            // Until all earlier keys are gone. The Raft leader reports that.
            let revision = place.wait().await?;
            // The wait may have stalled for so long that the lease has ended.
            place.confirm().await?;
            Ok(place.granted_at(revision))
        };
        let granted = call.unless_abandoned(granting).await?;
        call.answer(granted).await
    };
    if let Err(failure) = steps.await {
        // Otherwise the key would later hold the lock for a client that does not know it.
        call.undo(failure, Some(REPETITION_WAIT)).await;
    }
}

fn join_command(call: &Call, lease: LeaseId) -> Join {
    // Before that cluster version, this flag marks a caller of Acquire. The history would then count a release by a delete as a loss.
    let owns_lease = call.has_server_lease() && call.node.replica.supports(OWNED_LEASES_SINCE);
    let owner = &call.request.owner;
    let owner = (owns_lease || !owner.is_empty()).then(|| owner.clone());
    Join { owner, owns_lease, ..call.request.join(lease) }
}
