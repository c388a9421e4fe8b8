//! Finds the cluster that a new member joins.
//!
//! The new member has the peer URLs of all members and its own name. The other members send it the cluster's
//! id, and the id that it got when it was added. It stores both before it participates, so later starts need
//! no other member.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tonic::Status;

use super::replacement::ReplacementCheck;
use crate::lifecycle::bootstrap::{Platform, Settings, StartError};
use holdfast_base::types::{ClusterId, MemberId};
use holdfast_raft::dial::Dial;
use holdfast_raft::replica::{Identity, Member};
use holdfast_raft::types::PeerNode;
use holdfast_raft::{frame, links};

/// The limit for another member to return the list of members.
const DEADLINE: Duration = Duration::from_secs(2);

/// A member's answer to a new member that wants to join.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Introduction {
    pub cluster: ClusterId,
    /// The index of the newest change of membership that the member has applied.
    pub at: u64,
    pub members: Vec<Member>,
    /// The voters according to the answering member's log, committed or not.
    pub voters: Vec<MemberId>,
}

impl Introduction {
    /// Whether `id` has participated: it has published its name, or received enough of the log to be a voter.
    pub(super) fn has_started(&self, id: MemberId) -> bool {
        self.voters.contains(&id)
            || self.members.iter().any(|member| member.id == id && !member.name.is_empty())
    }
}

/// Returns this member's identity: from its data directory (`stored`) if it has started before; otherwise
/// from the other members if it joins a cluster, or from the flags if not.
///
/// # Errors
///
/// If the cluster that it should join does not expect it. Nothing is stored then.
pub(crate) async fn identity(
    settings: &Settings,
    stored: Option<Identity>,
    platform: &Platform,
) -> Result<Identity, StartError> {
    let configured = &settings.identity;
    match stored {
        // `DataDir::open` refuses another name.
        Some(stored) if settings.joins => Ok(Identity { name: configured.name.clone(), ..stored }),
        Some(stored) => Ok(Identity { member_id: stored.member_id, ..configured.clone() }),
        None if settings.joins => fetch_identity(settings, &platform.dial).await,
        None => Ok(configured.clone()),
    }
}

/// Returns the identity of a member that has started before, but has no Raft state. It has never voted or
/// acknowledged an entry, and may have been replaced since.
///
/// # Errors
///
/// As [`identity`].
pub(crate) async fn renewed_identity(
    settings: &Settings,
    platform: &Platform,
) -> Result<Identity, StartError> {
    if !settings.joins
        // Otherwise the founder's own check follows, and reports any error.
        && let Ok(Some(added)) = ReplacementCheck::new(settings, &platform.dial).identity().await
    {
        return Ok(added);
    }
    identity(settings, None, platform).await
}

/// Compares the flags of a member that starts again with `node`, its entry in the membership. As in etcd, the
/// data takes precedence, so a member may start with new peer URLs before or after they are announced with
/// `member update`.
///
/// `is_founding`: the members are still the founders. Only then can another `--initial-cluster-token` be
/// detected, because a founder's id is derived from the token and its first peer URLs.
pub(crate) fn check_flags(settings: &Settings, me: MemberId, node: &PeerNode, is_founding: bool) {
    let wanted = settings.identity.member_id;
    if settings.joins || wanted == me {
        return;
    }
    if is_founding && (settings.founder_id)(&node.peer_urls) != me {
        tracing::warn!(
            member_id = %me,
            "--initial-cluster-token has changed since the first start; it is ignored"
        );
        return;
    }
    let advertised = settings.initial_members.get(&wanted.0).map(|node| &node.peer_urls);
    if advertised.is_some_and(|advertised| *advertised != node.peer_urls) {
        tracing::warn!(
            member_id = %me,
            known_urls = node.peer_urls.join(","),
            "--initial-advertise-peer-urls differs from the peer URLs registered for this member: \
             announce the new URLs with `member update`"
        );
    }
}

/// Asks the other members for this member's identity.
///
/// # Errors
///
/// If no member answers, this member was not added, or it has participated before and so has lost its data.
pub(crate) async fn fetch_identity(
    settings: &Settings,
    dial: &Arc<dyn Dial>,
) -> Result<Identity, StartError> {
    let me = &settings.identity;
    let own_urls = settings.initial_members.get(&me.member_id.0);
    let own_urls = own_urls.map(|node| node.peer_urls.clone()).unwrap_or_default();
    let others = settings.initial_members.iter().filter(|(id, _)| **id != me.member_id.0);
    let requests = others.map(|(_, node)| async {
        let response = fetch_introduction(&node.peer_urls, dial).await;
        if let Err(status) = &response {
            let urls = node.peer_urls.join(",");
            tracing::warn!(%urls, reason = status.message(), "cannot get the list of members from this address");
        }
        response.ok()
    });
    let responses: Vec<_> =
        futures::future::join_all(requests).await.into_iter().flatten().collect();
    let Some(newest) = responses.iter().max_by_key(|response| response.at) else {
        return Err(StartError::NoMemberAnswers);
    };
    if responses.iter().any(|response| response.cluster != newest.cluster) {
        return Err(StartError::SeveralClusters);
    }
    let listed = settings.initial_members.values().flat_map(|node| &node.peer_urls);
    let wanted: BTreeSet<&String> = own_urls.iter().collect();
    let is_me = |member: &&Member| member.peer_urls.iter().collect::<BTreeSet<_>>() == wanted;
    let Some(found) = newest.members.iter().find(is_me) else {
        return Err(StartError::NotAdded { peer_urls: own_urls.join(",") });
    };
    let known: BTreeSet<&String> = newest.members.iter().flat_map(|it| &it.peer_urls).collect();
    if listed.clone().collect::<BTreeSet<_>>() != known {
        // This check also asks the members that the list omits.
        if settings.accepts_outdated_list
            && let Some(added) = ReplacementCheck::new(settings, dial).identity().await?
        {
            return Ok(added);
        }
        let text = |urls: BTreeSet<&String>| {
            urls.into_iter().map(String::as_str).collect::<Vec<_>>().join(",")
        };
        return Err(StartError::OtherMembers {
            listed: text(listed.collect()),
            members: text(known),
        });
    }
    // Check every response, because some peers may not have applied this member's published name yet.
    if responses.iter().any(|response| response.has_started(found.id)) {
        return Err(StartError::LostMember { data_dir: settings.data_dir.clone() });
    }
    Ok(Identity { cluster_id: newest.cluster, member_id: found.id, name: me.name.clone() })
}

pub(crate) async fn fetch_introduction(
    peer_urls: &[String],
    dial: &Arc<dyn Dial>,
) -> Result<Introduction, Status> {
    let mut client = links::join_client(peer_urls, dial)?;
    let response = tokio::time::timeout(DEADLINE, client.introduce(frame::encode(&())?)).await;
    let response = response.map_err(|_| Status::deadline_exceeded("no response"))??;
    frame::decode(response.get_ref())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::data_loss_check::PeerVerdict;

    #[test]
    fn malformed_introductions_do_not_panic() {
        let (id, peer_urls) = (MemberId(7), vec!["http://a:1".to_owned()]);
        let (name, client_urls) = (String::new(), Vec::new());
        let member = Member { id, name, peer_urls, client_urls, is_learner: false };
        let cluster = ClusterId(1);
        frame::fuzz_decode(&[Introduction {
            cluster,
            at: 3,
            members: vec![member],
            voters: vec![id],
        }]);
        frame::fuzz_decode(&[PeerVerdict::New, PeerVerdict::Begun]);
    }
}
