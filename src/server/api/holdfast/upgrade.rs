//! The Upgrade service of `holdfast.v1`: reports the release of this member, for rolling upgrades.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use holdfast_messages::pb::holdfastpb as pb;
use holdfast_messages::pb::holdfastpb::upgrade_server::Upgrade;
use holdfast_node::Node;

pub struct UpgradeService {
    pub node: Arc<Node>,
}

#[tonic::async_trait]
impl Upgrade for UpgradeService {
    async fn support(
        &self,
        _: Request<pb::SupportRequest>,
    ) -> Result<Response<pb::SupportResponse>, Status> {
        let (support, cluster) = (self.node.upgrade.support(), self.node.replica.cluster_version());
        Ok(Response::new(pb::SupportResponse {
            member_id: self.node.identity().member_id.0,
            release: support.release.to_string(),
            supported_version: support.version.number,
            cluster_version: cluster.number,
            earliest_release: cluster.release.to_string(),
            holds_version: support.holds,
        }))
    }
}
