//! Calls to members over new connections. Open ones survive a wrong URL, a new firewall rule and a bad certificate.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tonic::{Code, Status};

use super::{Drift, DriftCheck};
use crate::membership::joining::Introduction;
use holdfast_base::clock::Clock;
use holdfast_base::sync::locked;
use holdfast_base::types::ClusterId;
use holdfast_raft::dial::Dial;
use holdfast_raft::frame;
use holdfast_raft::links::root_cause;
use holdfast_raft::links::{Links, join_client};
use holdfast_raft::replica::{Identity, Member};
use holdfast_raft::types::PeerNode;

/// For each URL. It is longer than a member waits for a connection with TLS.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// Each probe costs both members a handshake.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// After a failure, so that a finding begins and ends soon.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The last new connection to a member that answers over open ones.
#[derive(Clone)]
pub(super) struct Probe {
    urls: Vec<String>,
    /// Since when the member had answered.
    contact: Duration,
    next_at: Duration,
    failure: Option<Drift>,
    /// A single failure can be a lost packet, or a member that is stopping.
    has_failed_before: bool,
}

impl Probe {
    /// Whether `member` has kept its URLs, and has answered ever since.
    pub fn applies(&self, member: &Member, contact: Option<Duration>) -> bool {
        self.urls == member.peer_urls && contact == Some(self.contact)
    }

    pub fn finding(&self) -> Option<Drift> {
        self.failure.clone().filter(|_| self.has_failed_before)
    }
}

impl DriftCheck {
    /// Connects anew to each member for which that is due. Calls must not overlap.
    pub async fn probe_peers(&self, dial: &Arc<dyn Dial>) {
        let members = self.replica.members();
        let probes = members.iter().map(async |it| Some((it.id, self.probe(it, dial).await?)));
        let probes = join_all(probes).await;
        *locked(&self.probes) = probes.into_iter().flatten().collect();
    }

    /// `None` for this member, and for one that does not answer at all.
    async fn probe(&self, member: &Member, dial: &Arc<dyn Dial>) -> Option<Probe> {
        let contact = self.contacts.since(member.id)?;
        let last = locked(&self.probes).get(&member.id).cloned();
        let last = last.filter(|last| last.applies(member, Some(contact)));
        if last.as_ref().is_some_and(|last| self.replica.clock.monotonic() < last.next_at) {
            return last;
        }
        let failure =
            ping_anew(&self.replica.identity, member, dial, &self.replica.clock).await.err();
        let pause = if failure.is_some() { RETRY_INTERVAL } else { PROBE_INTERVAL };
        Some(Probe {
            urls: member.peer_urls.clone(),
            contact,
            next_at: self.replica.clock.monotonic() + pause,
            failure,
            has_failed_before: last.is_some_and(|last| last.failure.is_some()),
        })
    }
}

/// Pings `member` as `caller` would after a restart. The ping names no incarnation, so it has no effect on a member
/// of another cluster.
///
/// # Errors
///
/// [`Drift::Unreachable`] unless that very member answers.
pub async fn ping_anew(
    caller: &Identity,
    member: &Member,
    dial: &Arc<dyn Dial>,
    clock: &Arc<dyn Clock>,
) -> Result<(), Drift> {
    let links = Links::new(caller.cluster_id, caller.member_id, clock.clone());
    let links = links.with_dial(dial.clone());
    let node = PeerNode { name: member.name.clone(), peer_urls: member.peer_urls.clone() };
    let ping = async {
        let mut client = links.peer(member.id.0, &node)?.membership();
        client.ping(frame::encode(&())?).await
    };
    let limit = member.peer_urls.iter().map(|_| CALL_TIMEOUT).sum();
    let cause = match tokio::time::timeout(limit, ping).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(status)) => cause(&status),
        Err(_) => "no response".to_owned(),
    };
    let name = if member.name.is_empty() { member.id.to_string() } else { member.name.clone() };
    Err(Drift::Unreachable { name, reason: format!("{}: {cause}", member.peer_urls.join(",")) })
}

fn cause(status: &Status) -> String {
    if status.code() == Code::Unimplemented {
        return "this is not a peer port".to_owned();
    }
    root_cause(status)
}

/// The newest list of members that any of `urls` has for `cluster`. `None` if no member of it answers.
pub async fn fetch_members(
    cluster: ClusterId,
    urls: impl IntoIterator<Item = &String>,
    dial: &Arc<dyn Dial>,
) -> Option<Vec<Member>> {
    let answers = urls.into_iter().map(async |url| {
        let mut client = join_client(std::slice::from_ref(url), dial).ok()?;
        let call = client.introduce(frame::encode(&()).ok()?);
        let answer = tokio::time::timeout(CALL_TIMEOUT, call).await.ok()?.ok()?;
        frame::decode::<Introduction>(answer.get_ref()).ok()
    });
    let answers = join_all(answers).await.into_iter().flatten();
    let newest = answers.filter(|it| it.cluster == cluster).max_by_key(|it| it.at)?;
    Some(newest.members)
}
