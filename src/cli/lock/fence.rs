//! Finds out whether an endpoint checks fences. etcd ignores the metadata, and some proxies remove it.

use crate::cli::notice;
use holdfast_messages::pb::etcdserverpb::TxnRequest;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use crate::cli::client::endpoints::{CALL_TIMEOUT, Endpoints, within};

/// Warns if the current endpoint accepts an empty transaction with a malformed fence. Every release of Holdfast
/// refuses that at once, without a write.
pub async fn warn_if_ignored(endpoints: Endpoints) {
    let mut request = tonic::Request::new(TxnRequest::default());
    request.metadata_mut().insert("holdfast-fence", "probe".parse().expect("it is text"));
    if within(CALL_TIMEOUT, KvClient::new(endpoints.channel()).txn(request)).await.is_ok() {
        notice::print(format_args!(
            "warning: {} ignores the metadata holdfast-fence, as etcd and its proxy do, so writes through it are \
             not fenced; compare the create revision of ETCD_LOCK_KEY in a transaction instead",
            endpoints.address()
        ));
    }
}
