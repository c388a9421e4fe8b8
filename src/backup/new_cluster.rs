//! The identity and initial state of each member of a restored cluster.
//!
//! All members are restored from one file, each on its own machine, without communication. So
//! everything they must agree on is derived from the file and from flags that are the same for all:
//! the member ids, as on any first start, and a distinct cluster id.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use sha2::{Digest, Sha256};

use super::archive::Archive;
use super::format::Header;
use super::longest_ttl::LongestTtl;
use super::summary::{Outline, StateSummary};
use holdfast_base::types::{ClusterId, MemberId};
use holdfast_node::restore::{BuildError, DataDirBuilder};
use holdfast_raft::replica::Identity;
use holdfast_raft::types::PeerNode;
use holdfast_state_machine::{RestoreRebase, TokenDigits};

/// The longest default TTL of any client.
pub const USUAL_PAUSE: Duration = Duration::from_secs(60);
/// A pause stops all locks and jobs, and nothing ends it early. So only the operator can choose a longer one.
pub const MAX_DERIVED_PAUSE: Duration = Duration::from_secs(600);

/// How a restore chooses the first revision of the new cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirstRevision {
    /// As its [`RestoreRebase`] says. If the history is compacted, the first leader then skips to a revision that follows
    /// from its clock, which is above all those of earlier clusters.
    Bumped,
    /// This one, in place of the bump and the clock. It must be above that of the file.
    At(i64),
}

/// For how long the new cluster grants no lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pause {
    /// For the longest of [`USUAL_PAUSE`], this TTL, and those that the file shows.
    Covering(Duration),
    Exactly(Duration),
}

impl Pause {
    /// The choice of an operator who passes no flag.
    pub const DEFAULT: Pause = Pause::Covering(Duration::ZERO);

    /// Its length, if the old cluster's clients have no TTL beyond `longest`.
    ///
    /// # Errors
    ///
    /// If only the operator may choose so long a pause.
    pub fn covering(self, longest: &LongestTtl) -> Result<Duration, PauseError> {
        match self {
            Pause::Exactly(pause) => Ok(pause),
            Pause::Covering(ttl) if longest.duration() > MAX_DERIVED_PAUSE.max(ttl) => {
                Err(PauseError(longest.clone()))
            }
            Pause::Covering(ttl) => Ok(USUAL_PAUSE.max(ttl).max(longest.duration())),
        }
    }

    /// The length of the pause for the state `saved`, whose file has `header`.
    ///
    /// It covers the TTL of every known lock. It also covers other leases of up to [`MAX_DERIVED_PAUSE`], because their clients may
    /// have taken a lock since the backup. A longer lease without a lock or session is assumed to hold only data.
    pub(super) fn length_for(
        self,
        header: &Header,
        saved: &Outline,
    ) -> Result<Duration, PauseError> {
        let of_locks = self.covering(&LongestTtl::in_file(header, saved))?;
        if let Pause::Exactly(pause) = self {
            return Ok(pause);
        }
        let leases = saved.machine.leases().iter();
        let ttls = leases.map(|(_, it)| Duration::from_secs(it.ttl_seconds.unsigned_abs()));
        Ok(ttls.filter(|ttl| *ttl <= MAX_DERIVED_PAUSE).fold(of_locks, Duration::max))
    }
}

/// The pause that would be safe is too long to be a default.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0}, so a client of the old cluster may work that long after a restore. Waiting for it stops all locks and jobs. To \
     wait, pass --holdfast-restore-pause {seconds}s on every member. Otherwise stop such clients, and pass the longest TTL of \
     the others, such as 60s. A lock in the data stays held for its own TTL either way",
    seconds = .0.seconds
)]
pub struct PauseError(pub LongestTtl);

/// The options of a restore, which must be the same on all members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Plan {
    pub check_hash: bool,
    pub rebase: RestoreRebase,
    pub first: FirstRevision,
    pub pause: Pause,
    /// `None`: 14, unless the old cluster can have had longer tokens.
    pub digits: Option<TokenDigits>,
}

impl Default for Plan {
    /// It adds nothing to the revision, because a cluster that began ahead of the clock would be ahead of the next restore too.
    fn default() -> Plan {
        RestoreRebase { bump_revision: 0, mark_compacted: true, forget_leases: false }.into()
    }
}

impl From<RestoreRebase> for Plan {
    fn from(rebase: RestoreRebase) -> Plan {
        let (first, pause) = (FirstRevision::Bumped, Pause::DEFAULT);
        Plan { check_hash: true, rebase, first, pause, digits: None }
    }
}

impl Plan {
    /// Whether the first leader skips to a revision that follows from its clock.
    pub fn follows_clock(&self) -> bool {
        self.rebase.mark_compacted && self.first == FirstRevision::Bumped
    }

    /// Whether the new cluster continues the revisions of the old one, which is right only if the file has all its writes.
    pub fn is_move(&self) -> bool {
        !self.rebase.mark_compacted
            && self.rebase.bump_revision == 0
            && self.first == FirstRevision::Bumped
    }
}

/// The member whose data directory is made, as its flags describe it.
#[derive(Debug, Clone)]
pub struct NewMember {
    pub data_dir: PathBuf,
    /// Contains the id that the cluster would have if it started empty.
    pub identity: Identity,
    /// All members of the new cluster, itself among them.
    pub members: BTreeMap<u64, PeerNode>,
}

/// The identity and state of a restored member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestoredMember {
    pub cluster_id: ClusterId,
    pub member_id: MemberId,
    pub summary: StateSummary,
    /// For how long the new cluster grants no lock.
    pub pause: Duration,
    pub digits: TokenDigits,
}

/// Completes the directory, whose state was copied from `archive` by `plan`, and is described by `summary`.
pub(super) fn finish(
    builder: DataDirBuilder,
    member: &NewMember,
    summary: StateSummary,
    archive: &Archive,
    plan: Plan,
    (pause, digits): (Duration, TokenDigits),
) -> Result<RestoredMember, BuildError> {
    let configured_id = member.identity.cluster_id;
    let RestoreRebase { bump_revision, mark_compacted, forget_leases } = plan.rebase;
    let switches =
        [mark_compacted, forget_leases, plan.follows_clock(), digits == TokenDigits::Fourteen];
    // Members that were restored from another file, with other options or by a release that makes another state of them, get
    // another id and are refused. So do members that started empty.
    let hash = Sha256::new()
        .chain_update(b"holdfast: a restored cluster with a pause\n")
        .chain_update(configured_id.0.to_be_bytes())
        .chain_update(archive.content_hash())
        .chain_update(bump_revision.to_be_bytes())
        .chain_update(pause.as_millis().to_be_bytes())
        .chain_update(switches.map(u8::from))
        .finalize();
    let (first, _) = hash.split_first_chunk().expect("SHA-256 gives 32 bytes");
    let cluster_id = ClusterId(u64::from_be_bytes(*first).max(1));
    let identity = Identity { cluster_id, ..member.identity.clone() };
    // The log continues after this index. Zero would mean an empty log.
    let index = archive.header().applied_index.max(1);
    builder.finish(&identity, configured_id, &member.members, index, digits)?;
    Ok(RestoredMember { cluster_id, member_id: identity.member_id, summary, pause, digits })
}
