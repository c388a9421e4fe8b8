//! The Changes service: follows a prefix, an election or a group, for clients that keep only a cursor.
//!
//! Each subject is a *feed* of responses without cursors: [`keys`], an observer of the election, or [`group`]. [`cursor`] adds those,
//! and confirms a quiet state.

mod cursor;
mod group;
mod keys;

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tonic::{Request, Response, Status};

use self::cursor::Cursors;
use holdfast_base::types::KeyRange;
use holdfast_election::ElectionServices;
use holdfast_fairness::budget::CallMemory;
use holdfast_grpc::callers;
use holdfast_grpc::connection::call_memory;
use holdfast_grpc::poll_on_wake::PollOnWake;
use holdfast_grpc::revocation::StreamRights;
use holdfast_grpc::status::{LockRefusal, bad_request, holdfast_status};
use holdfast_grpc::stopping::{Stopping, until_leaderless};
use holdfast_lock::service::{check_auth_unchanged, checked_name, checked_parts};
use holdfast_messages::pb::holdfastpb::changes_server::Changes;
use holdfast_messages::pb::holdfastpb::follow_request::Subject;
use holdfast_messages::pb::holdfastpb::{self as pb, follow_response, observe_response};
use holdfast_mvcc::PAGE_BYTES;
use holdfast_node::Node;
use holdfast_state_machine::{Right, queue_range};

/// What an item of a response takes beside its own bytes.
const ITEM_BYTES: usize = 48;

/// It ends only after an error. A response with nothing but a revision reports that nothing has changed up to that.
type Feed = BoxStream<'static, Result<pb::FollowResponse, Status>>;

pub struct ChangesService {
    pub node: Arc<Node>,
    pub elections: ElectionServices,
}

#[tonic::async_trait]
impl Changes for ChangesService {
    type FollowStream = Feed;

    async fn follow(&self, request: Request<pb::FollowRequest>) -> Result<Response<Feed>, Status> {
        let (node, memory) = (&self.node, call_memory(request.extensions()));
        let (metadata, pb::FollowRequest { subject, cursor }) = checked_parts(node, request)?;
        let subject = subject.ok_or_else(|| {
            bad_request("name what to follow: a prefix, an election or a group".to_owned())
        })?;
        let ranges = ranges(&subject)?;
        node.reader.read_barrier().await.map_err(holdfast_status)?;
        let caller = callers::caller(node, &metadata).await.map_err(holdfast_status)?;
        for range in &ranges {
            let access = caller.access().map_err(holdfast_status)?;
            access.range(Right::Read, range).map_err(|it| holdfast_status(it.into()))?;
        }
        let cursors = Cursors::new(node, &subject);
        let known = cursors.revision_of(node, &cursor);
        let (feed, known) = match subject {
            Subject::Prefix(prefix) => (keys::feed(node.clone(), &prefix, known, memory), known),
            Subject::Election(name) => (self.election(name, known, &memory).await?, known),
            Subject::Group(wanted) => {
                (group::feed(self.elections.groups.clone(), node.clone(), wanted, memory), None)
            }
        };
        check_auth_unchanged(node, &caller)?;
        let guard = |feed, range| {
            StreamRights::new(node.clone(), &caller).guard(range, holdfast_status, feed)
        };
        let responses = ranges.into_iter().fold(cursors.add_to(node.clone(), feed, known), guard);
        let responses = responses
            .take_until(Stopping::new(node.replica.stopping()))
            .chain(stream::once(async { Err(LockRefusal::Stopping.into()) }));
        Ok(Response::new(PollOnWake::new(until_leaderless(node, responses)).boxed()))
    }
}

impl ChangesService {
    async fn election(
        &self,
        name: Bytes,
        known: Option<i64>,
        memory: &CallMemory,
    ) -> Result<Feed, Status> {
        let states = self.elections.follow(name, known.unwrap_or(0), memory.charge()).await?;
        let mut is_first = known.is_none();
        let response = move |state: pb::ObserveResponse| {
            use observe_response::Response::{Leader, Updated, Vacant};
            let leader = match state.response {
                Some(Leader(leader) | Updated(leader)) => Some(leader),
                Some(Vacant(_)) | None => None,
            };
            pb::FollowResponse {
                reset: std::mem::take(&mut is_first),
                revision: state.header.map_or(0, |header| header.revision),
                election: Some(follow_response::Election { leader }),
                ..Default::default()
            }
        };
        Ok(states.map_ok(response).boxed())
    }
}

/// Checks `subject`, and returns the keys that its follower must be allowed to read.
fn ranges(subject: &Subject) -> Result<Vec<KeyRange>, Status> {
    Ok(match subject {
        Subject::Prefix(prefix) => vec![KeyRange::prefix(prefix)],
        Subject::Election(name) => vec![queue_range(&checked_name(name.clone())?)],
        Subject::Group(wanted) => {
            group::check(wanted)?;
            group::queues(wanted).ranges()
        }
    })
}

/// Takes as many of `items` as fit into a response, and at least one. Also returns their size.
fn take_page<T>(
    items: &mut std::vec::IntoIter<T>,
    size_bytes: impl Fn(&T) -> usize,
) -> (Vec<T>, usize) {
    let (mut length, mut total_bytes) = (0, 0);
    for bytes in items.as_slice().iter().map(|item| ITEM_BYTES + size_bytes(item)) {
        if length > 0 && total_bytes + bytes > PAGE_BYTES {
            break;
        }
        (length, total_bytes) = (length + 1, total_bytes + bytes);
    }
    (items.take(length).collect(), total_bytes)
}
