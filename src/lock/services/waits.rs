//! The Waits service of `holdfast.v1`: which of the listed holders still wait for another name.

use std::sync::Arc;

use bytes::Bytes;
use tonic::{Request, Response, Status};

use super::locks::check_auth_unchanged;
use holdfast_grpc::callers;
use holdfast_grpc::status::{LockRefusal, holdfast_status};
use holdfast_messages::pb::holdfastpb as pb;
use holdfast_messages::pb::holdfastpb::find_waits_response::Wait;
use holdfast_messages::pb::holdfastpb::waits_server::Waits;
use holdfast_node::Node;
use holdfast_state_machine::Right;

/// Together, these keep a response near 1 MiB.
const MAX_HOLDERS: usize = 1_000;
const MAX_SHOWN_NAME_BYTES: usize = 1_024;

pub struct WaitsService {
    pub node: Arc<Node>,
}

#[tonic::async_trait]
impl Waits for WaitsService {
    async fn find_waits(
        &self,
        request: Request<pb::FindWaitsRequest>,
    ) -> Result<Response<pb::FindWaitsResponse>, Status> {
        // Only the transport limits the size, because one name can take nearly all of `--max-request-bytes`.
        let (metadata, _, pb::FindWaitsRequest { holders }) = request.into_parts();
        if holders.len() > MAX_HOLDERS {
            return Err(LockRefusal::Names { given: holders.len(), max: MAX_HOLDERS }.into());
        }
        let caller = callers::up_to_date(&self.node, &metadata).await.map_err(holdfast_status)?;
        let access = caller.access().map_err(holdfast_status)?;
        self.node.reader.read_time().await.map_err(holdfast_status)?;
        let is_shown = |name: &Bytes| {
            name.len() <= MAX_SHOWN_NAME_BYTES && access.queue(Right::Read, name).is_ok()
        };
        let mut waits = Vec::new();
        for (index, holder) in (0..).zip(holders) {
            access.queue(Right::Read, &holder.name).map_err(|it| holdfast_status(it.into()))?;
            let missing = self.node.missing_names(&holder.name, holder.token);
            if !missing.is_empty() {
                let name = missing.into_iter().filter(is_shown).min().unwrap_or_default();
                waits.push(Wait { index, name });
            }
            tokio::task::consume_budget().await;
        }
        check_auth_unchanged(&self.node, &caller)?;
        Ok(Response::new(pb::FindWaitsResponse { waits }))
    }
}
