//! When a member that has started may serve clients, and how it publishes its client URLs.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::timeout;

use crate::Node;
use holdfast_base::sync::until_true;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Command, PasswordHash};

/// Like etcd, a member that has had no leader for this long after its start serves requests that need none.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
    /// Returns once this member has a leader, and has applied everything that it may have shown to clients
    /// before its restart. Does not return without a quorum.
    pub async fn recovered(&self) -> Result<(), Failure> {
        let stopped = |_| Failure::Stopping;
        let found = self.replica.raft.metrics().borrow_watched().last_log_index;
        self.replica.has_leader.clone().wait_for(|has| *has).await.map_err(stopped)?;
        let mut metrics = self.replica.raft.metrics();
        loop {
            {
                // Entries that were found in the log but never committed may have been removed since.
                let now = metrics.borrow_and_update();
                let wanted = found.min(now.last_log_index);
                let committed = now.cluster_committed.map(|log_id| log_id.index);
                let applied = now.last_applied.map(|log_id| log_id.index);
                if committed.is_some() && committed >= wanted && applied >= wanted {
                    break;
                }
            }
            metrics.changed().await.map_err(|_| Failure::Stopping)?;
        }
        self.published().await
    }

    /// The last entry that a leader has reported as committed. This member's log may not have it yet.
    pub fn committed_index(&self) -> u64 {
        self.replica.raft.metrics().borrow_watched().cluster_committed.map_or(0, |it| it.index)
    }

    /// Returns once this member has applied, within an election timeout, what was committed before. After
    /// [`Node::recovered`], that is what it has missed while it was down.
    pub async fn caught_up(&self) -> Result<(), Failure> {
        loop {
            let applied = self.replica.wait_applied(self.committed_index());
            if let Ok(applied) = timeout(self.replica.limits.election_timeout, applied).await {
                return applied;
            }
        }
    }

    /// Returns once this member has had no leader for a while, if it was part of the cluster before.
    ///
    /// It should then serve clients although it has not recovered. Its state may be older than what it showed
    /// before its restart, like that of an isolated member.
    pub async fn leaderless(&self) -> Result<(), Failure> {
        let stopped = |_| Failure::Stopping;
        let mut has_leader = self.replica.has_leader.clone();
        loop {
            let found = async { has_leader.wait_for(|has| *has).await.map(drop) };
            let Ok(found) = timeout(LEADER_WAIT_TIMEOUT, found).await else { break };
            found.map_err(stopped)?;
            has_leader.wait_for(|has| !has).await.map_err(stopped)?;
        }
        // A founder that has lost its data has nothing to serve.
        self.published().await
    }

    /// Waits until this member has applied the floor of the cluster version, and its own `PublishMember` entry. A joining
    /// member has then applied all earlier entries.
    async fn published(&self) -> Result<(), Failure> {
        self.upgrade.at_floor().await;
        let me = self.replica.identity.member_id;
        let mut applied = self.replica.shared.applied.subscribe();
        while !self.replica.machine().published_members().contains_key(&me) {
            applied.changed().await.map_err(|_| Failure::Stopping)?;
        }
        Ok(())
    }

    /// Publishes this member's name and `client_urls` to the cluster. It serves no client before that, so this is
    /// the time to create the user `root`.
    pub(crate) async fn publish_client_urls(
        self: Arc<Self>,
        client_urls: Vec<String>,
        root: Option<PasswordHash>,
    ) {
        let mut stopping = self.replica.stopping();
        let me = self.replica.identity.member_id;
        let attempts = async {
            // A recent clone passes the checks at the start, but the leader only contacts the original.
            until_true(&mut self.replica.has_leader()).await;
            self.upgrade.at_floor().await;
            if let Some(hash) = &root {
                self.logins.create_root(hash).await;
            }
            loop {
                let known = self.replica.machine().published_members().get(&me).cloned();
                if known.is_some_and(|known| {
                    known.name == self.replica.identity.name && known.client_urls == client_urls
                }) {
                    return;
                }
                let name = self.replica.identity.name.clone();
                let client_urls = client_urls.clone();
                let command = Command::PublishMember { id: me, name, client_urls };
                if let Err(failure) = self.proposer.propose(None, command).await {
                    tracing::debug!(%failure, "client URLs are not published yet; trying again");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        };
        tokio::select! {
            () = attempts => {}
            () = until_true(&mut stopping) => {}
        }
    }
}
