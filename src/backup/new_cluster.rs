//! The identity and initial state of each member of a restored cluster.
//!
//! All members are restored from one file, each on its own machine, without communication. So
//! everything they must agree on is derived from the file and from flags that are the same for all:
//! the member ids, as on any first start, and a distinct cluster id.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use sha2::{Digest, Sha256};

use super::archive::Archive;
use super::format::HASH_BYTES;
use super::summary::StateSummary;
use holdfast_base::types::{ClusterId, MemberId};
use holdfast_base::vfs::OsVfs;
use holdfast_node::restore::{BuildError, DataDirBuilder};
use holdfast_raft::replica::Identity;
use holdfast_raft::types::PeerNode;
use holdfast_state_machine::{ACCOUNTS_SINCE, RestoreRebase, SESSIONS_SINCE};

/// How many revisions are skipped by default. It must exceed the number written since the file was
/// saved, and covers a week at 1,500 per second. etcd's documentation advises the same.
pub const DEFAULT_BUMP_REVISION: i64 = 1_000_000_000;

/// How a restore chooses the first revision of the new cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirstRevision {
    /// As its [`RestoreRebase`] says. If the history is compacted, the first leader then skips to a revision that follows
    /// from its clock, which is above all those of earlier clusters and has 16 digits.
    Bumped,
    /// This one, in place of the bump and the clock. It must be above that of the file.
    At(i64),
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
}

/// Completes the directory, whose state was copied from `archive` and is described by `summary`. It was made for `first`.
pub(super) fn finish(
    builder: DataDirBuilder,
    member: &NewMember,
    summary: StateSummary,
    archive: &Archive,
    rebase: RestoreRebase,
    first: FirstRevision,
) -> Result<RestoredMember, BuildError> {
    let configured_id = member.identity.cluster_id;
    let mut content_hash = *archive.content_hash();
    // As in 0.8.0, so that a member that is restored late, after an upgrade, gets the id of the others.
    for since in [SESSIONS_SINCE, ACCOUNTS_SINCE] {
        if summary.version.number >= since {
            content_hash = Sha256::digest(content_hash).into();
        }
    }
    // With an equal bump, the other kind of member would skip revisions at the first election.
    if first != FirstRevision::Bumped {
        content_hash =
            Sha256::new().chain_update(content_hash).chain_update("fixed").finalize().into();
    }
    let cluster_id = cluster_id(configured_id, &content_hash, archive.is_from_etcd(), rebase);
    let identity = Identity { cluster_id, ..member.identity.clone() };
    // The log continues after this index. Zero would mean an empty log.
    let index = archive.header().applied_index.max(1);
    builder.finish(&identity, configured_id, &member.members, index, Arc::new(OsVfs))?;
    Ok(RestoredMember { cluster_id, member_id: identity.member_id, summary })
}

/// The id of a cluster restored from a file; never zero. Members that were restored from another
/// file or with other options, or that started empty, get a different id and are refused.
fn cluster_id(
    configured_id: ClusterId,
    content_hash: &[u8; HASH_BYTES],
    is_from_etcd: bool,
    rebase: RestoreRebase,
) -> ClusterId {
    let mut hash = Sha256::new();
    hash.update(b"holdfast: a cluster that begins with a state\n");
    hash.update(configured_id.0.to_be_bytes());
    hash.update(content_hash);
    hash.update(rebase.bump_revision.to_be_bytes());
    hash.update([u8::from(rebase.mark_compacted)]);
    if rebase.forget_leases {
        hash.update(b"without leases");
    }
    // Release 0.1 restores a different state from such a file, without history, users and roles.
    if is_from_etcd {
        hash.update(b"with history and users");
    }
    let hash = hash.finalize();
    let (first, _) = hash.split_first_chunk().expect("SHA-256 gives 32 bytes");
    ClusterId(u64::from_be_bytes(*first).max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_id_depends_on_the_file_and_the_restore_options() {
        let rebase = RestoreRebase { bump_revision: 1, mark_compacted: true, forget_leases: false };
        let id = cluster_id(ClusterId(1), &[0; 32], false, rebase);
        assert_eq!(id, ClusterId(0x00f2_e616_f403_f036), "members of two releases agree, too");
        assert_ne!(id, ClusterId(1));
        assert_ne!(id, cluster_id(ClusterId(2), &[0; 32], false, rebase));
        assert_ne!(id, cluster_id(ClusterId(1), &[1; 32], false, rebase));
        let other = RestoreRebase { bump_revision: 2, ..rebase };
        assert_ne!(id, cluster_id(ClusterId(1), &[0; 32], false, other));
        let other = RestoreRebase { mark_compacted: false, ..rebase };
        assert_ne!(id, cluster_id(ClusterId(1), &[0; 32], false, other));
        assert_ne!(id, cluster_id(ClusterId(1), &[0; 32], true, rebase));
        let other = RestoreRebase { forget_leases: true, ..rebase };
        assert_ne!(id, cluster_id(ClusterId(1), &[0; 32], false, other));
    }
}
