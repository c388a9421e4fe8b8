//! The service by which other members wait on the leader.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::leader::{self, QueuedKey};
use holdfast_messages::pb::peer::{Frame, queue_server};
use holdfast_node::Node;
use holdfast_raft::frame;

pub struct QueueService {
    pub node: Arc<Node>,
}

#[tonic::async_trait]
impl queue_server::Queue for QueueService {
    async fn wait(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let place: QueuedKey = frame::decode(request.get_ref())?;
        frame::encode(&leader::wait(&self.node, &place).await).map(Response::new)
    }
}
