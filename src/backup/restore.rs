//! Restores a member from a file; checks and inspects files.

use std::io;
use std::path::{Path, PathBuf};

use super::archive::{Archive, ArchiveError};
use super::dropped_runs::DroppedRuns;
use super::format::Header;
use super::new_cluster::{FirstRevision, NewMember, RestoredMember, finish};
use super::summary::{Pairs, StateSummary, Summarizer};
use holdfast_mvcc::HashKv;
use holdfast_node::restore::{BuildError, DataDirBuilder};
use holdfast_state_machine::{Fault, LeasedKeys, Machine, Pair, RestoreRebase};

/// A batch is written once it has this many pairs, or this many bytes of keys and values.
const BATCH_PAIRS: usize = 1_000;
const BATCH_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: ArchiveError },
    #[error("{}: {source}", path.display())]
    State { path: PathBuf, source: Fault },
    #[error("{}: its header says revision {declared}, its state is at {found}", path.display())]
    RevisionMismatch { path: PathBuf, declared: i64, found: i64 },
    #[error(transparent)]
    Build(#[from] BuildError),
}

/// A [`RestoreError`] before the path of the file is added.
enum Failure {
    File(ArchiveError),
    State(Fault),
    Build(BuildError),
    RevisionMismatch { declared: i64, found: i64 },
}

impl From<ArchiveError> for Failure {
    fn from(error: ArchiveError) -> Failure {
        Failure::File(error)
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Failure {
        Failure::State(fault)
    }
}

impl From<BuildError> for Failure {
    fn from(error: BuildError) -> Failure {
        Failure::Build(error)
    }
}

impl Failure {
    fn with_path(self, path: &Path) -> RestoreError {
        let path = path.to_owned();
        match self {
            Failure::File(source) => RestoreError::File { path, source },
            Failure::State(source) => RestoreError::State { path, source },
            Failure::Build(error) => RestoreError::Build(error),
            Failure::RevisionMismatch { declared, found } => {
                RestoreError::RevisionMismatch { path, declared, found }
            }
        }
    }
}

/// The result of a restore.
#[derive(Debug)]
pub struct Restored {
    pub restored_member: RestoredMember,
    /// The header of the file.
    pub header: Header,
    pub is_from_etcd: bool,
    pub hash_checked: bool,
    /// The number of keys that referred to a missing lease and were restored without a lease.
    pub orphans: usize,
}

/// Makes the data directory of `member` from `file`; nothing remains of it on failure. `progress` is called with the
/// bytes of keys and values copied so far.
///
/// # Errors
///
/// If the directory is in use or not empty, the file is damaged or has an unknown format, or a disk
/// operation fails.
pub fn restore(
    file: &Path,
    check_hash: bool,
    rebase: RestoreRebase,
    member: &NewMember,
    progress: &mut dyn FnMut(u64),
) -> Result<Restored, RestoreError> {
    restore_with_report(file, check_hash, rebase, FirstRevision::Bumped, member, progress)
        .map(|(restored, _)| restored)
}

/// As [`restore`] with the revision `first`, and also returns the records of runs that were omitted with their leases.
pub fn restore_with_report(
    file: &Path,
    check_hash: bool,
    rebase: RestoreRebase,
    first: FirstRevision,
    member: &NewMember,
    progress: &mut dyn FnMut(u64),
) -> Result<(Restored, DroppedRuns), RestoreError> {
    restore_from(file, check_hash, rebase, first, member, progress)
        .map_err(|failure| failure.with_path(file))
}

fn restore_from(
    file: &Path,
    check_hash: bool,
    mut rebase: RestoreRebase,
    first: FirstRevision,
    member: &NewMember,
    progress: &mut dyn FnMut(u64),
) -> Result<(Restored, DroppedRuns), Failure> {
    // Opened first, so that an invalid file leaves no directory behind.
    let mut archive = Archive::open(file, check_hash)?;
    if let FirstRevision::At(revision) = first {
        rebase.bump_revision = bump_to(revision, archive.header().revision)?;
    }
    let mut leased_keys = None;
    if rebase.forget_leases {
        let mut keys = LeasedKeys::default();
        archive.read(|pair| Ok::<(), Failure>(keys.add(&pair)?))?;
        leased_keys = Some(keys);
    }
    let mut writer = BatchWriter {
        builder: DataDirBuilder::begin(&member.data_dir)?,
        summarizer: Summarizer::default(),
        batch: Vec::new(),
        batch_bytes: 0,
        copied_bytes: 0,
        progress,
    };
    archive.read(|pair| {
        if let Some(leased_keys) = &leased_keys
            && leased_keys.covers(&pair)?
        {
            return Ok(());
        }
        match rebase.convert(pair)? {
            Some(pair) => writer.add(pair),
            None => Ok::<(), Failure>(()),
        }
    })?;
    writer.write()?;
    let BatchWriter { mut builder, summarizer, .. } = writer;
    let summary = summarizer.finish()?;
    let follows_clock = rebase.mark_compacted && first == FirstRevision::Bumped;
    let keeping = RestoreRebase { mark_compacted: follows_clock, ..rebase };
    builder.write(keeping.keep_mark(summary.compacted == summary.revision))?;
    let header = archive.header().clone();
    check_revision(&header, summary.revision - rebase.bump_revision)?;
    let restored_member = finish(builder, member, summary, &archive, rebase, first)?;
    let (is_from_etcd, hash_checked) = (archive.is_from_etcd(), archive.is_hash_checked());
    let orphans = archive.orphans();
    let dropped_runs = DroppedRuns::among(leased_keys.iter().flat_map(LeasedKeys::keys));
    Ok((Restored { restored_member, header, is_from_etcd, hash_checked, orphans }, dropped_runs))
}

/// The bump that leads from the revision of the file to `first`.
fn bump_to(first: i64, saved: i64) -> Result<i64, ArchiveError> {
    first.checked_sub(saved).filter(|bump| *bump > 0).ok_or_else(|| {
        let reason = format!(
            "the file is at revision {saved}, so fencing tokens would go back at revision {first}: give a higher \
             one, or omit --bump-revision"
        );
        io::Error::new(io::ErrorKind::InvalidInput, reason).into()
    })
}

/// Copies a state into a data directory in batches.
struct BatchWriter<'a> {
    builder: DataDirBuilder,
    summarizer: Summarizer,
    batch: Vec<Pair>,
    batch_bytes: usize,
    copied_bytes: u64,
    progress: &'a mut dyn FnMut(u64),
}

impl BatchWriter<'_> {
    fn add(&mut self, pair: Pair) -> Result<(), Failure> {
        self.summarizer.add(&pair)?;
        self.batch_bytes += pair.0.len() + pair.1.len();
        self.batch.push(pair);
        if self.batch.len() >= BATCH_PAIRS || self.batch_bytes >= BATCH_BYTES {
            self.write()?;
        }
        Ok(())
    }

    fn write(&mut self) -> Result<(), BuildError> {
        self.copied_bytes += std::mem::take(&mut self.batch_bytes) as u64;
        (self.progress)(self.copied_bytes);
        self.builder.write(self.batch.drain(..))
    }
}

/// Reads all of `file` and checks it as [`restore`] does, without a copy.
///
/// # Errors
///
/// As [`restore`].
pub fn check(file: &Path) -> Result<StateSummary, RestoreError> {
    let check = || {
        let mut archive = Archive::open(file, true)?;
        let mut summarizer = Summarizer::default();
        archive.read(|pair| Ok::<(), Failure>(summarizer.add(&pair)?))?;
        let summary = summarizer.finish()?;
        check_revision(archive.header(), summary.revision)?;
        Ok(summary)
    };
    check().map_err(|failure: Failure| failure.with_path(file))
}

/// What a file holds.
#[derive(Debug)]
pub struct Contents {
    pub header: Header,
    pub bytes: u64,
    pub summary: StateSummary,
    /// Equals the HashKV of a member with the same revision and compacted revision.
    pub hash: HashKv,
}

/// Reads all of `file` and loads its state as a member would, in memory.
///
/// # Errors
///
/// If the file could not be restored.
pub fn inspect(file: &Path) -> Result<Contents, RestoreError> {
    inspect_file(file).map_err(|failure| failure.with_path(file))
}

fn inspect_file(file: &Path) -> Result<Contents, Failure> {
    let mut archive = Archive::open(file, true)?;
    let unchanged = RestoreRebase { bump_revision: 0, mark_compacted: false, forget_leases: false };
    let mut pairs = Pairs::default();
    archive.read(|pair| {
        pairs.0.extend(unchanged.convert(pair)?);
        Ok::<(), Failure>(())
    })?;
    let machine = Machine::load(&pairs)?;
    drop(pairs);
    let (header, summary) = (archive.header().clone(), StateSummary::from_machine(&machine));
    check_revision(&header, summary.revision)?;
    let bytes = std::fs::metadata(file).map_err(ArchiveError::from)?.len();
    let hash = machine.store().view().hash_kv(0, machine.version().number);
    let hash = hash.expect("the present revision can be read");
    Ok(Contents { header, bytes, summary, hash })
}

fn check_revision(header: &Header, found: i64) -> Result<(), Failure> {
    match header.revision {
        declared if declared == found => Ok(()),
        declared => Err(Failure::RevisionMismatch { declared, found }),
    }
}
