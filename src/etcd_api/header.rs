//! Response headers: the answering member, its term and a revision.

use holdfast_messages::pb::etcdserverpb::ResponseHeader;
use holdfast_node::Node;

/// The header of a response at the current revision.
pub fn current(node: &Node) -> ResponseHeader {
    let header = node.header();
    ResponseHeader {
        cluster_id: header.cluster_id.0,
        member_id: header.member_id.0,
        revision: header.revision,
        raft_term: header.raft_term,
    }
}

/// The header of a response at `revision`: the revision of a write or of the view that was read.
pub fn at(node: &Node, revision: i64) -> ResponseHeader {
    ResponseHeader { revision, ..current(node) }
}

/// The header of responses about members, which contain no revision.
pub fn without_revision(node: &Node) -> ResponseHeader {
    at(node, 0)
}

/// The header of a response inside a transaction, which contains only the revision.
pub fn inside_txn(revision: i64) -> ResponseHeader {
    ResponseHeader { revision, ..ResponseHeader::default() }
}
