//! Keeps this release apart from members that are older than the previous one, because no test runs them together.
//!
//! - A member of this release asks the others before it converts its state, or joins, and does not start beside an older one. So
//!   its own earlier release can still be started.
//! - The flags may lack their addresses, so it asks again once it has a leader. It then stops unless the others have a quorum
//!   without the older ones.
//! - If they have, an older member does not hold the cluster version back, and stops when it receives the new one. While something
//!   else holds the version, the leader's log and `holdfast status` report that member.

use futures::future::join_all;
use tokio::time::timeout;

use super::{RESPONSE_TIMEOUT, Support};
use crate::lifecycle::bootstrap::{Platform, Settings, StartError};
use crate::membership::joining::fetch_introduction;
use holdfast_base::types::{MemberId, Release};
use holdfast_raft::links::Links;
use holdfast_raft::types::PeerNode;

/// The first member whose answer shows an older release.
pub(super) fn first(responses: &[(MemberId, Option<Support>)]) -> Option<(MemberId, Release)> {
    let mut releases =
        responses.iter().filter_map(|(id, support)| Some((*id, (*support)?.release)));
    releases.find(|(_, release)| *release < Release::PREVIOUS)
}

/// Why this member stops beside the member `name`, which is older.
pub(super) fn refusal(name: &str, release: Release) -> String {
    format!("member {name} {}", release.skipped_upgrade().unwrap_or_default())
}

/// Asks the cluster of member `me`, as far as the flags lead to it. This needs nothing of the data directory.
///
/// # Errors
///
/// If an older member answers.
pub(crate) async fn check_before_start(
    settings: &Settings,
    me: MemberId,
    platform: &Platform,
) -> Result<(), StartError> {
    let listed = settings.initial_members.iter();
    let others = listed.filter(|(id, _)| **id != settings.identity.member_id.0);
    let asked = others.map(|(_, node)| fetch_introduction(&node.peer_urls, &platform.dial));
    let answers = join_all(asked).await.into_iter().flatten();
    let own = answers.filter(|it| it.members.iter().any(|member| member.id == me));
    let Some(cluster) = own.max_by_key(|it| it.at) else { return Ok(()) };

    let links = Links::new(cluster.cluster, me, platform.clock.clone());
    let links = links.with_dial(platform.dial.clone());
    let others = cluster.members.iter().filter(|member| member.id != me);
    let refusals = others.map(async |member| {
        let node = PeerNode { name: member.name.clone(), peer_urls: member.peer_urls.clone() };
        let peer = links.peer(member.id.0, &node).ok()?;
        let Support { release, .. } =
            timeout(RESPONSE_TIMEOUT.max(settings.limits.election_timeout), Support::fetch(&peer))
                .await
                .ok()?
                .ok()?;
        (release < Release::PREVIOUS).then(|| refusal(&member.name, release))
    });
    let refusal = join_all(refusals).await.into_iter().flatten().next();
    refusal.map_or(Ok(()), |refusal| Err(StartError::OlderMember(refusal)))
}
