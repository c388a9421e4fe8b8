//! The Cluster service: lists and changes the members.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use holdfast_base::types::MemberId;
use holdfast_messages::pb::etcdserverpb::cluster_server::Cluster;
use holdfast_messages::pb::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, ResponseHeader,
};
use holdfast_node::{Change, ChangeFailure, ChangeRefusal, Node};

use super::audit::{Audit, Subject};
use super::{convert, header};
use holdfast_grpc::{callers, status};

/// The peer URLs of one member together: a dozen of the longest DNS names. Each batch of the state repeats all members.
const MAX_PEER_URL_BYTES: usize = 4 << 10;

pub struct ClusterService {
    pub node: Arc<Node>,
    /// Whether this member can connect to others with TLS.
    pub tls: bool,
}

impl ClusterService {
    /// Normalises the URLs. `None` if members could not connect to them.
    ///
    /// # Errors
    ///
    /// If they exceed [`MAX_PEER_URL_BYTES`].
    fn peer_urls(&self, urls: &[String]) -> Result<Option<Vec<String>>, Status> {
        if urls.iter().map(String::len).sum::<usize>() > MAX_PEER_URL_BYTES {
            return Err(status::long_peer_urls(MAX_PEER_URL_BYTES));
        }
        let is_usable = |url: &String| self.tls || !url.starts_with("https:");
        Ok(convert::peer_urls(urls).filter(|urls| urls.iter().all(is_usable)))
    }

    /// Makes `change` for the caller of `request`, and logs it. Returns the id of the member, and all members.
    async fn change<T>(
        &self,
        request: Request<T>,
        change: Change,
    ) -> Result<(Option<ResponseHeader>, MemberId, Vec<Member>), Status> {
        let (metadata, extensions, _) = request.into_parts();
        let caller = callers::caller(&self.node, &metadata).await?;
        caller.check_admin()?;
        let mut audit = Audit::begin(&caller, &extensions, self.subject(&change));
        let changed = self.node.members.change_members(change).await;
        audit.subject.member_id = changed.as_ref().map(|it| it.id).ok().or(audit.subject.member_id);
        audit.end(match &changed {
            Ok(_) => Ok(true),
            Err(ChangeFailure::Refused(_)) => Ok(false),
            Err(ChangeFailure::Failed(failure)) => Err(failure),
        });
        let changed = changed?;
        let header = header::without_revision(&self.node);
        Ok((Some(header), changed.id, convert::members(changed.members)))
    }

    fn subject(&self, change: &Change) -> Subject {
        let (done, member_id, peer_urls) = match change {
            Change::Add { peer_urls, learner: false } => {
                ("a member was added", None, Some(peer_urls))
            }
            Change::Add { peer_urls, .. } => {
                ("a member was added as a learner", None, Some(peer_urls))
            }
            Change::Remove { id } => ("a member was removed", Some(*id), None),
            Change::Update { id, peer_urls } => {
                ("a member was updated", Some(*id), Some(peer_urls))
            }
            Change::Promote { id } => ("a member was promoted", Some(*id), None),
        };
        let member = member_id.map(|id| self.node.replica.member_name(id));
        let peer_urls = peer_urls.map(|urls| urls.join(","));
        Subject { done, member, member_id, peer_urls, ..Subject::default() }
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let Some(peer_urls) = self.peer_urls(&request.get_ref().peer_ur_ls)? else {
            return Err(ChangeFailure::from(ChangeRefusal::BadUrls).into());
        };
        let change = Change::Add { peer_urls, learner: request.get_ref().is_learner };
        let (header, id, members) = self.change(request, change).await?;
        let member = members.iter().find(|member| member.id == id.0).cloned();
        Ok(Response::new(MemberAddResponse { header, member, members }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let change = Change::Remove { id: MemberId(request.get_ref().id) };
        let (header, _, members) = self.change(request, change).await?;
        Ok(Response::new(MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        // As in etcd, an unknown member is reported before invalid URLs, so these are passed on.
        let peer_urls = self.peer_urls(&request.get_ref().peer_ur_ls)?.unwrap_or_default();
        let change = Change::Update { id: MemberId(request.get_ref().id), peer_urls };
        let (header, _, members) = self.change(request, change).await?;
        Ok(Response::new(MemberUpdateResponse { header, members }))
    }

    /// Returns the members that this member knows, even without a quorum, unless the caller requests a
    /// linearizable response.
    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        callers::caller(&self.node, request.metadata()).await?.check_user()?;
        if request.into_inner().linearizable {
            self.node.reader.read_barrier().await?;
        }
        Ok(Response::new(MemberListResponse {
            header: Some(header::without_revision(&self.node)),
            members: convert::members(self.node.replica.members()),
        }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let change = Change::Promote { id: MemberId(request.get_ref().id) };
        let (header, _, members) = self.change(request, change).await?;
        Ok(Response::new(MemberPromoteResponse { header, members }))
    }
}
