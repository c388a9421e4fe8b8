//! Examines the data that a restore would replace.
//!
//! A restore that is left in a start script would roll its cluster back at each start. So only data that has provably never
//! served is replaced without the operator's consent: that of a restore or a first start whose cluster has had no leader.

use std::path::{Path, PathBuf};

use super::longest_ttl::LongestTtl;
use super::offline;
use super::scratch::ScratchDir;
use super::summary::Summarizer;
use super::swap::{self, SwapError};
use holdfast_base::vfs::OsVfs;
use holdfast_node::restore::DataDirBuilder;
use holdfast_node::stopped_member::{self, StoppedMember, StoppedMemberError};
use holdfast_node::{DataDirError, log_dir};

/// Why a restore needs consent.
#[derive(Debug, thiserror::Error)]
pub enum ServedData {
    #[error("data dir {} has data that has served in a cluster", .0.display())]
    Served(PathBuf),
    #[error("data dir {} has data that may have served in a cluster, but cannot be read ({reason})", path.display())]
    Unreadable { path: PathBuf, reason: StoppedMemberError },
    /// The volume of the data directory may just not be mounted.
    #[error("the data dir has no data, but --wal-dir={} may have the log of a member that has served", .0.display())]
    LogAlone(PathBuf),
}

/// Whether `dir` has data of a member, however damaged. What an interrupted restore has left does not count.
fn exists(dir: &Path) -> bool {
    !DataDirBuilder::is_vacant(dir) && swap::has_data(dir)
}

/// Returns `None` if a restore of the member with these directories replaces nothing that has served. First completes an
/// interrupted move, as a start would.
///
/// # Errors
///
/// If a member is running on the data, or that move fails.
pub async fn served(dir: &Path, wal_dir: Option<&Path>) -> Result<Option<ServedData>, SwapError> {
    swap::complete(dir)?;
    if !exists(dir) {
        let may_have_log = |it: &&Path| !matches!(log_dir::has_segments(&OsVfs, it), Ok(false));
        return Ok(wal_dir.filter(may_have_log).map(|it| ServedData::LogAlone(it.to_owned())));
    }
    match has_served(dir).await {
        Ok(has_served) => Ok(has_served.then(|| ServedData::Served(dir.to_owned()))),
        Err(StoppedMemberError::DataDir(DataDirError::InUse(path))) => Err(SwapError::InUse(path)),
        Err(reason) => Ok(Some(ServedData::Unreadable { path: dir.to_owned(), reason })),
    }
}

/// The longest TTL that a backup of the data in `dir` would show, or zero without data. It needs as much memory as a member.
///
/// # Errors
///
/// If the data cannot be read.
pub async fn longest_ttl(dir: &Path) -> Result<LongestTtl, StoppedMemberError> {
    let member = if exists(dir) { read(dir).await? } else { None };
    let Some(member) = member else { return Ok(LongestTtl::default()) };
    let mut summarizer = Summarizer::default();
    member.machine.image().flatten().try_for_each(|pair| summarizer.add(&pair))?;
    Ok(LongestTtl::in_file(&offline::header(&member), &summarizer.finish()?.1))
}

async fn has_served(dir: &Path) -> Result<bool, StoppedMemberError> {
    if let Some(by_log) = stopped_member::has_served(dir).await? {
        return Ok(by_log);
    }
    Ok(read(dir).await?.is_some())
}

/// `None` if the member has never applied an entry.
async fn read(dir: &Path) -> Result<Option<StoppedMember>, StoppedMemberError> {
    let scratch = ScratchDir::temporary().map_err(StoppedMemberError::State)?;
    match StoppedMember::read(dir, &scratch.state_copy()).await {
        Err(StoppedMemberError::Empty(_)) => Ok(None),
        read => read.map(Some),
    }
}
