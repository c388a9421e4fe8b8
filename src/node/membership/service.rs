//! The membership calls that this member answers: for other members, and for new members that want to join.
//! Also the part of another member's report that this crate reads.

use std::sync::Arc;

use prost::Message;
use tonic::{Request, Response, Status};

use super::joining::Introduction;
use crate::leadership::rank::Rank;
use crate::{Change, Node};
use holdfast_base::types::MemberId;
use holdfast_messages::pb::peer::{Frame, introduction_server, membership_server};
use holdfast_raft::replica::Replica;
use holdfast_raft::{frame, links};

pub struct MembersService {
    pub node: Arc<Node>,
}

#[tonic::async_trait]
impl membership_server::Membership for MembersService {
    async fn ping(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        frame::decode::<()>(request.get_ref())?;
        if self.node.replica.is_too_full() {
            // So no member hands the leadership to this one, or counts on it in a change of the members.
            return Err(Status::unavailable("the disk of that member is full"));
        }
        if let Some(rank) = Rank::announced_in(request.metadata()) {
            self.node.pinger.record_rank(links::origin_of(&request), rank);
        }
        let mut answer = Response::new(frame::encode(&())?);
        self.node.pinger.reluctance.announce(answer.metadata_mut());
        self.node.leadership.offered_rank().announce(answer.metadata_mut());
        Ok(answer)
    }

    async fn meet(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let verdict = self.node.members.classify_founder(frame::decode(request.get_ref())?).await?;
        frame::encode(&verdict).map(Response::new)
    }

    async fn change(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let change: Change = frame::decode(request.get_ref())?;
        let node = self.node.clone();
        // Runs in its own task, because a change must not be interrupted if the calling member stops waiting.
        let made = tokio::spawn(async move { node.members.change_as_leader(&change).await });
        let verdict = made.await.map_err(|_| Status::unavailable("stopping"))?;
        frame::encode(&verdict).map(Response::new)
    }

    async fn support(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        frame::decode::<()>(request.get_ref())?;
        frame::encode(&self.node.upgrade.support()).map(Response::new)
    }

    async fn confirmed(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let member = frame::decode(request.get_ref())?;
        frame::encode(&self.node.members.confirmed_by(member)).map(Response::new)
    }
}

/// Callable by any process that can connect to the peer port. Returns nothing that the calls between members
/// would not.
pub struct IntroductionService {
    pub node: Arc<Node>,
}

#[tonic::async_trait]
impl introduction_server::Introduction for IntroductionService {
    async fn introduce(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        frame::decode::<()>(request.get_ref())?;
        let at = self.node.replica.shared.membership.borrow().log_id().map(|log_id| log_id.index);
        let Some(at) = at else {
            return Err(Status::unavailable("this member has not received the membership yet"));
        };
        let (cluster, members) = (self.node.identity().cluster_id, self.node.replica.members());
        let voters = self.node.replica.voters_in_log();
        frame::encode(&Introduction { cluster, at, members, voters }).map(Response::new)
    }
}

/// Two fields of `holdfast.v1.MemberReport`.
#[derive(Message)]
pub(crate) struct Progress {
    /// Zero: it has no leader.
    #[prost(uint64, tag = "2")]
    pub leader_id: u64,
    #[prost(uint64, tag = "3")]
    pub applied_index: u64,
}

impl Progress {
    /// `None` if `member` does not answer.
    pub async fn of(replica: &Replica, member: MemberId) -> Option<Progress> {
        let answer =
            replica.links_to(member)?.reports().report(frame::encode(&()).ok()?).await.ok()?;
        let encoded: Vec<u8> = frame::decode(answer.get_ref()).ok()?;
        Progress::decode(&encoded[..]).ok()
    }
}
