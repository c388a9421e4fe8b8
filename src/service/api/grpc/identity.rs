//! Refuses calls that are meant for another cluster.
//!
//! A client names its cluster in the metadata `holdfast-cluster`, as `ID` or `ID-INCARNATION` in hexadecimal. A member
//! of another cluster does nothing, and returns its own name under the same key. So a client finds out that name by
//! sending `?`, which needs no login and no leader.

use http::{HeaderMap, HeaderName};
use tonic::Status;

use holdfast_member::node::Node;

static CLUSTER: HeaderName = HeaderName::from_static("holdfast-cluster");

/// The answer to a call with these `headers`, if it must not be served here.
pub(crate) fn refusal(node: &Node, headers: &HeaderMap) -> Option<Status> {
    let wanted = headers.get(&CLUSTER)?.to_str().unwrap_or_default();
    let id = format!("{:x}", node.identity().cluster_id.0);
    // A member serves clients only after the entry with the incarnation, unless release 0.1.0 has always led.
    let (own, wanted) = match node.incarnation().applied() {
        Some(incarnation) => (format!("{id}-{:x}", incarnation.0), wanted),
        None => (id.clone(), wanted.split_once('-').map_or(wanted, |(id, _)| id)),
    };
    if wanted == own || wanted == id {
        return None;
    }
    let mut status =
        Status::failed_precondition(format!("holdfast: this member belongs to the cluster {own}"));
    status.metadata_mut().insert(CLUSTER.as_str(), own.parse().expect("it is ASCII"));
    Some(status)
}
