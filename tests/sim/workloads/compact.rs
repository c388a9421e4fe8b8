//! Compacts what the witness has seen already.

use std::time::Duration;

use holdfast_messages::pb::etcdserverpb::CompactionRequest;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_rules::Request;

use crate::client::{Client, done};

const INTERVAL: Duration = Duration::from_secs(4);

pub async fn compact(mut client: Client) {
    loop {
        client.pause(INTERVAL).await;
        // The final check reads the history since the last compaction.
        if client.is_stopping() {
            return;
        }
        let revision = client.record.witnessed.borrow().revision() - 1;
        let mut kv = KvClient::new(client.channel());
        let request = CompactionRequest { revision, physical: false };
        let call = async { Ok(done(kv.compact(request).await?.into_inner().header)) };
        client.call(Request::Compact { revision }, call).await;
    }
}
