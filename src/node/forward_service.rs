//! The leader's side of the requests that followers forward. Each goes to the part that serves it.

use std::sync::Arc;

use futures::stream::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use crate::Node;
use crate::disk::growth;
use holdfast_messages::pb::peer::{Frame, forward_server};
use holdfast_raft::replica::disk_space::DiskSpace;
use holdfast_raft::{frame, links};

/// Answers the requests that followers send to the leader.
pub struct ForwardService {
    pub node: Arc<Node>,
}

#[tonic::async_trait]
impl forward_server::Forward for ForwardService {
    type ProposeStream = BoxStream<'static, Result<Frame, Status>>;

    async fn propose(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Self::ProposeStream>, Status> {
        Ok(Response::new(self.node.router.clone().accept_stream(request).await))
    }

    async fn checkpoints(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        frame::decode::<()>(request.get_ref())?;
        frame::encode(&self.node.divergence.checkpoints()).map(Response::new)
    }

    async fn read_index(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        frame::decode::<()>(request.get_ref())?;
        let (follower, term) = (links::origin_of(&request), request.get_ref().follows_term);
        let point = self.node.reader.confirm_for_follower(follower, term).await;
        let point = point.map_err(|failure| Status::unavailable(failure.to_string()))?;
        frame::encode(&point).map(Response::new)
    }

    async fn renew(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let (term, batch) = frame::decode(request.get_ref())?;
        let renewed = self.node.leases.renew_for_follower(term, batch).await;
        let renewed = renewed.map_err(|failure| Status::unavailable(failure.to_string()))?;
        frame::encode(&renewed).map(Response::new)
    }

    async fn room(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        frame::decode::<()>(request.get_ref())?;
        frame::encode(&(growth::shared_room(&self.node.replica) == DiskSpace::Enough))
            .map(Response::new)
    }
}
