//! Decides when a founder (a member of the initial cluster) without data may participate.
//!
//! A founder whose data directory was removed looks like one that has never run. Under its old id it could
//! vote again in a term in which it has already voted, and entries that only it and one other member had
//! confirmed could be lost. So a founder without a vote on its disk asks the others. It neither votes nor
//! accepts entries until one of these is certain:
//!
//! - *The cluster is new.* No founder that answers has any data, and all founders answer. A missing one may
//!   hold the data that the others have lost, however long it is down. Only the operator can let a majority
//!   begin without it.
//! - *The cluster does not need this member.* An entry was committed after this check started. So a majority
//!   that excludes this member has all committed entries and the newest term, and every later majority overlaps
//!   it.
//!
//! If another member has a record of this one, this one has lost its data, and stops. It must not return
//! under its old id, because a leader that did not restart still counts the entries that this member had
//! confirmed. It can return as a [new member](super::replacement).
//!
//! A founder to which no connection succeeds counts as missing. Bootstrapping is blocked while a member
//! of another cluster is at a founder's address: that may be this member's own cluster, restored from a
//! snapshot, and this member may have lost its data. It is also blocked while the cluster's
//! [later members](super::false_founder) ping this one.
//!
//! Nothing else needs to be stored. A vote is durable before any other member receives it, and an entry is
//! accepted only after the vote for its leader is durable. A founder that restarts before that asks again.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tonic::{Code, Status};

use super::Members;
use super::false_founder::Founding;
use super::replacement::ReplacementCheck;
use crate::lifecycle::bootstrap::StartError;
use holdfast_base::clock::Clock;
use holdfast_base::mutant;
use holdfast_base::types::MemberId;
use holdfast_raft::frame;
use holdfast_raft::links::root_cause;
use holdfast_raft::links::{Links, io_error, is_other_cluster_error, is_removed_error};
use holdfast_raft::peer_service::{RaftHandle, read_raft_state};
use holdfast_raft::replica::Failure;
use holdfast_raft::types::PeerNode;
use holdfast_state_machine::Command;

/// The minimum timeout of a probe. It exceeds the connect timeout, so a founder that times out has accepted the
/// connection, and is loading its state or waiting for a majority.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_millis(700);
/// The pause between probe rounds: short at first, long once the wait has been logged.
const PAUSE: Duration = Duration::from_millis(50);
const LONG_PAUSE: Duration = Duration::from_millis(500);
/// Founders that start together find each other within this time, and nothing is logged.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// The time between two log messages about what this member waits for.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// The advice for a waiting founder whose cluster exists. Removed founders would begin a second one with it.
const IF_NOT_NEW: &str = "If the cluster has run before, stop this member, start only members that have their data, and \
    use the settings that `holdfast member replace NAME` prints; if no majority has its data, see docs/recovery.md";

/// A member's answer to a founder without data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PeerVerdict {
    /// The peer has no data either, apart from the initial membership.
    New,
    /// The founder has participated in the cluster before.
    Known,
    /// The cluster has just committed an entry, and has no record of the founder.
    Settled,
    /// The cluster is bootstrapped, but has not shown that it can commit without the founder.
    Begun,
}

/// The result of probing one founder.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ProbeResult {
    Received(PeerVerdict),
    Missing(Absence),
    Removed,
}

/// Why a founder is unreachable.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Absence {
    /// No process accepts connections at its address.
    Down(ErrorKind),
    /// Connections to it fail with another error, such as an unknown name or a refused certificate.
    Failed(String),
    /// A member of another cluster is at its address.
    OtherCluster,
}

impl Absence {
    /// Classifies a failed probe. Returns `None` if the founder itself returned the error.
    fn from_status(status: &Status) -> Option<Absence> {
        if is_other_cluster_error(status) {
            return Some(Absence::OtherCluster);
        }
        // Only local transport errors have a source.
        status.source()?;
        Some(match io_error(status).map(io::Error::kind) {
            Some(
                kind @ (ErrorKind::ConnectionRefused
                | ErrorKind::TimedOut
                | ErrorKind::HostUnreachable
                | ErrorKind::NetworkUnreachable
                | ErrorKind::AddrNotAvailable),
            ) => Absence::Down(kind),
            _ => Absence::Failed(root_cause(status)),
        })
    }
}

impl fmt::Display for Absence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Absence::Down(kind) => write!(f, "{kind}"),
            Absence::Failed(error) => f.write_str(error),
            Absence::OtherCluster => f.write_str("a member of another cluster is at its address"),
        }
    }
}

/// What prevents a founder without data from participating.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Blocker {
    /// A member of another cluster is at a founder's address.
    OtherCluster,
    /// The cluster exists, with members that the flags do not list.
    Outdated,
    /// A founder has data and no majority, or is still starting.
    Begun,
    /// Less than a majority of the founders answer.
    NoMajority,
    /// A majority has no data, and waits for the founders that are missing.
    Missing,
}

/// Returns what blocks this member, given the probe results of all other founders. A majority without data
/// waits for missing founders, up to `max_wait` if there is one, of which `waited` has elapsed.
/// `is_outdated`: see [`Blocker::Outdated`].
fn find_blocker(
    others: &[ProbeResult],
    is_outdated: bool,
    waited: Duration,
    max_wait: Option<Duration>,
) -> Option<Blocker> {
    let received = |verdict| {
        others.iter().filter(|response| **response == ProbeResult::Received(verdict)).count()
    };
    if received(PeerVerdict::Settled) > 0 {
        return None;
    }
    let (without_data, all) = (1 + received(PeerVerdict::New), 1 + others.len());
    if others.contains(&ProbeResult::Missing(Absence::OtherCluster)) {
        Some(Blocker::OtherCluster)
    } else if is_outdated {
        Some(Blocker::Outdated)
    } else if received(PeerVerdict::Begun) > 0 {
        Some(Blocker::Begun)
    } else if without_data <= all / 2 {
        Some(Blocker::NoMajority)
    } else if without_data < all && max_wait.is_none_or(|max| waited < max) {
        if mutant::is("founders-unawaited") {
            return None;
        }
        Some(Blocker::Missing)
    } else {
        None
    }
}

/// Whether this member may vote and accept entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Participation {
    Pending,
    Allowed,
    Refused(String),
    /// The cluster has added this founder as a new member. It must restart to take that id.
    Replaced,
}

/// Returns the reason why this member must not participate. Does not return for a member that may.
pub(crate) async fn refused(participation: &mut watch::Receiver<Participation>) -> String {
    loop {
        if let Participation::Refused(reason) = &*participation.borrow_and_update() {
            return reason.clone();
        }
        if participation.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

/// Starts an election if this member is the only voter.
pub(crate) async fn elect_if_alone(me: MemberId, raft: &RaftHandle) -> Result<(), StartError> {
    if raft.voter_ids().eq([me.0]) {
        // No other member could be elected, so there is nothing to wait for.
        raft.trigger().elect(false).await?;
    }
    Ok(())
}

pub(crate) struct DataLossCheck {
    pub me: MemberId,
    pub founders: BTreeMap<u64, PeerNode>,
    pub data_dir: PathBuf,
    /// Whether the initial membership is already stored: the member was restored, or stopped before its first
    /// vote.
    pub is_founded: bool,
    pub replacement: ReplacementCheck,
    pub founding: Arc<Founding>,
    /// How long a majority without data waits for the missing founders. `None`: until they answer.
    pub max_wait: Option<Duration>,
    /// The limit for one answer. The other member may have to commit an entry first, which can take an
    /// election.
    pub response_timeout: Duration,
    pub links: Arc<Links>,
    pub raft: RaftHandle,
    pub clock: Arc<dyn Clock>,
}

impl DataLossCheck {
    /// Reports in `participation` when this member may participate, or why it must not.
    pub async fn run(self, participation: watch::Sender<Participation>) {
        let check = async {
            let decided = self.wait_until_safe().await?;
            participation.send_replace(decided.clone());
            if decided == Participation::Replaced {
                return Ok(());
            }
            elect_if_alone(self.me, &self.raft).await
        };
        if let Err(refusal) = check.await {
            participation.send_replace(Participation::Refused(refusal.to_string()));
        }
    }

    /// Returns when this member may participate, or was replaced. In the first case its log begins with the list of
    /// founders.
    ///
    /// # Errors
    ///
    /// If it must not participate at all.
    async fn wait_until_safe(&self) -> Result<Participation, StartError> {
        let started_at = self.clock.monotonic();
        // The time when a majority without data was first found.
        let (mut majority_since, mut has_met_other) = (None, false);
        let mut reported: Option<(Blocker, Duration)> = None;
        let mut absent = BTreeMap::new();
        loop {
            if mutant::is("newcomer-at-once") {
                break;
            }
            let others = self.probe_all().await;
            if self.is_replaced(&others).await? {
                return Ok(Participation::Replaced);
            }
            self.check(&others)?;
            let now = self.clock.monotonic();
            // The name of a container resolves only once it runs.
            if now.saturating_sub(started_at) >= REPORT_AFTER {
                self.report_refusals(&others, &mut absent);
            }
            // This member may be about to be added to that cluster, so its absence must not begin a second one.
            has_met_other |=
                others.values().any(|it| *it == ProbeResult::Missing(Absence::OtherCluster));
            majority_since = majority_since.filter(|_| !has_met_other);
            let waited = majority_since.map_or(Duration::ZERO, |since| now.saturating_sub(since));
            let responses: Vec<ProbeResult> = others.values().cloned().collect();
            let is_outdated = self.founding.outdated_by().is_some();
            let Some(blocker) = find_blocker(&responses, is_outdated, waited, self.max_wait) else {
                break;
            };
            if blocker == Blocker::Missing {
                majority_since.get_or_insert(now);
            }
            let is_due = match reported {
                None => now.saturating_sub(started_at) >= REPORT_AFTER,
                Some((last, at)) => last != blocker || now.saturating_sub(at) >= REPORT_INTERVAL,
            };
            if is_due {
                self.report(blocker, &others, self.max_wait.map(|max| max.saturating_sub(waited)));
                reported = Some((blocker, now));
            }
            tokio::time::sleep(if reported.is_some() { LONG_PAUSE } else { PAUSE }).await;
        }
        self.founding.record_founding(self.clock.monotonic());
        if !self.is_founded {
            let initialized = self.raft.initialize(self.founders.clone()).await;
            initialized.map_err(|error| match error.into_fatal() {
                Some(fatal) => fatal.into(),
                None => StartError::Raft("this member cannot bootstrap the cluster".to_owned()),
            })?;
        }
        Ok(Participation::Allowed)
    }

    /// Whether the cluster, which does not accept this founder, expects a new member in its place.
    ///
    /// # Errors
    ///
    /// If this member was refused, and cannot be that new member either.
    async fn is_replaced(&self, others: &BTreeMap<u64, ProbeResult>) -> Result<bool, StartError> {
        if self.is_founded {
            return Ok(false);
        }
        if self.check(others).is_err() {
            return Ok(self.replacement.identity().await?.is_some());
        }
        // A restored cluster has another id than the flags give. Until it has added this member, the wait continues.
        let other_cluster = ProbeResult::Missing(Absence::OtherCluster);
        Ok(others.values().any(|other| *other == other_cluster)
            && matches!(self.replacement.identity().await, Ok(Some(_))))
    }

    /// # Errors
    ///
    /// If a member of the cluster has a record of this one, which has no data.
    fn check(&self, others: &BTreeMap<u64, ProbeResult>) -> Result<(), StartError> {
        let any = |response: ProbeResult| others.values().any(|other| *other == response);
        if any(ProbeResult::Received(PeerVerdict::Known)) {
            return Err(StartError::LostMember { data_dir: self.data_dir.clone() });
        }
        if any(ProbeResult::Removed) {
            return Err(StartError::Removed);
        }
        Ok(())
    }

    /// Logs what this member waits for, and each founder that it misses with the reason.
    fn report(
        &self,
        blocker: Blocker,
        others: &BTreeMap<u64, ProbeResult>,
        left: Option<Duration>,
    ) {
        let missing = others.iter().filter_map(|(id, response)| {
            let reason = match response {
                ProbeResult::Missing(absence) => absence.to_string(),
                ProbeResult::Received(PeerVerdict::Begun) => {
                    "starting, or without a majority".to_owned()
                }
                ProbeResult::Received(_) | ProbeResult::Removed => return None,
            };
            let PeerNode { name, peer_urls } = &self.founders[id];
            Some(format!("{name} at {}: {reason}", peer_urls.join(",")))
        });
        let missing = missing.collect::<Vec<_>>().join("; ");
        match blocker {
            Blocker::Missing => tracing::warn!(
                missing,
                wait_left_s = left.map(|left| left.as_secs()),
                "a majority of the initial members has no data and waits for the missing ones, which may have it. If \
                 the cluster is new or just restored, start them. To bootstrap without them, restart the running \
                 members with --holdfast-wait-for-founders=0s, and remove that once the cluster runs: set it in \
                 their configuration file if they have one, or else as HOLDFAST_WAIT_FOR_FOUNDERS. {IF_NOT_NEW}"
            ),
            Blocker::NoMajority => tracing::warn!(
                missing,
                "this member has no data and waits for a majority of the initial members. If the cluster is new or \
                 just restored, start them. {IF_NOT_NEW}"
            ),
            Blocker::Begun => tracing::warn!(
                missing,
                "this member has no data and waits for initial members that are starting, or that have data and no \
                 majority. If the cluster is new or just restored, start the others. {IF_NOT_NEW}"
            ),
            Blocker::Outdated => tracing::warn!(
                called_by = self.founding.outdated_by(),
                missing,
                "this member has no data, and its cluster already runs with other members than those in \
                 --initial-cluster. Do not start removed members. Restart this one with the settings that \
                 `holdfast member replace NAME` prints, or `holdfast member add` if it was removed"
            ),
            Blocker::OtherCluster => tracing::warn!(
                missing,
                "this member has no data and will not bootstrap a cluster while an initial member's address is used \
                 by a member of another cluster"
            ),
        }
    }

    /// Logs unusual errors and cluster mismatches, and again when they change. `known` holds the
    /// results of the previous round.
    fn report_refusals(
        &self,
        others: &BTreeMap<u64, ProbeResult>,
        known: &mut BTreeMap<u64, Absence>,
    ) {
        for (id, response) in others {
            let ProbeResult::Missing(absence) = response else {
                known.remove(id);
                continue;
            };
            if known.insert(*id, absence.clone()).as_ref() == Some(absence) {
                continue;
            }
            let PeerNode { name, peer_urls } = &self.founders[id];
            let urls = peer_urls.join(",");
            match absence {
                Absence::Down(_) => {}
                Absence::Failed(error) => {
                    tracing::warn!(member = name, %urls, error, "cannot connect to this initial member; retrying");
                }
                Absence::OtherCluster => tracing::warn!(
                    member = name, %urls,
                    "a member of another cluster is at this initial member's address: to join that cluster, run \
                     `holdfast member add` or `holdfast member replace`, check that `holdfast member list` has this \
                     member's peer URL, and restart this member. If that cluster is unrelated, correct the URL in \
                     --initial-cluster; all initial members need the same list and token. Where a cluster was \
                     restored from a snapshot, restore all its members from the same one"
                ),
            }
        }
    }

    async fn probe_all(&self) -> BTreeMap<u64, ProbeResult> {
        let others = self.founders.iter().filter(|(id, _)| **id != self.me.0);
        let probes = others.map(|(id, node)| async { (*id, self.probe(*id, node).await) });
        futures::future::join_all(probes).await.into_iter().collect()
    }

    async fn probe(&self, id: u64, node: &PeerNode) -> ProbeResult {
        let response = async {
            let mut client = self.links.peer(id, node)?.membership();
            let response = client.meet(frame::encode(&self.me)?).await?;
            frame::decode(response.get_ref())
        };
        match tokio::time::timeout(self.response_timeout, response).await {
            Ok(Ok(verdict)) => ProbeResult::Received(verdict),
            Ok(Err(status)) if is_removed_error(&status) => ProbeResult::Removed,
            Ok(Err(status)) => match Absence::from_status(&status) {
                Some(absence) => ProbeResult::Missing(absence),
                None if status.code() == Code::Unavailable => {
                    ProbeResult::Missing(Absence::Down(ErrorKind::ConnectionAborted))
                }
                None => {
                    let (member, error) = (&node.name, status.message());
                    tracing::warn!(
                        member,
                        error,
                        "this initial member responds with an error; retrying"
                    );
                    ProbeResult::Received(PeerVerdict::Begun)
                }
            },
            Err(_) => ProbeResult::Received(PeerVerdict::Begun),
        }
    }
}

impl Members {
    /// Handles a probe from `founder`, which has no data and is not participating yet.
    pub(crate) async fn classify_founder(&self, founder: MemberId) -> Result<PeerVerdict, Status> {
        let is_known = || self.replica.machine().published_members().contains_key(&founder);
        if is_known() {
            return Ok(PeerVerdict::Known);
        }
        let initialized = read_raft_state(&self.replica.raft, |state| {
            // Entries from before the first election have term 0.
            state.log_ids.last().is_some_and(|last| last.leader_id.term > 0)
        });
        if !initialized.await.ok_or_else(|| Status::unavailable("stopping"))? {
            // The caller may be a retired founder, which the cluster does not ping.
            let outdated_by = self.founding.outdated_by();
            return Ok(if outdated_by.is_some() { PeerVerdict::Begun } else { PeerVerdict::New });
        }
        Ok(match self.proposer.propose(None, Command::Tick).await {
            // All earlier committed entries are applied here now.
            Ok(_) | Err(Failure::Rejected(_)) if is_known() => PeerVerdict::Known,
            Ok(_) | Err(Failure::Rejected(_)) => PeerVerdict::Settled,
            Err(_) => PeerVerdict::Begun,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_founder_participates_with_a_majority_without_data_or_if_the_cluster_does_not_need_it() {
        let response = |letter| match letter {
            'n' => ProbeResult::Received(PeerVerdict::New),
            's' => ProbeResult::Received(PeerVerdict::Settled),
            'b' => ProbeResult::Received(PeerVerdict::Begun),
            '-' => ProbeResult::Missing(Absence::Down(ErrorKind::ConnectionRefused)),
            'x' => ProbeResult::Missing(Absence::OtherCluster),
            't' => ProbeResult::Missing(Absence::Failed("certificate unknown".to_owned())),
            _ => unreachable!(),
        };
        let max_wait = Duration::from_secs(300);
        let may = |others: &str, waited, max_wait| {
            let others: Vec<ProbeResult> = others.chars().map(response).collect();
            find_blocker(&others, false, waited, max_wait).is_none()
        };
        for (others, at_once, later) in [
            ("", true, true),
            ("n", true, true),
            ("-", false, false),
            ("nn", true, true),
            // The missing one may have the data that the others have lost.
            ("n-", false, true),
            ("nx", false, false),
            ("nnnx", false, false),
            ("nt", false, true),
            ("tt", false, false),
            ("nb", false, false),
            ("--", false, false),
            ("b-", false, false),
            ("bb", false, false),
            // A majority without this member has committed an entry.
            ("sb", true, true),
            ("s-", true, true),
            ("nn--", false, true),
            ("n---", false, false),
        ] {
            assert_eq!(may(others, Duration::ZERO, Some(max_wait)), at_once, "{others:?}");
            assert_eq!(may(others, Duration::MAX, None), at_once, "{others:?}, by default");
            assert_eq!(may(others, max_wait, Some(max_wait)), later, "{others:?}, later");
        }
    }
}
