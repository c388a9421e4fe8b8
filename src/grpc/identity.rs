//! Refuses calls that are meant for another cluster.
//!
//! A client names its cluster in the metadata `holdfast-cluster`, as `ID` or `ID-INCARNATION` in hexadecimal. A member
//! of another cluster does nothing, and returns its own name under the same key. So a client finds out that name by
//! sending `?`, which needs no login and no leader.

use http::{HeaderMap, HeaderName};
use tonic::Status;

use holdfast_node::Node;

static CLUSTER: HeaderName = HeaderName::from_static("holdfast-cluster");

/// The name of this member's cluster.
pub fn cluster_name(node: &Node) -> String {
    let id = node.identity().cluster_id;
    match node.incarnation().applied() {
        Some(incarnation) => format!("{id}-{incarnation}"),
        None => id.to_string(),
    }
}

/// Whether a call with these `headers` names a cluster.
pub fn is_named(headers: &HeaderMap) -> bool {
    headers.contains_key(&CLUSTER)
}

/// The answer to a call with these `headers`, if it must not be served here.
pub fn refusal(node: &Node, headers: &HeaderMap) -> Option<Status> {
    let wanted = headers.get(&CLUSTER)?.to_str().unwrap_or_default();
    let (id, own) = (node.identity().cluster_id.to_string(), cluster_name(node));
    if wanted == own || wanted == id {
        return None;
    }
    let mut status =
        Status::failed_precondition(format!("holdfast: this member belongs to the cluster {own}"));
    status.metadata_mut().insert(CLUSTER.as_str(), own.parse().expect("it is ASCII"));
    Some(status)
}
