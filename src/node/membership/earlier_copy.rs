//! Detects at the start whether this member's data is an earlier copy.
//!
//! A member that was started with yesterday's copy of its directory lacks votes and entries, and could help
//! to elect a leader that lacks acknowledged writes. Each member records how much of its log the others had
//! confirmed when it last led ([`Confirmations`](holdfast_raft::confirmations::Confirmations)). So a member
//! that starts asks all of them before it participates. If it has confirmed entries that it lacks, its data
//! is an earlier copy.
//!
//! Unreachable peers are skipped. If one of them is the leader, its first append reveals the loss
//! (`raft/peer_service.rs`).

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tonic::Status;

use super::Members;
use super::data_loss_check::{Participation, elect_if_alone};
use holdfast_base::mutant;
use holdfast_base::types::MemberId;
use holdfast_base::vfs::REPLACE_MEMBER;
use holdfast_raft::failover::FastFailover;
use holdfast_raft::frame;
use holdfast_raft::links::Links;
use holdfast_raft::peer_service::RaftHandle;
use holdfast_raft::types::PeerNode;

/// How much of a leader's log a follower had acknowledged, in that leader's latest term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirmed {
    /// The term in which the other member led.
    pub term: u64,
    /// The number of entries, counted from the beginning of the other member's log.
    pub entries: u64,
}

/// The newest vote and entry in this member's data at its start.
#[derive(Debug, Clone, Copy)]
pub struct StoredProgress {
    /// The term of its newest vote.
    pub term: u64,
    /// As [`Confirmed::entries`].
    pub entries: u64,
}

impl StoredProgress {
    /// Whether the stored log lacks entries that this member acknowledged according to `confirmed`.
    ///
    /// Leaders of later terms may have replaced entries that were confirmed to an earlier one.
    fn lacks(self, confirmed: Confirmed) -> bool {
        confirmed.entries > 0
            && (self.term < confirmed.term
                || self.term == confirmed.term && self.entries < confirmed.entries)
    }
}

pub struct EarlierCopyCheck {
    pub me: MemberId,
    pub found: StoredProgress,
    /// The other members of the cluster.
    pub others: Vec<(u64, PeerNode)>,
    pub response_timeout: Duration,
    pub links: Arc<Links>,
    pub raft: RaftHandle,
    pub failover: Arc<FastFailover>,
}

impl EarlierCopyCheck {
    /// Asks the other members, and then reports in `participation` whether this member may participate.
    pub async fn run(self, participation: watch::Sender<Participation>) {
        let requests = self.others.iter().map(|(id, node)| async {
            let response =
                tokio::time::timeout(self.response_timeout, self.fetch_confirmed(*id, node)).await;
            // Members that are down, or whose release does not support the question, are ignored.
            response.ok().and_then(Result::ok).unwrap_or_default()
        });
        let mut confirmed = futures::future::join_all(requests).await;
        if mutant::is("earlier-copy-unasked") {
            confirmed.clear();
        }
        if confirmed.into_iter().any(|confirmed| self.found.lacks(confirmed)) {
            participation.send_replace(Participation::Refused(lost_entries_reason()));
            return;
        }
        participation.send_replace(Participation::Allowed);
        match elect_if_alone(self.me, &self.raft).await {
            // The leader may have failed together with this member.
            Ok(()) => self.failover.report_broken_stream(None),
            Err(error) => {
                participation.send_replace(Participation::Refused(error.to_string()));
            }
        }
    }

    async fn fetch_confirmed(&self, id: u64, node: &PeerNode) -> Result<Confirmed, Status> {
        let mut client = self.links.peer(id, node)?.membership();
        let response = client.confirmed(frame::encode(&self.me)?).await?;
        frame::decode(response.get_ref())
    }
}

/// The reason for which a member must stop if it lacks entries that it has confirmed.
pub fn lost_entries_reason() -> String {
    format!(
        "it lacks entries that it has confirmed: its data dir is an earlier copy, or its disk has lost \
         writes; {REPLACE_MEMBER}"
    )
}

impl Members {
    /// The entries that `member` had confirmed to this one when this one last led.
    pub(crate) fn confirmed_by(&self, member: MemberId) -> Confirmed {
        let (term, entries) = self.reader.confirmations.latest_confirmed(member.0);
        Confirmed { term, entries }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmed_entries_can_only_be_replaced_by_a_later_leader() {
        let found = StoredProgress { term: 7, entries: 100 };
        let lacks = |term, entries| found.lacks(Confirmed { term, entries });
        assert!(!lacks(7, 100) && !lacks(6, 101) && !lacks(8, 0));
        assert!(lacks(7, 101) && lacks(8, 1));
    }

    #[test]
    fn malformed_responses_do_not_panic() {
        frame::fuzz_decode(&[Confirmed { term: 3, entries: 70_000 }]);
    }
}
