//! Where `snapshot save` delivers its file.
//!
//! The file is prepared and checked in a [`ScratchDir`] first. So a target never receives a damaged snapshot, and an
//! existing file is replaced only by a complete one of the same cluster.

pub mod room;

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use time::OffsetDateTime;
use tokio::time::{Instant, sleep};

use super::notice;
use holdfast_backup::archive::cluster_name;
use holdfast_backup::scratch::{self, ScratchDir};
use holdfast_backup::verify::origin;
use holdfast_base::vfs::{OsVfs, Vfs};

const DATED_PREFIX: &str = "holdfast-";
const DATED_SUFFIX: &str = "Z.db";
/// The length of `20261231T235959`.
const DATE_LENGTH: usize = 15;

/// The maximum length of a chain of symbolic links, as in Linux.
const MAX_LINKS: usize = 40;
/// How long to wait for the lock of a directory. A save has it only for a moment, but so may the caller.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_PAUSE: Duration = Duration::from_millis(10);
/// The unit of [`MetadataExt::blocks`].
const BLOCK_BYTES: u64 = 512;

pub enum Target {
    /// A regular file, which need not exist.
    File(PathBuf),
    /// A directory, in which the file gets a timestamped name.
    Directory(PathBuf),
    /// A pipe, a device, or a descriptor of this process.
    Stream { file: File, is_standard_output: bool },
}

impl Target {
    pub fn is_directory(path: &Path) -> bool {
        path.is_dir() || path.as_os_str().as_bytes().ends_with(b"/")
    }

    /// Creates a missing directory, and waits for the reader of a named pipe.
    pub fn open(path: &Path) -> io::Result<Target> {
        if Target::is_directory(path) {
            create_directory(path)?;
            return Ok(Target::Directory(path.to_owned()));
        }
        let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let found = match fs::metadata(path) {
            _ if path == Path::new("-") => output.metadata()?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Target::File(follow_links(path).ok_or(error)?));
            }
            found => found?,
        };
        let identity = |file: &fs::Metadata| (file.dev(), file.ino());
        let is_standard_output = identity(&found) == identity(&output.metadata()?);
        let file = match follow_links(path) {
            _ if is_standard_output => output,
            Some(file) if found.is_file() => return Ok(Target::File(file)),
            _ => File::options().append(true).open(path)?,
        };
        if file.is_terminal() {
            return Err(io::Error::other(
                "a snapshot is not text: redirect it to a file or a pipe",
            ));
        }
        Ok(Target::Stream { file, is_standard_output })
    }

    pub fn is_standard_output(&self) -> bool {
        matches!(self, Target::Stream { is_standard_output: true, .. })
    }

    /// The regular file behind a descriptor, as in `save - > FILE`. It receives a copy of the draft.
    pub fn redirected_file(&self) -> Option<&File> {
        let Target::Stream { file, .. } = self else { return None };
        file.metadata().is_ok_and(|it| it.is_file()).then_some(file)
    }

    pub fn scratch_dir(&self) -> io::Result<ScratchDir> {
        match self {
            Target::File(file) => ScratchDir::beside(file),
            Target::Directory(dir) => {
                let file = dir.join(dated_name(OffsetDateTime::now_utc()));
                // They could take the room for this save. A failure is reported after it, by `remove_old`.
                _ = remove_leftovers(dir, &file);
                ScratchDir::beside(&file)
            }
            Target::Stream { .. } => ScratchDir::temporary(),
        }
    }

    /// Delivers the draft of `scratch`, durably where that is possible. In a directory, returns the name that the
    /// file got, and the result of removing all but `keep` files.
    pub async fn deliver(
        self,
        scratch: ScratchDir,
        keep: Option<usize>,
    ) -> io::Result<Option<(PathBuf, io::Result<()>)>> {
        match self {
            Target::File(file) => {
                let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty());
                let _lock = lock_directory(dir.unwrap_or(Path::new("."))).await?;
                set_aside_if_foreign(&file, &scratch.draft())?;
                scratch.finish(&file)?;
            }
            Target::Stream { mut file, .. } => {
                io::copy(&mut File::open(scratch.draft())?, &mut file)?;
                match file.sync_all() {
                    // Pipes and most devices cannot be synced.
                    Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                    // macOS reports that with several other errors.
                    Err(_) if cfg!(target_os = "macos") && !file.metadata()?.is_file() => {}
                    synced => synced?,
                }
            }
            Target::Directory(dir) => {
                // Without the lock, two saves could choose one name, or remove each other's files.
                let _lock = lock_directory(&dir).await?;
                let now = OffsetDateTime::now_utc();
                let mut names =
                    (0..).map(|seconds| dir.join(dated_name(now + Duration::from_secs(seconds))));
                let file = names.find(|file| !file.exists()).expect("a directory is finite");
                scratch.finish(&file)?;
                let removed = keep.map_or(Ok(()), |keep| {
                    let own = origin(&file).map_err(io::Error::other)?;
                    remove_old(&dir, &file, keep, |other| {
                        other.is_file() && origin(other).is_ok_and(|it| it == own)
                    })
                });
                return Ok(Some((file, removed)));
            }
        }
        Ok(None)
    }
}

/// Renames `file` unless it is empty, or known to be from the cluster of `draft`. A cluster that has lost all its data
/// would otherwise replace its only good backup. Refusing instead would end the backups after each restore.
fn set_aside_if_foreign(file: &Path, draft: &Path) -> io::Result<()> {
    match fs::metadata(file) {
        Ok(found) if found.len() > 0 => {}
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => return Ok(()),
    }
    let own = origin(draft).map_err(io::Error::other)?;
    let reason = match origin(file) {
        Ok(origin) if origin == own => return Ok(()),
        Ok(_) => "is from another cluster, or from before a restore",
        Err(_) => "is not a readable snapshot",
    };
    let mut names = (1..).map(|number: u64| file.with_added_extension(format!("earlier-{number}")));
    let aside = names.find(|it| fs::symlink_metadata(it).is_err()).expect("a directory is finite");
    fs::rename(file, &aside)?;
    notice::print(format_args!(
        "{} {reason}, so it is kept as {}",
        file.display(),
        aside.display()
    ));
    Ok(())
}

/// Creates `dir` and its missing parents, durably and only for this user.
fn create_directory(dir: &Path) -> io::Result<()> {
    let missing = dir.ancestors().take_while(|dir| !dir.exists());
    let parents: Vec<&Path> = missing.filter_map(Path::parent).collect();
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    parents.into_iter().try_for_each(|parent| OsVfs.sync_dir(parent))
}

/// The path at the end of a chain of symbolic links. `None` if the chain leads through `/proc`, as `/dev/fd/3` does:
/// the caller then expects the bytes in its open file, which a new file of the same name is not.
fn follow_links(path: &Path) -> Option<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        let Ok(next) = fs::read_link(&path) else { break };
        let dir = path.parent()?;
        if dir.canonicalize().is_ok_and(|dir| dir.starts_with("/proc")) {
            return None;
        }
        path = dir.join(next);
    }
    Some(path)
}

/// Locks `dir`, unless that takes too long or its file system has no locks.
async fn lock_directory(dir: &Path) -> io::Result<File> {
    let (dir, started_at) = (File::open(dir)?, Instant::now());
    while matches!(dir.try_lock(), Err(TryLockError::WouldBlock))
        && started_at.elapsed() < LOCK_TIMEOUT
    {
        sleep(LOCK_PAUSE).await;
    }
    Ok(dir)
}

/// A name that sorts chronologically: `holdfast-20261231T235959Z.db`.
fn dated_name(time: OffsetDateTime) -> String {
    let (year, month, day) = time.to_calendar_date();
    let (hour, minute, second) = time.to_hms();
    let month = u8::from(month);
    format!(
        "{DATED_PREFIX}{year:04}{month:02}{day:02}T{hour:02}{minute:02}{second:02}{DATED_SUFFIX}"
    )
}

/// What follows the [`dated_name`] with which `name` begins.
fn after_dated_name(name: &str) -> Option<&str> {
    let (date, rest) = name.strip_prefix(DATED_PREFIX)?.split_at_checked(DATE_LENGTH)?;
    let is_date = date.bytes().all(|byte| byte.is_ascii_digit() || byte == b'T');
    rest.strip_prefix(DATED_SUFFIX).filter(|_| is_date)
}

/// The entries of `dir` that begin with a [`dated_name`] and whose rest matches, oldest first.
fn dated_entries(dir: &Path, matches: impl Fn(&str) -> bool) -> io::Result<Vec<PathBuf>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        if name.to_str().and_then(after_dated_name).is_some_and(&matches) {
            names.push(dir.join(name));
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Removes what killed saves have left in `dir`, if they are older than the file `newer`.
fn remove_leftovers(dir: &Path, newer: &Path) -> io::Result<()> {
    let leftovers = dated_entries(dir, |rest| rest.ends_with(scratch::SUFFIX))?;
    let mut older = leftovers.iter().filter(|path| path.as_path() < newer);
    older.try_for_each(|path| scratch::remove_abandoned(path))
}

/// Removes the oldest files of `cluster` from `dir`, so that a save which lacks `missing_bytes` fits. Returns false, and
/// removes nothing, if that would take the newest undamaged one.
pub async fn make_room(dir: &Path, cluster: &str, missing_bytes: u64) -> io::Result<bool> {
    let _lock = lock_directory(dir).await?;
    let is_own = |file: &Path| file.is_file() && cluster_name(file).is_some_and(|it| it == cluster);
    let surplus = files_for_room(dir, missing_bytes, is_own)?;
    for file in &surplus {
        fs::remove_file(file)?;
        notice::print(format_args!(
            "warning: removed {} early, because the disk has no space for as many files as --keep asks for",
            file.display()
        ));
    }
    Ok(!surplus.is_empty())
}

/// The files that [`make_room`] removes.
fn files_for_room(
    dir: &Path,
    missing_bytes: u64,
    is_own: impl Fn(&Path) -> bool,
) -> io::Result<Vec<PathBuf>> {
    let mut own = dated_entries(dir, str::is_empty)?.into_iter().filter(|file| is_own(file));
    // The last good backup stays.
    own.next_back();
    let (mut surplus, mut freed_bytes) = (Vec::new(), 0);
    for file in own {
        let metadata = fs::symlink_metadata(&file)?;
        // Removing a link frees nothing.
        if metadata.is_file() && metadata.nlink() == 1 {
            freed_bytes += metadata.blocks() * BLOCK_BYTES;
            surplus.push(file);
        }
        if freed_bytes >= missing_bytes {
            return Ok(surplus);
        }
    }
    Ok(Vec::new())
}

/// Keeps `keep` of the files in `dir` that [`dated_name`] has named: `saved`, even if the clock was set back, and
/// the newest others of its cluster. Also removes the leftovers of killed saves that are older than `saved`.
fn remove_old(
    dir: &Path,
    saved: &Path,
    keep: usize,
    is_own: impl Fn(&Path) -> bool,
) -> io::Result<()> {
    remove_leftovers(dir, saved)?;
    let mut others = dated_entries(dir, str::is_empty)?;
    others.retain(|path| path != saved && is_own(path));
    others.iter().rev().skip(keep - 1).try_for_each(fs::remove_file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_keeps_the_new_file_and_foreign_ones() {
        let dir = tempfile::tempdir().unwrap();
        let dated = |year: u32| format!("holdfast-{year}0101T000000Z.db");
        let killed = dated(2020) + ".unfinished";
        for name in [killed, dated(2021), dated(2022), dated(2030), dated(2031), "notes".into()] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        remove_old(dir.path(), &dir.path().join(dated(2022)), 2, |_| true).unwrap();
        let mut left = OsVfs.list(dir.path()).unwrap();
        left.sort();
        assert_eq!(left, [dated(2022), dated(2031), "notes".into()]);
    }

    #[test]
    fn room_comes_from_older_files_of_the_cluster_and_only_if_they_are_enough() {
        let dir = tempfile::tempdir().unwrap();
        let dated = |year: u32| dir.path().join(format!("holdfast-{year}0101T000000Z.db"));
        for year in 2020..=2025 {
            fs::write(dated(year), Vec::from_iter((0..64 << 10).map(|it| it as u8))).unwrap();
        }
        fs::hard_link(dated(2021), dir.path().join("archived")).unwrap();
        let is_own = |file: &Path| file != dated(2020) && file != dated(2025);
        let chosen = |missing_bytes| files_for_room(dir.path(), missing_bytes, is_own).unwrap();
        let size_bytes = fs::metadata(dated(2022)).unwrap().blocks() * BLOCK_BYTES;
        assert_eq!(chosen(2 * size_bytes), [dated(2022), dated(2023)]);
        assert!(chosen(2 * size_bytes + 1).is_empty());
    }
}
