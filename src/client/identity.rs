//! Finds out whether endpoints belong to one cluster.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, transport};

use crate::pb::etcdserverpb::TxnRequest;
use crate::pb::etcdserverpb::kv_client::KvClient;

/// The metadata with the name of a cluster, `ID-INCARNATION`: see `api/grpc/identity.rs`.
pub const CLUSTER: &str = "holdfast-cluster";

/// The clusters behind some endpoints, with their addresses. After the first answer the others get `patience`.
pub async fn census(
    members: Vec<(String, transport::Channel)>,
    limit: Duration,
    patience: Duration,
) -> Vec<(String, String)> {
    let asks = members
        .into_iter()
        .map(async |(address, channel)| Some((address, cluster_of(channel).await?)));
    let (mut asks, mut named, mut deadline) =
        (FuturesUnordered::from_iter(asks), Vec::new(), Instant::now() + limit);
    while let Ok(Some(answer)) = timeout_at(deadline, asks.next()).await {
        if let Some(answer) = answer {
            named.push(answer);
            deadline = deadline.min(Instant::now() + patience);
        }
    }
    named.sort();
    named
}

/// Describes a census with more than one cluster.
pub fn conflict(named: &[(String, String)]) -> Option<String> {
    let longest = named.iter().map(|(_, name)| name).max_by_key(|name| name.len())?;
    let is_same = |name: &str| name == longest || longest.split('-').next() == Some(name);
    let found =
        Vec::from_iter(named.iter().map(|(address, name)| format!("{address} is in {name}")))
            .join("; ");
    (!named.iter().all(|(_, name)| is_same(name))).then(|| {
        format!(
            "the endpoints belong to different clusters, so one lock can have two holders: {found}"
        )
    })
}

/// etcd and releases before 0.4.0 give only their id. An empty transaction needs no login.
async fn cluster_of(channel: transport::Channel) -> Option<String> {
    let mut request = super::endpoints::with_leader(TxnRequest::default());
    request.metadata_mut().insert(CLUSTER, "?".parse().expect("it is text"));
    match KvClient::new(channel).txn(request).await {
        Ok(answer) => Some(format!("{:x}", answer.into_inner().header?.cluster_id)),
        Err(status) if status.code() == Code::FailedPrecondition => {
            Some(status.metadata().get(CLUSTER)?.to_str().ok()?.to_owned())
        }
        Err(_) => None,
    }
}
