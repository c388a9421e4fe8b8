//! Restores a member from a file; checks and inspects files.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::archive::{Archive, ArchiveError};
use super::dropped_runs::DroppedRuns;
use super::format::Header;
use super::longest_ttl::LongestTtl;
use super::new_cluster::{
    FirstRevision, NewMember, Pause, PauseError, Plan, RestoredMember, finish,
};
use super::summary::{StateSummary, Summarizer};
use super::swap::{self, Locked, SwapError};
use holdfast_base::vfs::OsVfs;
use holdfast_mvcc::HashKv;
use holdfast_node::DataDir;
use holdfast_node::restore::{BuildError, DataDirBuilder};
use holdfast_sled_store::Memory;
use holdfast_state_machine::{
    BLIND_BUMP_REVISION, Fault, LeasedKeys, Machine, Pair, Restoration, RestoreRebase, TokenDigits,
};

/// A batch is written once it has this many pairs, or this many bytes of keys and values.
const BATCH_PAIRS: usize = 1_000;
const BATCH_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: Failure },
    #[error(transparent)]
    Build(BuildError),
    #[error(transparent)]
    Swap(#[from] SwapError),
}

/// A [`RestoreError`] before the path of the file is added.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    State(#[from] Fault),
    #[error("its header says revision {declared}, its state is at {found}")]
    RevisionMismatch { declared: i64, found: i64 },
    #[error(transparent)]
    Pause(#[from] PauseError),
    #[error(transparent)]
    Build(#[from] BuildError),
}

impl Failure {
    fn with_path(self, path: &Path) -> RestoreError {
        match self {
            Failure::Build(error) => RestoreError::Build(error),
            source => RestoreError::File { path: path.to_owned(), source },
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
    /// The records of runs that were omitted with their leases.
    pub dropped_runs: DroppedRuns,
    /// The folder to which the member's earlier data were moved.
    pub old_data: Option<PathBuf>,
    /// Whether the tokens are long only because of those data. A member without them would decide otherwise.
    pub is_long_by_old_data: bool,
}

/// Makes the data directory of `member` from `file`, and sets the data aside that it had. `progress` is called with the
/// bytes of keys and values copied so far. The caller needs consent for data that [has served](super::old_data).
///
/// # Errors
///
/// If the directory is in use or is that of another program, the file is damaged or has an unknown format, or a disk
/// operation fails. The earlier data are still in place then, or the next start completes their move.
pub fn restore(
    file: &Path,
    plan: Plan,
    member: &NewMember,
    progress: &mut dyn FnMut(u64),
) -> Result<Restored, RestoreError> {
    let dir = &member.data_dir;
    if DataDirBuilder::is_vacant(dir) || !swap::is_data_dir(dir) {
        return build(file, plan, member, false, progress).map_err(|it| it.with_path(file));
    }
    swap::complete(dir)?;
    let locked = Locked::new(dir)?;
    let new = NewMember { data_dir: locked.prepare(&swap::RESTORE)?, ..member.clone() };
    let had_long_tokens = DataDir::may_have_long_tokens(&OsVfs, dir);
    let restored =
        build(file, plan, &new, had_long_tokens, progress).map_err(|it| it.with_path(file))?;
    Ok(Restored { old_data: locked.swap(&swap::RESTORE)?, ..restored })
}

/// Makes the new directory of `member`; nothing remains of it on failure.
fn build(
    file: &Path,
    mut plan: Plan,
    member: &NewMember,
    had_long_tokens: bool,
    progress: &mut dyn FnMut(u64),
) -> Result<Restored, Failure> {
    // Opened first, so that an invalid file leaves no directory behind.
    let mut archive = Archive::open(file, plan.check_hash)?;
    let header = archive.header().clone();
    if let FirstRevision::At(revision) = plan.first {
        plan.rebase.bump_revision = bump_to(revision, header.revision)?;
    }
    // The clock skips as far as the billion of etcd's runbook is meant to. Added to a revision from the clock, that billion would
    // be hours ahead of it, and above the first revision of the next restore.
    let is_from_clock = plan.follows_clock() && header.revision >= TokenDigits::CLOCK_FROM;
    if is_from_clock && plan.rebase.bump_revision <= BLIND_BUMP_REVISION {
        plan.rebase.bump_revision = 0;
    }
    let rebase = plan.rebase;
    // A bump can pass the clock, and this or the next restore then leads to long tokens. No member may judge that by its own clock.
    let is_bumped = plan.first == FirstRevision::Bumped && rebase.bump_revision > 0;
    let short_below = if is_bumped { TokenDigits::CLOCK_FROM } else { TokenDigits::LONG_FROM };
    let bumped = header.revision.saturating_add(rebase.bump_revision);
    let stays_short = bumped < short_below;
    if plan.digits == Some(TokenDigits::Fourteen) && !stays_short {
        let reason = format!("tokens after revision {bumped} can have more than 14 digits");
        return Err(ArchiveError::from(io::Error::new(io::ErrorKind::InvalidInput, reason)).into());
    }
    let mut leased_keys = None;
    if rebase.forget_leases {
        let (mut keys, mut whole) = (LeasedKeys::default(), Summarizer::default());
        archive.read(|pair| Ok::<(), Failure>(keys.add(&pair).and_then(|()| whole.add(&pair))?))?;
        leased_keys = Some(keys);
        // The clients of the omitted leases may still be working.
        if let Pause::Covering(_) = plan.pause {
            plan.pause = Pause::Exactly(plan.pause.length_for(&header, &whole.finish()?.1)?);
        }
    }
    let mut writer = BatchWriter {
        builder: DataDirBuilder::begin(&member.data_dir)?,
        summarizer: Summarizer::default(),
        batch: Vec::new(),
        batch_bytes: 0,
        copied_bytes: 0,
        progress,
    };
    // No release restores a file of etcd to long tokens, and an operator who names the revision has chosen their length.
    let mut began_short = archive.is_from_etcd() || plan.first != FirstRevision::Bumped;
    archive.read(|pair| {
        began_short = began_short || TokenDigits::is_short_by(&pair);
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
    let (summary, saved) = summarizer.finish()?;
    check_revision(&header, summary.revision - rebase.bump_revision)?;
    let keeping = RestoreRebase { mark_compacted: plan.follows_clock(), ..rebase };
    builder.write(keeping.keep_mark(summary.compacted == summary.revision))?;

    let is_short = began_short && stays_short;
    let is_long_by_old_data =
        plan.digits.is_none() && plan.follows_clock() && is_short && had_long_tokens;
    let fitting =
        if is_short && !is_long_by_old_data { TokenDigits::Fourteen } else { TokenDigits::Sixteen };
    let digits = plan.digits.unwrap_or(fitting);
    let pause = plan.pause.length_for(&header, &saved)?;
    let restoration = Restoration::new(&saved.machine, digits, pause, plan.is_move());
    builder.write(restoration.pairs(&saved.machine, &saved.lock_leases))?;
    drop(saved);

    Ok(Restored {
        restored_member: finish(builder, member, summary, &archive, plan, (pause, digits))?,
        header,
        is_from_etcd: archive.is_from_etcd(),
        hash_checked: archive.is_hash_checked(),
        orphans: archive.orphans(),
        dropped_runs: DroppedRuns::among(leased_keys.iter().flat_map(LeasedKeys::keys)),
        old_data: None,
        is_long_by_old_data,
    })
}

/// The bump that leads from the revision of the file to `first`.
fn bump_to(first: i64, saved: i64) -> Result<i64, ArchiveError> {
    first.checked_sub(saved).filter(|bump| *bump > 0).ok_or_else(|| {
        let reason = format!(
            "the file is at revision {saved}, so fencing tokens would go back at revision {first}: pass a higher \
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
        let (summary, _) = summarizer.finish()?;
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
    pub longest_ttl: LongestTtl,
    /// What a restore without flags makes of it.
    pub pause: Result<Duration, PauseError>,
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
    let (mut pairs, mut summarizer) = (BTreeMap::new(), Summarizer::default());
    archive.read(|pair| {
        let pair = unchanged.convert(pair)?;
        pair.iter().try_for_each(|pair| summarizer.add(pair))?;
        pairs.extend(pair);
        Ok::<(), Failure>(())
    })?;
    let (header, (_, saved)) = (archive.header().clone(), summarizer.finish()?);
    let longest_ttl = LongestTtl::in_file(&header, &saved);
    let pause = Pause::DEFAULT.length_for(&header, &saved);
    drop(saved);
    let machine = Machine::load(&Memory::with_pairs(pairs))?;
    let summary = StateSummary::from_machine(&machine);
    check_revision(&header, summary.revision)?;
    let bytes = std::fs::metadata(file).map_err(ArchiveError::from)?.len();
    let hash = machine.store().view().hash_kv(0, machine.version().number);
    let hash = hash.expect("the present revision can be read");
    Ok(Contents { header, bytes, summary, hash, longest_ttl, pause })
}

fn check_revision(header: &Header, found: i64) -> Result<(), Failure> {
    match header.revision {
        declared if declared == found => Ok(()),
        declared => Err(Failure::RevisionMismatch { declared, found }),
    }
}
