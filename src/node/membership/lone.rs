//! Finds the member that once ran alone, and is now started with the flags of a larger cluster.
//!
//! It would stay a cluster of its own, and grant the same locks as its neighbours. Each such member serves its peers
//! before it asks them, so of any two, at least one finds the other.

use std::sync::Arc;

use futures::future::join_all;

use super::joining::fetch_introduction;
use crate::{Node, Settings};
use holdfast_raft::dial::Dial;

/// A busy peer can miss the deadline of one question, and would then count as absent. One that is down refuses at once.
const MAX_QUESTIONS: usize = 4;

impl Node {
    /// The names of the listed peers that are in other clusters. `None` unless it lists some, and has always been alone.
    pub async fn estranged_peers(
        &self,
        settings: &Settings,
        dial: &Arc<dyn Dial>,
        is_restored: bool,
    ) -> Option<Vec<String>> {
        let is_alone = settings.initial_members.len() > 1
            && self.replica.voters_in_log() == [self.replica.identity.member_id]
            && self.recovered().await.is_ok()
            && self.replica.members().len() == 1
            && self.replica.machine().retired_members().is_empty();
        let own =
            settings.initial_members.get(&settings.identity.member_id.0).filter(|_| is_alone)?;
        // Ids say nothing here: members that ran alone with the default flags all have the same.
        let answers =
            settings.initial_members.values().filter(|peer| *peer != own).map(async |peer| {
                let mut answer = None;
                for _ in 0..MAX_QUESTIONS {
                    answer = fetch_introduction(&peer.peer_urls, dial).await.ok();
                    if answer.is_some() {
                        break;
                    }
                }
                let answer = answer?;
                // The remains of the cluster from which this member was forced anew.
                let is_former =
                    is_restored && answer.members.iter().any(|it| it.peer_urls == own.peer_urls);
                (!is_former).then(|| peer.name.clone())
            });
        Some(join_all(answers).await.into_iter().flatten().collect())
    }
}
