//! Converts replies into protobuf messages.

use bytes::Bytes;

use crate::header;
use holdfast_messages::pb::etcdserverpb as pb;
use holdfast_messages::pb::etcdserverpb::response_op::Response;
use holdfast_messages::pb::mvccpb::KeyValue;
use holdfast_mvcc::{DeleteReply, Page, PutReply, RangeReply, Record, TxnOpReply, TxnReply};
use holdfast_node::LeaseInfo;
use holdfast_raft::replica::Member;

/// The remaining time of a lease that does not exist.
const MISSING_LEASE_TTL: i64 = -1;

/// The pair as clients see it. A tombstone only has its key and modification revision.
pub fn key_value(record: &Record) -> KeyValue {
    let (key, value) = record.shared();
    KeyValue {
        key,
        create_revision: record.create_revision(),
        mod_revision: record.mod_revision().main,
        version: record.version(),
        value,
        lease: record.lease().0,
    }
}

fn pairs(records: &[Record], keys_only: bool) -> Vec<KeyValue> {
    let key = |record: &Record| KeyValue { value: Bytes::new(), ..key_value(record) };
    records.iter().map(|it| if keys_only { key(it) } else { key_value(it) }).collect()
}

pub fn range_response(reply: &RangeReply, header: pb::ResponseHeader) -> pb::RangeResponse {
    let kvs = pairs(&reply.records, reply.keys_only);
    pb::RangeResponse { header: Some(header), kvs, more: reply.more, count: reply.count }
}

/// One response of a range stream. Only the last one has the header and the totals of the range.
pub fn range_stream_response(
    page: &Page,
    keys_only: bool,
    header: impl FnOnce(i64) -> pb::ResponseHeader,
) -> pb::RangeStreamResponse {
    let mut response =
        pb::RangeResponse { kvs: pairs(&page.records, keys_only), ..Default::default() };
    if let Some(end) = page.end {
        response.header = Some(header(end.revision));
        response.more = end.more;
        response.count = end.count;
    }
    pb::RangeStreamResponse { range_response: Some(response) }
}

pub fn put_response(reply: &PutReply, header: pb::ResponseHeader) -> pb::PutResponse {
    let prev_kv = reply.prev.as_ref().map(key_value);
    pb::PutResponse { header: Some(header), prev_kv }
}

pub fn delete_range_response(
    reply: &DeleteReply,
    header: pb::ResponseHeader,
) -> pb::DeleteRangeResponse {
    pb::DeleteRangeResponse {
        header: Some(header),
        deleted: reply.deleted,
        prev_kvs: pairs(&reply.prev, false),
    }
}

/// The headers of the inner responses only contain the revision. The header of a nested transaction is present
/// but empty.
pub fn txn_response(reply: &TxnReply, header: pb::ResponseHeader) -> pb::TxnResponse {
    pb::TxnResponse {
        header: Some(header),
        succeeded: reply.succeeded,
        responses: reply.responses.iter().map(response_op).collect(),
    }
}

fn response_op(reply: &TxnOpReply) -> pb::ResponseOp {
    let response = match reply {
        TxnOpReply::Range { revision, reply } => {
            Response::ResponseRange(range_response(reply, header::inside_txn(*revision)))
        }
        TxnOpReply::Put { revision, reply } => {
            Response::ResponsePut(put_response(reply, header::inside_txn(*revision)))
        }
        TxnOpReply::DeleteRange { revision, reply } => Response::ResponseDeleteRange(
            delete_range_response(reply, header::inside_txn(*revision)),
        ),
        TxnOpReply::Txn(reply) => {
            Response::ResponseTxn(txn_response(reply, pb::ResponseHeader::default()))
        }
    };
    pb::ResponseOp { response: Some(response) }
}

/// The remaining time of lease `id` in whole seconds. `None` means that the lease does not exist, which is no
/// error.
pub fn lease_time_to_live_response(
    id: i64,
    info: Option<LeaseInfo>,
    header: pb::ResponseHeader,
) -> pb::LeaseTimeToLiveResponse {
    let (ttl, granted_ttl, keys) = match info {
        Some(LeaseInfo { granted_ttl_seconds, remaining, keys }) => {
            (remaining.as_secs().try_into().unwrap_or(i64::MAX), granted_ttl_seconds, keys)
        }
        None => (MISSING_LEASE_TTL, 0, Vec::new()),
    };
    pb::LeaseTimeToLiveResponse { header: Some(header), id, ttl, granted_ttl, keys }
}

pub fn members(members: Vec<Member>) -> Vec<pb::Member> {
    members
        .into_iter()
        .map(|member| pb::Member {
            id: member.id.0,
            name: member.name,
            peer_ur_ls: member.peer_urls,
            client_ur_ls: member.client_urls,
            is_learner: member.is_learner,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::types::{LeaseId, Revision};
    use holdfast_mvcc::RecordParts;

    fn record(key: &'static str) -> Record {
        Record::new(RecordParts {
            key: key.as_bytes(),
            value: b"value",
            create_revision: 2,
            mod_revision: Revision::new(5, 1),
            version: 3,
            lease: LeaseId(7),
        })
    }

    fn full_header() -> pb::ResponseHeader {
        pb::ResponseHeader { cluster_id: 1, member_id: 2, revision: 9, raft_term: 3 }
    }

    #[test]
    fn a_pair_shows_the_main_revision_and_its_lease() {
        let kv = key_value(&record("k"));
        assert_eq!((kv.create_revision, kv.mod_revision, kv.version, kv.lease), (2, 5, 3, 7));
        assert_eq!((kv.key.as_ref(), kv.value.as_ref()), (&b"k"[..], &b"value"[..]));
    }

    #[test]
    fn values_are_shared_and_not_copied() {
        let record = record("k");
        assert_eq!(key_value(&record).value.as_ptr(), record.value().as_ptr());
    }

    #[test]
    fn keys_only_leaves_out_only_the_values() {
        let reply =
            RangeReply { records: vec![record("k")], more: true, count: 4, keys_only: true };
        let response = range_response(&reply, full_header());
        assert_eq!((response.more, response.count), (true, 4));
        assert!(response.kvs[0].value.is_empty());
        assert_eq!((response.kvs[0].version, response.kvs[0].lease), (3, 7));
    }

    #[test]
    fn answers_inside_a_transaction_show_only_their_revision() {
        let nested = TxnReply {
            succeeded: false,
            responses: vec![TxnOpReply::Range { revision: 9, reply: RangeReply::default() }],
        };
        let reply = TxnReply {
            succeeded: true,
            responses: vec![
                TxnOpReply::Range { revision: 8, reply: RangeReply::default() },
                TxnOpReply::Put { revision: 9, reply: PutReply { prev: Some(record("k")) } },
                TxnOpReply::DeleteRange {
                    revision: 9,
                    reply: DeleteReply { deleted: 1, prev: vec![record("d")] },
                },
                TxnOpReply::Txn(nested),
            ],
        };
        let response = txn_response(&reply, full_header());
        assert_eq!(response.header, Some(full_header()));
        assert!(response.succeeded);

        let headers: Vec<pb::ResponseHeader> = response
            .responses
            .iter()
            .map(|op| {
                match op.response.as_ref().unwrap() {
                    Response::ResponseRange(range) => range.header,
                    Response::ResponsePut(put) => put.header,
                    Response::ResponseDeleteRange(delete) => delete.header,
                    Response::ResponseTxn(txn) => txn.header,
                }
                .unwrap()
            })
            .collect();
        let only = |revision| pb::ResponseHeader { revision, ..Default::default() };
        assert_eq!(headers, [only(8), only(9), only(9), only(0)]);

        let Some(Response::ResponseTxn(nested)) = &response.responses[3].response else {
            panic!("the fourth answer is that of the nested transaction");
        };
        let Some(Response::ResponseRange(range)) = &nested.responses[0].response else {
            panic!("the nested transaction only ranges");
        };
        assert_eq!(range.header, Some(only(9)));
    }
}
