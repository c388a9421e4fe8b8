//! Ends each update with a cursor, and repeats the cursor while nothing changes.
//!
//! A cursor is a revision, and a digest of the cluster's name and the subject. A restored cluster has another name, so a revision
//! of the former history is never taken for one of its own.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use sha2::{Digest, Sha256};
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;

use super::Feed;
use holdfast_grpc::heartbeat::{INTERVAL, next_beat};
use holdfast_grpc::identity::cluster_name;
use holdfast_messages::pb::holdfastpb::FollowResponse;
use holdfast_messages::pb::holdfastpb::follow_request::Subject;
use holdfast_node::Node;

/// The cursors of one subject in this cluster.
pub(super) struct Cursors {
    digest: u64,
}

struct Follower {
    node: Arc<Node>,
    feed: Feed,
    /// The revision of the client's state. `None` before its first update, and in the middle of one.
    known: Option<i64>,
    timer: Pin<Box<Sleep>>,
}

impl Cursors {
    pub fn new(node: &Node, subject: &Subject) -> Cursors {
        let mut named = cluster_name(node).into_bytes();
        subject.encode(&mut named);
        let digest = Sha256::digest(named);
        Cursors { digest: u64::from_be_bytes(*digest.first_chunk().expect("it has 32 bytes")) }
    }

    /// The revision of `cursor`, if this member can continue after it. The member must be up to date.
    pub fn revision_of(&self, node: &Node, cursor: &str) -> Option<i64> {
        let revision = cursor.split_once('.')?.0.parse().ok()?;
        let readable = node.store().compacted().max(1)..=node.store().revision();
        (readable.contains(&revision) && self.at(revision) == cursor).then_some(revision)
    }

    fn at(&self, revision: i64) -> String {
        format!("{revision}.{:016x}", self.digest)
    }

    /// The responses for a client that has the state at `known`.
    pub fn add_to(self, node: Arc<Node>, feed: Feed, known: Option<i64>) -> Feed {
        let follower = Follower { node, feed, known, timer: Box::pin(sleep(Duration::ZERO)) };
        let responses =
            stream::try_unfold((follower, self), |(mut follower, cursors)| async move {
                let Some(mut response) = follower.next().await? else { return Ok(None) };
                match follower.known {
                    Some(revision) => response.cursor = cursors.at(revision),
                    None => response.revision = 0,
                }
                Ok(Some((response, (follower, cursors))))
            });
        responses.boxed()
    }
}

impl Follower {
    async fn next(&mut self) -> Result<Option<FollowResponse>, Status> {
        let response = loop {
            let next = tokio::select! {
                biased;
                next = self.feed.next() => next,
                () = next_beat(&self.node, &mut self.timer, INTERVAL), if self.known.is_some() => {
                    let revision = self.known.expect("the branch is enabled");
                    break FollowResponse { revision, ..Default::default() };
                }
            };
            let Some(response) = next.transpose()? else { return Ok(None) };
            self.known = (!response.more).then_some(response.revision);
            // Progress alone does not show that this member is up to date, so it waits for the next beat.
            if response != (FollowResponse { revision: response.revision, ..Default::default() }) {
                break response;
            }
        };
        self.timer.as_mut().reset(Instant::now() + INTERVAL);
        Ok(Some(response))
    }
}
