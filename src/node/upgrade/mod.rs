//! Raises the cluster version. [`ClusterVersion`] lists what each version allows.
//!
//! It rises in two steps:
//!
//! 1. To [`ClusterVersion::FLOOR`], before a member serves its first client. That waits for no missing member, because the
//!    previous release supports the floor too. So every cluster that serves has all features of that release.
//! 2. To the newest version, once all members support it, including learners. The leader asks them. Until then, and while one
//!    holds the version, any member can be replaced by one of the previous release.
//!
//! Members of still older releases never share a cluster with this one: see [`older_members`].

pub(crate) mod older_members;

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tonic::{Code, Status};

use crate::Reader;
use crate::membership::data_loss_check::Participation;
use crate::propose::Proposer;
use holdfast_base::mutant;
use holdfast_base::sync::until_true;
use holdfast_base::types::{MemberId, Release};
use holdfast_raft::frame;
use holdfast_raft::links::Peer;
use holdfast_raft::replica::Replica;
use holdfast_state_machine::{ClusterVersion, Command};

/// The time between two rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// The same on the way to the floor, for which clients wait.
const FLOOR_INTERVAL: Duration = Duration::from_millis(100);
/// A member that takes longer to answer, and longer than an election timeout, counts as absent.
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
    /// That of the only release that lacks the method.
    const OF_FIRST_RELEASE: Support = Support {
        release: ClusterVersion::FIRST.release,
        version: ClusterVersion::FIRST,
        holds: false,
    };

    /// Asks another member.
    pub async fn fetch(peer: &Peer) -> Result<Support, Status> {
        match peer.membership().support(frame::encode(&())?).await {
            Ok(response) => frame::decode(response.get_ref()),
            Err(status) if status.code() == Code::Unimplemented => Ok(Support::OF_FIRST_RELEASE),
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
    voters: &[MemberId],
) -> Result<ClusterVersion, Obstacle> {
    let mut common = ClusterVersion::SUPPORTED;
    for (member, response) in responses {
        let Some(support) = response else { return Err(Obstacle::Unreachable(*member)) };
        if mutant::is("version-raised-early") {
            continue;
        }
        // An older member must not keep running, and the new version stops it with a message that names the release to start.
        if support.release < Release::PREVIOUS {
            continue;
        }
        if support.version.number <= current.number {
            return Err(Obstacle::OlderRelease(*member, support.release));
        }
        common = common.min(support.version);
    }
    let holding = responses.iter().find(|(_, support)| support.is_some_and(|it| it.holds));
    match (older_members::first(responses), holding) {
        (Some((member, release)), _) if holding.is_some() || !is_quorum_fit(responses, voters) => {
            Err(Obstacle::OlderRelease(member, release))
        }
        (_, Some((member, _))) => Err(Obstacle::Held(*member)),
        _ => Ok(common),
    }
}

/// Whether a majority of `voters` has answered, with this release or the previous one. A new version stops any older member,
/// so a quorum must remain without those.
fn is_quorum_fit(responses: &[(MemberId, Option<Support>)], voters: &[MemberId]) -> bool {
    let of_voters = responses.iter().filter(|(member, _)| voters.contains(member));
    let supports = of_voters.filter_map(|(_, support)| *support);
    supports.filter(|it| it.release >= Release::PREVIOUS).count() > voters.len() / 2
}

/// Asks the members for their releases, and raises the cluster version.
pub struct Upgrade {
    pub(crate) replica: Arc<Replica>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) reader: Arc<Reader>,
    /// Whether the cluster version must not rise.
    pub(crate) holds_version: bool,
}

impl Upgrade {
    /// Returns when this member has applied the floor.
    pub(crate) async fn at_floor(&self) {
        let mut version = self.replica.shared.version.subscribe();
        // The sender lives as long as the replica.
        _ = version.wait_for(|version| version.number >= ClusterVersion::FLOOR.number).await;
    }

    pub fn support(&self) -> Support {
        let (release, version) = (Release::CURRENT, ClusterVersion::SUPPORTED);
        Support { release, version, holds: self.holds_version }
    }

    /// Takes both steps, or stops this member through `participation` if it is beside an older one.
    pub(super) async fn run(self: Arc<Self>, participation: watch::Sender<Participation>) {
        let mut stopping = self.replica.stopping();
        let both = async {
            match self.raise_to_floor().await {
                Ok(()) => self.raise_to_newest().await,
                Err(refusal) => _ = participation.send_replace(Participation::Refused(refusal)),
            }
        };
        tokio::select! {
            () = both => {}
            () = until_true(&mut stopping) => {}
        }
    }

    /// Any member may propose the floor, so a leader of the previous release does not keep it from serving.
    async fn raise_to_floor(&self) -> Result<(), String> {
        until_true(&mut self.replica.has_leader()).await;
        for round in 1.. {
            if self.replica.supports(ClusterVersion::SUPPORTED.number) {
                break;
            }
            // A new member has the present list of members only after this.
            if self.reader.read_barrier().await.is_ok() {
                let responses = self.collect_support().await;
                let is_fit = is_quorum_fit(&responses, &self.replica.voters_in_log());
                if let Some((member, release)) =
                    older_members::first(&responses).filter(|_| !is_fit)
                {
                    return Err(older_members::refusal(&self.replica.member_name(member), release));
                }
                let floor = ClusterVersion::FLOOR;
                if self.replica.supports(floor.number) || (is_fit && self.propose(floor).await) {
                    break;
                }
                let silent = responses.iter().find(|(_, support)| support.is_none());
                if let Some((member, _)) = silent.filter(|_| round == ROUNDS_BEFORE_REPORT) {
                    let member = self.replica.member_name(*member);
                    tracing::warn!(
                        member,
                        "no clients are served until a majority reports its release: a member does not respond"
                    );
                }
            }
            tokio::time::sleep(FLOOR_INTERVAL).await;
        }
        Ok(())
    }

    /// Raises the version while this member leads. Returns when it is the newest that this release supports.
    async fn raise_to_newest(&self) {
        let mut role = self.replica.watch_role();
        let mut last = None;
        let mut rounds = 0;
        while self.replica.cluster_version().number < ClusterVersion::SUPPORTED.number {
            let leads = role.borrow_and_update().leading.is_some();
            let obstacle = if leads { self.raise_version().await } else { None };
            rounds = if obstacle == last { rounds + 1 } else { 0 };
            last = obstacle;
            if rounds == ROUNDS_BEFORE_REPORT
                && let Some(obstacle) = &last
            {
                self.report_obstacle(obstacle);
            }
            match leads {
                true => tokio::time::sleep(INTERVAL).await,
                // Fails only if the member stops.
                false => drop(role.changed().await),
            }
        }
    }

    /// Returns the obstacle that prevents the version from rising, if there is one.
    async fn raise_version(&self) -> Option<Obstacle> {
        let responses = self.collect_support().await;
        match common_version(
            self.replica.cluster_version(),
            &responses,
            &self.replica.voters_in_log(),
        ) {
            Ok(version) => {
                self.propose(version).await;
                None
            }
            Err(obstacle) => Some(obstacle),
        }
    }

    /// Returns whether this member has applied the new version.
    async fn propose(&self, version: ClusterVersion) -> bool {
        let raised = self.proposer.propose(None, Command::RaiseVersion(version)).await;
        raised
            .inspect_err(|failure| tracing::debug!(%failure, "the cluster version was not raised; trying again"))
            .is_ok()
    }

    /// Each member, with its answer if it gives one.
    async fn collect_support(&self) -> Vec<(MemberId, Option<Support>)> {
        let (replica, membership) = (&self.replica, self.replica.membership_in_log());
        let limit = RESPONSE_TIMEOUT.max(replica.limits.election_timeout);
        let requests = membership.nodes().map(|(&id, node)| async move {
            let member = MemberId(id);
            if member == replica.identity.member_id {
                return (member, Some(self.support()));
            }
            let fetch = async { Support::fetch(&replica.links.peer(id, node)?).await };
            (member, tokio::time::timeout(limit, fetch).await.ok().and_then(Result::ok))
        });
        futures::future::join_all(Vec::from_iter(requests)).await
    }

    fn report_obstacle(&self, obstacle: &Obstacle) {
        let version = self.replica.cluster_version();
        match obstacle {
            Obstacle::Unreachable(member) => tracing::info!(
                %version, member = self.replica.member_name(*member),
                "the cluster version does not rise: a member does not respond"
            ),
            Obstacle::OlderRelease(member, release) if *release < Release::PREVIOUS => {
                tracing::error!(
                    "{}",
                    older_members::refusal(&self.replica.member_name(*member), *release)
                );
            }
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
        let (floor, latest) = (ClusterVersion::FLOOR, ClusterVersion::SUPPORTED);
        let support = |number, holds| {
            let version = ClusterVersion { number, release: Release::CURRENT };
            Some(Support { release: Release::CURRENT, version, holds })
        };
        let old = Some(Support { release: Release::PREVIOUS, version: floor, holds: false });
        let older = Some(Support::OF_FIRST_RELEASE);
        let [a, b, c] = [1, 2, 3].map(MemberId);
        let current = support(latest.number, false);
        let common = |responses: &[_]| {
            common_version(floor, responses, &[a, b, c]).map(|version| version.number)
        };
        assert_eq!(common(&[(a, current), (b, current), (c, current)]), Ok(latest.number));
        assert_eq!(
            common(&[(a, current), (b, support(latest.number + 1, false))]),
            Ok(latest.number)
        );
        assert_eq!(common(&[(a, current), (b, None)]), Err(Obstacle::Unreachable(b)));
        assert_eq!(
            common(&[(a, current), (b, old)]),
            Err(Obstacle::OlderRelease(b, Release::PREVIOUS))
        );
        assert_eq!(common(&[(a, current), (b, current), (c, older)]), Ok(latest.number));
        let first = ClusterVersion::FIRST.release;
        assert_eq!(common(&[(a, current), (b, older)]), Err(Obstacle::OlderRelease(b, first)));
        let learner = (MemberId(4), current);
        assert_eq!(
            common(&[(a, current), (b, older), learner]),
            Err(Obstacle::OlderRelease(b, first))
        );
        let holding = support(latest.number, true);
        assert_eq!(
            common(&[(a, holding), (b, older), (c, current)]),
            Err(Obstacle::OlderRelease(b, first))
        );
        assert_eq!(common(&[(a, holding), (b, current)]), Err(Obstacle::Held(a)));
        // The obstacle that will last longer is reported.
        assert_eq!(
            common(&[(a, holding), (b, old)]),
            Err(Obstacle::OlderRelease(b, Release::PREVIOUS))
        );
    }

    #[test]
    fn malformed_reports_do_not_panic() {
        frame::fuzz_decode(&[Support::OF_FIRST_RELEASE]);
    }
}
