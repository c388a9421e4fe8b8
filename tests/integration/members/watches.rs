//! Flags that concern watches.

use super::*;
use holdfast_messages::pb::etcdserverpb::watch_client::WatchClient;
use holdfast_messages::pb::etcdserverpb::watch_request::RequestUnion;
use holdfast_messages::pb::etcdserverpb::{WatchCreateRequest, WatchRequest};

#[tokio::test]
async fn an_idle_watch_receives_progress_notifications_at_the_configured_interval() {
    let cluster = cluster(1, &["--watch-progress-notify-interval=100ms"]).await;
    let create =
        WatchCreateRequest { key: "k".into(), progress_notify: true, ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = futures::StreamExt::chain(
        futures::stream::iter([create]),
        futures::stream::pending::<WatchRequest>(),
    );
    let mut client = WatchClient::new(cluster[0].connect().await);
    let mut watch = client.watch(requests).await.unwrap().into_inner();
    assert!(within("the watch", watch.message()).await.unwrap().unwrap().created);
    for _ in 0..2 {
        let progress = within("its progress", watch.message()).await.unwrap().unwrap();
        assert_eq!((progress.watch_id, progress.events.len(), progress.created), (0, 0, false));
        assert_eq!(progress.header.unwrap().revision, cluster[0].node().header().revision);
    }
}
