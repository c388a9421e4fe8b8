//! Features of an artificial next release, for tests of upgrades. Each member asks the leader for numbers
//! with a call that earlier releases do not support, and replicates them with a command that earlier releases
//! cannot read.

use std::sync::Arc;
use std::time::Duration;

use tonic::{Request, Response, Status};

use crate::machine::{Command, Mark, NEXT_RELEASE_SINCE};
use crate::node::{Node, until_true};
use crate::pb::peer::{Frame, next_release_server};
use crate::raft::frame;

const INTERVAL: Duration = Duration::from_millis(50);

pub struct NextReleaseService {
    pub node: Arc<Node>,
}

#[tonic::async_trait]
impl next_release_server::NextRelease for NextReleaseService {
    async fn number(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let number: u64 = frame::decode(request.get_ref())?;
        frame::encode(&(number + 1)).map(Response::new)
    }
}

impl Node {
    /// The newest mark of this member that is applied here.
    pub fn own_mark(&self) -> u64 {
        self.machine().mark(self.identity.member_id)
    }

    pub(in crate::node) async fn propose_marks(self: Arc<Self>) {
        let mut stopping = self.stopping.subscribe();
        loop {
            tokio::select! {
                () = tokio::time::sleep(INTERVAL) => {}
                () = until_true(&mut stopping) => return,
            }
            if self.cluster_version().number >= NEXT_RELEASE_SINCE
                && let Err(status) = self.mark().await
            {
                tracing::debug!(%status, "proposing a mark failed; trying again");
            }
        }
    }

    async fn mark(&self) -> Result<(), Status> {
        let member = self.identity.member_id;
        let last = self.own_mark();
        let leader = self.role().leader.ok_or_else(|| Status::unavailable("no leader"))?;
        let number = match leader == member {
            true => last + 1,
            false => {
                let link = self.links_to(leader).ok_or_else(|| Status::unavailable("no link"))?;
                let response = link.next_release().number(frame::encode(&last)?).await?;
                frame::decode(response.get_ref())?
            }
        };
        let marked = self.propose(None, Command::Mark(Mark { member, number })).await;
        marked.map(drop).map_err(|failure| Status::unavailable(failure.to_string()))
    }
}
