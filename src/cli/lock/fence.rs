//! Finds out whether an endpoint checks fences. Some proxies remove that metadata.

use crate::cli::client::endpoints::{CALL_TIMEOUT, Endpoints, within};
use crate::cli::notice;
use holdfast_messages::pb::etcdserverpb::TxnRequest;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;

/// Warns if the current endpoint accepts an empty transaction with a malformed fence. A member refuses that at once,
/// without a write.
pub async fn warn_if_ignored(endpoints: Endpoints) {
    let mut request = tonic::Request::new(TxnRequest::default());
    request.metadata_mut().insert("holdfast-fence", "probe".parse().expect("it is text"));
    if within(CALL_TIMEOUT, KvClient::new(endpoints.channel()).txn(request)).await.is_ok() {
        notice::print(format_args!(
            "warning: {} ignores the metadata holdfast-fence, so writes through it are not fenced; let its proxy \
             pass on all metadata, or compare the create revision of ETCD_LOCK_KEY in a transaction",
            endpoints.address()
        ));
    }
}
