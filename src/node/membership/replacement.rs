//! Lets a founder that has lost its data return with unchanged flags, after `member remove` and `member add`.
//!
//! All Pods of a StatefulSet share their flags, so none can be given `--initial-cluster-state=existing`. A founder
//! without Raft state therefore joins if the cluster has a member with its peer URLs and another id, which has never
//! participated. Only `member add` makes such a member. The founder's own id is never used again.
//!
//! The new member can lose its data too. It became a voter by an entry that a quorum has in its log, and that quorum
//! shares a member with every majority of the other voters. So such a majority must answer.
//!
//! Founders that start together do not serve each other yet, so a first start asks only when the
//! [`DataLossCheck`](super::data_loss_check::DataLossCheck) fails. By then the member runs under the founder's id,
//! and it restarts to take the new one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;

use super::joining::{Introduction, fetch_introduction};
use crate::lifecycle::bootstrap::{Settings, StartError};
use holdfast_base::types::MemberId;
use holdfast_raft::dial::Dial;
use holdfast_raft::replica::{Identity, Member};
use holdfast_raft::types::PeerNode;

/// Whether the cluster expects a new member at the peer URLs of `settings`, in place of the member `stored`, whose
/// data are here. `None`: their id cannot be read.
///
/// Every start with data asks this, so the first response that still lists `stored` ends the question.
pub async fn is_replaced(
    settings: &Settings,
    stored: Option<MemberId>,
    dial: &Arc<dyn Dial>,
) -> bool {
    let others =
        settings.initial_members.iter().filter(|(id, _)| **id != settings.identity.member_id.0);
    let mut responses = FuturesUnordered::from_iter(
        others.map(|(_, node)| fetch_introduction(&node.peer_urls, dial)),
    );
    while let Some(response) = responses.next().await {
        let Ok(response) = response else { continue };
        if response.members.iter().any(|member| Some(member.id) == stored) {
            return false;
        }
        // After an error the start continues with the data, and reports what is wrong with them.
        let added = ReplacementCheck::new(settings, dial).identity().await;
        return matches!(added, Ok(Some(added)) if Some(added.member_id) != stored);
    }
    false
}

/// Asks the cluster whether it has replaced a founder.
pub(crate) struct ReplacementCheck {
    founder: Identity,
    founders: BTreeMap<u64, PeerNode>,
    data_dir: PathBuf,
    dial: Arc<dyn Dial>,
}

impl ReplacementCheck {
    pub fn new(settings: &Settings, dial: &Arc<dyn Dial>) -> ReplacementCheck {
        ReplacementCheck {
            founder: settings.identity.clone(),
            founders: settings.initial_members.clone(),
            data_dir: settings.data_dir.clone(),
            dial: dial.clone(),
        }
    }

    /// The identity of the member that was added with the founder's peer URLs. `None` if no answer shows one.
    ///
    /// # Errors
    ///
    /// If there is one, but it has participated, or too few members answer to rule that out.
    pub async fn identity(&self) -> Result<Option<Identity>, StartError> {
        let old = self.founder.member_id;
        let Some(own) = self.founders.get(&old.0) else { return Ok(None) };
        let others = self.founders.iter().filter(|(id, _)| **id != old.0);
        let answers = self.ask(others.map(|(id, node)| (MemberId(*id), &node.peer_urls))).await;
        let Some(newest) = answers.into_values().max_by_key(|answer| answer.at) else {
            return Ok(None);
        };
        let own: BTreeSet<_> = own.peer_urls.iter().collect();
        let is_new_self = |member: &&Member| {
            member.id != old && member.peer_urls.iter().collect::<BTreeSet<_>>() == own
        };
        let Some(added) = newest.members.iter().find(is_new_self) else { return Ok(None) };

        // The flags need not list the present members.
        let others = newest.members.iter().filter(|member| member.id != added.id);
        let mut answers = self.ask(others.map(|member| (member.id, &member.peer_urls))).await;
        // A later membership without it shows that `newest` is outdated, and that it was itself replaced.
        answers.retain(|_, answer| {
            answer.cluster == newest.cluster
                && (answer.at <= newest.at || answer.members.iter().any(|it| it.id == added.id))
        });
        if answers.values().chain([&newest]).any(|answer| answer.has_started(added.id)) {
            return Err(StartError::LostMember { data_dir: self.data_dir.clone() });
        }
        let answered = newest.voters.iter().filter(|voter| answers.contains_key(voter)).count();
        if answered <= newest.voters.len() / 2 {
            return Err(StartError::ReplacementUnconfirmed);
        }
        let name = self.founder.name.clone();
        Ok(Some(Identity { cluster_id: newest.cluster, member_id: added.id, name }))
    }

    /// The answers of those `members`, with their peer URLs, that give one.
    async fn ask(
        &self,
        members: impl Iterator<Item = (MemberId, &Vec<String>)>,
    ) -> BTreeMap<MemberId, Introduction> {
        let mut requests = Vec::new();
        for (id, urls) in members {
            requests
                .push(async move { Some((id, fetch_introduction(urls, &self.dial).await.ok()?)) });
        }
        join_all(requests).await.into_iter().flatten().collect()
    }
}
