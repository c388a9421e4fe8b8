//! Sends clients away from a member that is out of service, because its disk is full or stalled.
//!
//! The [gate](super::gate) refuses new calls, and [`until_dismissed`] ends the open ones. Clients continue on another
//! member as if this one had died, with their leases and places. Calls that wait in a queue end only if another member
//! can serve them.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::FutureExt;
use http::{HeaderMap, Response};
use http_body::Frame;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;

use super::gate::Answer;
use super::status;
use super::stopping::Stopping;
use crate::trailers;
use holdfast_base::sync::until_true;
use holdfast_messages::pb::holdfastpb::Reason;
use holdfast_node::Node;

/// The diagnoses, and the calls that read or save this member's own state. The read barrier refuses linearizable ones.
const ALWAYS_SERVED: [&str; 13] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
    "/etcdserverpb.Maintenance/Hash",
    "/etcdserverpb.Maintenance/HashKV",
    "/holdfast.v1.Monitor/Health",
    "/holdfast.v1.Monitor/Overview",
    "/holdfast.v1.Monitor/Verify",
    "/holdfast.v1.Upgrade/Support",
    "/grpc.health.v1.Health/Check",
    "/grpc.health.v1.Health/Watch",
];

/// etcd's calls that wait for a turn. If one fails, its place stays, and its caller does not repeat it. Our own calls end
/// whenever the member is leaderless, and their callers do.
const WAITING: [&str; 2] = ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"];

/// The error for a new call, if it must go to another member.
pub(super) fn refusal(node: &Node, path: &str, headers: &HeaderMap) -> Option<Status> {
    let is_refused = node.replica.is_out_of_service() && !ALWAYS_SERVED.contains(&path);
    is_refused.then(|| status::refused_out_of_service(headers))
}

/// What ends a call of `path`, unless it is always served.
pub(super) fn signal(node: &Node, path: &str) -> Option<watch::Receiver<bool>> {
    match path {
        path if ALWAYS_SERVED.contains(&path) => None,
        path if WAITING.contains(&path) => Some(node.disk_guard.watch_left_behind()),
        _ => Some(node.replica.watch_out_of_service()),
    }
}

pub(super) async fn until_dismissed(
    mut dismissal: watch::Receiver<bool>,
    answer: Answer,
    is_stream: bool,
) -> Result<Response<Body>, Infallible> {
    let response = tokio::select! {
        biased;
        response = answer => response?,
        () = until_true(&mut dismissal) => {
            return Ok(status::out_of_service(Reason::OutcomeUnknown).into_http());
        }
    };
    // Any other response is complete by now.
    if !is_stream {
        return Ok(response);
    }
    Ok(response.map(|body| Body::new(DismissedBody { body, dismissal, dismissed: None })))
}

/// A response that ends with an error instead of waiting at a member that is out of service.
struct DismissedBody {
    body: Body,
    dismissal: watch::Receiver<bool>,
    /// Created by the first wait.
    dismissed: Option<Stopping>,
}

impl http_body::Body for DismissedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let DismissedBody { body, dismissal, dismissed } = self.get_mut();
        if let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(context) {
            return Poll::Ready(frame);
        }
        let dismissed = dismissed.get_or_insert_with(|| Stopping::new(dismissal.clone()));
        ready!(dismissed.poll_unpin(context));
        *body = Body::empty();
        Poll::Ready(Some(
            trailers::of(&status::out_of_service(Reason::NoLeader)).map(Frame::trailers),
        ))
    }

    holdfast_base::delegate_to_body!();
}
