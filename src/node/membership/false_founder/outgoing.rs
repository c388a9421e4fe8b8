//! The pings by which a false founder finds out that it is one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use tonic::{Request, Status};

use super::evidence::Sender;
use crate::membership::contacts::Pinger;
use holdfast_raft::frame;
use holdfast_raft::types::PeerNode;

/// Keeps the metadata of a ping below 3 KiB.
const MAX_KNOWN_MEMBERS: usize = 64;
/// The time between two pings to the address of a removed member, where usually nothing listens.
const RETIRED_INTERVAL: Duration = Duration::from_secs(5);
/// A false founder serves for at most this long while it notifies the others.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

impl Pinger {
    /// A ping with `message`, which describes this member to a receiver that may be in another cluster.
    pub(crate) fn ping_request<T>(&self, message: T) -> Request<T> {
        let founding = &self.founding;
        let membership = self.replica.shared.membership.borrow().clone();
        let own = membership.membership().get_node(&self.replica.identity.member_id.0);
        let known_members = {
            let machine = self.replica.machine();
            let known = machine.published_members().keys().chain(machine.retired_members());
            known.copied().take(MAX_KNOWN_MEMBERS).collect()
        };
        let uptime = self.replica.clock.monotonic().saturating_sub(founding.started_at);
        let mut request = Request::new(message);
        // A member that has not applied its own addition yet has nothing to report.
        if let Some(peer_url) = own.and_then(|node| node.peer_urls.first()) {
            let sender = Sender {
                peer_url: peer_url.clone(),
                known_members,
                has_quorum: self.replica.leader().is_some(),
                uptime_ms: uptime.as_millis().try_into().unwrap_or(u64::MAX),
                is_false_founder: founding.is_false.load(Ordering::Relaxed),
            };
            sender.add_to(request.metadata_mut());
        }
        request
    }

    /// Pings the removed members that `--initial-cluster` still lists. Their machines may start again without data,
    /// while clients still have their endpoints. Runs as long as the member.
    pub(crate) async fn ping_retired_members(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.replica.time_to_tick(RETIRED_INTERVAL)).await;
            let retired = self.listed_non_members();
            if retired.is_empty() || self.replica.machine().retired_members().is_empty() {
                continue;
            }
            let pings = join_all(retired.into_iter().map(|node| self.ping_non_member(node)));
            // Every receiver refuses such a ping after examining it, so the results mean nothing.
            _ = tokio::time::timeout(RETIRED_INTERVAL, pings).await;
        }
    }

    async fn ping_non_member(&self, node: &PeerNode) -> Result<(), Status> {
        let mut client = self.replica.links.non_member(&node.peer_urls)?;
        client.ping(self.ping_request(frame::encode(&())?)).await.map(drop)
    }

    /// The older cluster may not have the addresses of the other founders, which could keep a quorum.
    pub(super) async fn notify_other_founders(&self) {
        let founders = self.founding.founder.iter().flat_map(|it| &it.founders);
        let mut notices = Vec::new();
        for (id, node) in founders {
            if *id != self.replica.identity.member_id.0 {
                notices.push(self.notify_founder(*id, node));
            }
        }
        join_all(notices).await;
    }

    async fn notify_founder(&self, id: u64, node: &PeerNode) {
        let answer = tokio::time::timeout(NOTICE_TIMEOUT, self.ping(id, node)).await;
        if !matches!(answer, Ok(Ok(()))) {
            tracing::warn!(
                member = node.name,
                "cannot notify this initial member: if it runs in the second cluster, stop it"
            );
        }
    }

    /// The others in `--initial-cluster` at whose URLs the cluster has no member.
    pub(super) fn listed_non_members(&self) -> Vec<&PeerNode> {
        let membership = self.replica.shared.membership.borrow();
        let is_in_use = |url| membership.nodes().any(|(_, node)| node.peer_urls.contains(url));
        let listed = self.founding.listed.iter();
        listed.filter(|node| !node.peer_urls.iter().any(is_in_use)).collect()
    }
}
