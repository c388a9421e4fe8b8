//! The Losses service of `holdfast.v1`: reports of holders that have stopped by their own clocks, or have crashed.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use crate::service::checked_parts;
use crate::session::endings;
use holdfast_base::types::LeaseId;
use holdfast_grpc::callers;
use holdfast_grpc::connection::Connection;
use holdfast_grpc::status::{holdfast_status, too_many_lost_holds};
use holdfast_messages::pb::holdfastpb as pb;
use holdfast_messages::pb::holdfastpb::losses_server::Losses;
use holdfast_messages::pb::holdfastpb::lost_hold::Cause;
use holdfast_node::Node;
use holdfast_state_machine::{Command, GiveUpCause, GivenUpHold};

/// For each hold of a report, the applier searches the history of its lock.
const MAX_HOLDS: usize = 256;

pub struct LossesService {
    pub node: Arc<Node>,
}

#[tonic::async_trait]
impl Losses for LossesService {
    async fn report(
        &self,
        request: Request<pb::ReportLossesRequest>,
    ) -> Result<Response<pb::ReportLossesResponse>, Status> {
        let (metadata, pb::ReportLossesRequest { holds }) = checked_parts(&self.node, request)?;
        if holds.len() > MAX_HOLDS {
            return Err(too_many_lost_holds(MAX_HOLDS));
        }
        // The leader has answered the release, and this member may not have applied it yet.
        self.node.reader.read_barrier().await.map_err(holdfast_status)?;
        let caller = callers::caller(&self.node, &metadata).await.map_err(holdfast_status)?;
        caller.check_user().map_err(holdfast_status)?;
        let holds = holds.into_iter().filter_map(given_up).collect();
        endings::report(&self.node, caller, holds).await.map_err(holdfast_status)?;
        Ok(Response::new(pb::ReportLossesResponse {}))
    }

    async fn report_crash(
        &self,
        request: Request<pb::ReportCrashRequest>,
    ) -> Result<Response<pb::ReportLossesResponse>, Status> {
        let client = Connection::from_extensions(request.extensions()).peer_address();
        let (metadata, pb::ReportCrashRequest { lease }) = checked_parts(&self.node, request)?;
        let caller = callers::caller(&self.node, &metadata).await.map_err(holdfast_status)?;
        let crash = Command::LeaseRevoke { id: LeaseId(lease), client, is_crash: true };
        self.node.logins.propose_for(caller, crash).await.map_err(holdfast_status)?;
        Ok(Response::new(pb::ReportLossesResponse {}))
    }
}

fn given_up(hold: pb::LostHold) -> Option<GivenUpHold> {
    let cause = match hold.cause() {
        Cause::Unknown => return None,
        Cause::Unconfirmed => GiveUpCause::Unconfirmed,
        Cause::Watchdog => GiveUpCause::Watchdog,
    };
    Some(GivenUpHold { name: hold.name, token: hold.token, cause })
}
