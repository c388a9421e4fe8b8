//! Raises the cluster version once every member supports a later one.
//!
//! The leader asks all members, including learners, for their release. The version is not raised while a member
//! is unreachable, runs an earlier release, or has pinned the version. Until it is raised, any member can be
//! replaced by one of the earlier release. [`ClusterVersion`] lists what each version allows.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use crate::leadership::wall_clock::WallClock;
use crate::propose::Proposer;
use holdfast_base::mutant;
use holdfast_base::sync::until_true;
use holdfast_base::types::{MemberId, Release};
use holdfast_raft::frame;
use holdfast_raft::links::Peer;
use holdfast_raft::replica::Replica;
use holdfast_raft::types::PeerNode;
use holdfast_state_machine::{ClusterVersion, Command};

/// The time between two rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// A member that takes longer to answer counts as absent.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The same obstacle is logged once, after this many rounds. Members that start at the same time do not all
/// answer in the first rounds.
const ROUNDS_BEFORE_REPORT: u32 = 10;

/// A member's release, and what it supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Support {
    pub release: Release,
    /// The latest cluster version that it supports.
    pub version: ClusterVersion,
    /// Whether its operator prevents the version from rising.
    pub holds: bool,
}

impl Support {
    /// Assumed for a member whose release predates the `Support` RPC.
    const BEFORE_VERSIONS: Support = Support {
        release: ClusterVersion::FIRST.release,
        version: ClusterVersion::FIRST,
        holds: false,
    };

    /// Asks another member.
    pub async fn fetch(peer: &Peer) -> Result<Support, Status> {
        match peer.membership().support(frame::encode(&())?).await {
            Ok(response) => frame::decode(response.get_ref()),
            Err(status) if status.code() == Code::Unimplemented => Ok(Support::BEFORE_VERSIONS),
            Err(status) => Err(status),
        }
    }
}

/// Why the version cannot rise.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Obstacle {
    Unreachable(MemberId),
    OlderRelease(MemberId, Release),
    Held(MemberId),
}

/// The version that all members support, if it is later than `current`.
fn common_version(
    current: ClusterVersion,
    responses: &[(MemberId, Option<Support>)],
) -> Result<ClusterVersion, Obstacle> {
    let mut common = ClusterVersion::SUPPORTED;
    for (member, response) in responses {
        let Some(support) = response else { return Err(Obstacle::Unreachable(*member)) };
        if mutant::is("version-raised-early") {
            continue;
        }
        if support.version.number <= current.number {
            return Err(Obstacle::OlderRelease(*member, support.release));
        }
        common = common.min(support.version);
    }
    let holds = |(_, support): &&(MemberId, Option<Support>)| support.is_some_and(|it| it.holds);
    match responses.iter().find(holds) {
        Some((member, _)) => Err(Obstacle::Held(*member)),
        None => Ok(common),
    }
}

/// Asks the members for their releases, and raises the cluster version.
pub struct Upgrade {
    replica: Arc<Replica>,
    proposer: Arc<Proposer>,
    wall_clock: Arc<WallClock>,
    /// Whether the cluster version must not rise.
    holds_version: bool,
}

impl Upgrade {
    pub fn new(
        replica: Arc<Replica>,
        proposer: Arc<Proposer>,
        wall_clock: Arc<WallClock>,
        holds_version: bool,
    ) -> Upgrade {
        Upgrade { replica, proposer, wall_clock, holds_version }
    }

    /// Like [`Replica::supports`], but waits a little if all members allow the version to rise, as in a new cluster.
    pub async fn supports_soon(&self, since: u32) -> bool {
        if self.replica.supports(since) {
            return true;
        }
        let mut version = self.replica.shared.version.subscribe();
        let impossible = async {
            let mut responses: FuturesUnordered<_> = self.support_requests().collect();
            while let Some((_, support)) = responses.next().await {
                if support.is_some_and(|it| it.holds || it.version.number < since) {
                    return;
                }
            }
            tokio::time::sleep(2 * INTERVAL).await;
        };
        tokio::select! {
            biased;
            risen = version.wait_for(|version| since <= version.number) => risen.is_ok(),
            () = impossible => false,
        }
    }

    pub fn support(&self) -> Support {
        let (release, version) = (Release::CURRENT, ClusterVersion::SUPPORTED);
        Support { release, version, holds: self.holds_version }
    }

    /// Raises the cluster version to the latest that all members support, while this member leads. Returns
    /// when the version is the latest that this release supports.
    pub(super) async fn raise_cluster_version(self: Arc<Self>) {
        let mut stopping = self.replica.stopping();
        let mut role = self.replica.watch_role();
        let mut last = None;
        let mut rounds = 0;
        while self.replica.cluster_version().number < ClusterVersion::SUPPORTED.number {
            let leads = role.borrow_and_update().leading.is_some();
            let obstacle = if leads { self.raise_version().await } else { None };
            self.wall_clock.note_wall_clock().await;
            rounds = if obstacle == last { rounds + 1 } else { 0 };
            last = obstacle;
            if rounds == ROUNDS_BEFORE_REPORT
                && let Some(obstacle) = &last
            {
                self.report_obstacle(obstacle);
            }
            let next_round = async {
                match leads {
                    true => tokio::time::sleep(INTERVAL).await,
                    // Fails only if the member stops.
                    false => drop(role.changed().await),
                }
            };
            tokio::select! {
                () = next_round => {}
                () = until_true(&mut stopping) => return,
            }
        }
    }

    /// Returns the obstacle that prevents the version from rising, if there is one.
    async fn raise_version(&self) -> Option<Obstacle> {
        let responses = self.collect_support().await;
        let version = match common_version(self.replica.cluster_version(), &responses) {
            Ok(version) => version,
            Err(obstacle) => return Some(obstacle),
        };
        if let Err(failure) = self.proposer.propose(None, Command::RaiseVersion(version)).await {
            tracing::debug!(%failure, "the cluster version was not raised; trying again");
        }
        None
    }

    async fn collect_support(&self) -> Vec<(MemberId, Option<Support>)> {
        futures::future::join_all(self.support_requests()).await
    }

    /// One future for each member, with its answer if it gives one.
    fn support_requests(
        &self,
    ) -> impl Iterator<Item = impl Future<Output = (MemberId, Option<Support>)>> {
        let members: Vec<(u64, PeerNode)> = {
            let metrics = self.replica.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.nodes().map(|(id, node)| (*id, node.clone())).collect()
        };
        members.into_iter().map(move |(id, node)| async move {
            let member = MemberId(id);
            if member == self.replica.identity.member_id {
                return (member, Some(self.support()));
            }
            let result =
                tokio::time::timeout(RESPONSE_TIMEOUT, self.fetch_support(id, &node)).await;
            (member, result.ok().and_then(Result::ok))
        })
    }

    async fn fetch_support(&self, id: u64, node: &PeerNode) -> Result<Support, Status> {
        Support::fetch(&self.replica.links.peer(id, node)?).await
    }

    fn report_obstacle(&self, obstacle: &Obstacle) {
        let version = self.replica.cluster_version();
        match obstacle {
            Obstacle::Unreachable(member) => tracing::info!(
                %version, member = self.replica.member_name(*member), "the cluster version does not rise: a member does not answer"
            ),
            Obstacle::OlderRelease(member, release) => tracing::info!(
                %version, member = self.replica.member_name(*member), %release, "the cluster version does not rise: a member runs an \
                 earlier release"
            ),
            Obstacle::Held(member) => tracing::info!(
                %version, member = self.replica.member_name(*member), "the cluster version does not rise: a member runs with \
                 --holdfast-hold-version"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_rises_to_what_all_members_support() {
        let (first, latest) = (ClusterVersion::FIRST, ClusterVersion::SUPPORTED);
        let support = |number, holds| {
            let version = ClusterVersion { number, release: Release::CURRENT };
            Some(Support { release: Release::CURRENT, version, holds })
        };
        let old = Some(Support::BEFORE_VERSIONS);
        let [a, b, c] = [1, 2, 3].map(MemberId);
        let current = support(latest.number, false);
        let common =
            |responses: &[_]| common_version(first, responses).map(|version| version.number);
        assert_eq!(common(&[(a, current), (b, current), (c, current)]), Ok(latest.number));
        assert_eq!(
            common(&[(a, current), (b, support(latest.number + 1, false))]),
            Ok(latest.number)
        );
        assert_eq!(common(&[(a, current), (b, None)]), Err(Obstacle::Unreachable(b)));
        assert_eq!(
            common(&[(a, current), (b, old)]),
            Err(Obstacle::OlderRelease(b, first.release))
        );
        let holding = support(latest.number, true);
        assert_eq!(common(&[(a, holding), (b, current)]), Err(Obstacle::Held(a)));
        // The obstacle that will last longer is reported.
        assert_eq!(
            common(&[(a, holding), (b, old)]),
            Err(Obstacle::OlderRelease(b, first.release))
        );
    }

    #[test]
    fn malformed_reports_do_not_panic() {
        frame::fuzz_decode(&[Support::BEFORE_VERSIONS]);
    }
}
