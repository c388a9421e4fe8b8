//! The feed of a group.

use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use tonic::Status;

use super::{Feed, take_page};
use holdfast_election::group::{Follower, Groups, MAX_ID_BYTES, MAX_SHARDS, Queues, Update};
use holdfast_fairness::budget::CallMemory;
use holdfast_grpc::large::AnswerSize;
use holdfast_grpc::status::{LockRefusal, bad_request, holdfast_status};
use holdfast_lock::service::checked_name;
use holdfast_messages::pb::holdfastpb::follow_request::Group as Wanted;
use holdfast_messages::pb::holdfastpb::{FollowResponse, follow_response};
use holdfast_node::Node;

pub(super) fn check(wanted: &Wanted) -> Result<(), Status> {
    checked_name(wanted.name.clone())?;
    if wanted.member.len() > MAX_ID_BYTES {
        return Err(LockRefusal::TextTooLong { what: "member", max: MAX_ID_BYTES }.into());
    }
    if wanted.shards > MAX_SHARDS {
        return Err(bad_request(format!("a group has at most {MAX_SHARDS} shards")));
    }
    Ok(())
}

pub(super) fn queues(wanted: &Wanted) -> Queues {
    Queues::of(&wanted.name, wanted.shards > 0)
}

pub(super) fn feed(
    groups: Arc<Groups>,
    node: Arc<Node>,
    wanted: Wanted,
    memory: CallMemory,
) -> Feed {
    let follower =
        Follower::new(groups, node, queues(&wanted), wanted.member.clone(), memory.charge());
    let updates = stream::try_unfold(follower, |mut follower| async move {
        Ok(Some((follower.next().await.map_err(holdfast_status)?, follower)))
    });
    let checked = updates.map(move |update: Result<Update, Status>| check_count(&wanted, update?));
    checked.map_ok(move |update| responses(update, memory.clone())).try_flatten().boxed()
}

fn check_count(wanted: &Wanted, update: Update) -> Result<Update, Status> {
    let Some(senior) = update.senior.as_ref().filter(|it| it.shards != wanted.shards) else {
        return Ok(update);
    };
    let [id, group] = [&senior.id, &wanted.name].map(|it| String::from_utf8_lossy(it));
    Err(bad_request(format!(
        "the member {id:?} of the group {group:?} has {} shards, not {}: stop all members to change that",
        senior.shards, wanted.shards
    )))
}

fn responses(
    update: Update,
    memory: CallMemory,
) -> impl Stream<Item = Result<FollowResponse, Status>> + Send {
    let Update { revision, mut is_whole, joined, left, shards, .. } = update;
    let mut charge = memory.charge();
    charge.resize(size_of_val(&joined[..]) + size_of_val(&left[..]) + size_of_val(&shards[..]));
    let (mut joined, mut left, mut shards) = (joined.into_iter(), left.into_iter(), Some(shards));
    let pages = std::iter::from_fn(move || {
        let _until_all_are_sent = &charge;
        shards.as_ref()?;
        let [(joined_page, joined_bytes), (left_page, left_bytes)] =
            [&mut joined, &mut left].map(|ids| take_page(ids, Bytes::len));
        let more = joined.len() + left.len() > 0;
        let own = shards.take_if(|_| !more).unwrap_or_default();
        let size = AnswerSize::of_items(0, joined_bytes + left_bytes + size_of_val(&own[..]));
        let group = follow_response::Group { joined: joined_page, left: left_page, shards: own };
        let (reset, group) = (std::mem::take(&mut is_whole), Some(group));
        Some((FollowResponse { reset, more, revision, group, ..Default::default() }, size))
    });
    stream::iter(pages).then(move |(response, size)| {
        let memory = memory.clone();
        async move { size.reserve_in_stream(&memory).await.map(|()| response) }
    })
}
