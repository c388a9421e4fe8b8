//! A member's data directory.
//!
//! The file `member.json` is written first, and identifies the cluster and the member. It is rewritten once the
//! log has been created, so that a deleted log differs from one that never existed. The file `LOCK` is
//! locked while a process uses the directory.
//!
//! When a directory is made from a saved state ([`super::new_data_dir`]), `member.json` is written last. So a
//! directory with a log or a state but no `member.json` is unfinished, and no member starts with it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::log_dir::{self, has_segments};
use super::new_data_dir::UNFINISHED_FILE;
use holdfast_base::types::{ClusterId, MemberId};
use holdfast_base::vfs::{Lock, REPLACE_MEMBER, Vfs, create_dir_durably, replace_file};
use holdfast_raft::replica::Identity;
use holdfast_sled_store::CURRENT;

/// In format 1, the state had a pair for each record. No release wrote it.
const FORMAT: u32 = 2;
pub(super) const MEMBER_FILE: &str = "member.json";
pub(super) const DRAFT_FILE: &str = "member.new";
pub(super) const LOCK_FILE: &str = "LOCK";
pub(super) const LOG: &str = "log";
pub(super) const STATE: &str = "state";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct MemberFile {
    format: u32,
    /// Hexadecimal, as logs and `member list` show ids.
    cluster_id: String,
    member_id: String,
    name: String,
    /// The cluster id derived from the flags. Set only in a restored cluster, whose actual id differs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    described_cluster_id: Option<String>,
    /// Whether the log has been created. If so, a missing log means that the member has lost its data.
    log_begun: bool,
    /// CRC-32 of the fields above, in hexadecimal. The README of `node/` specifies it.
    checksum: String,
    /// Set in a restored cluster whose fencing tokens have at most 14 digits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_short_tokens: bool,
}

/// The part of a `member.json` that all formats have in common.
#[derive(Deserialize)]
struct AnyMemberFile {
    format: u32,
}

/// A data directory, locked for this process.
#[derive(Debug)]
pub struct DataDir {
    vfs: Arc<dyn Vfs>,
    path: PathBuf,
    file: MemberFile,
    cluster_id: ClusterId,
    /// Unlocked when dropped.
    _lock: Box<dyn Lock>,
    _log_lock: Option<Box<dyn Lock>>,
}

#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("data dir {path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error(
        "data dir {0} is in use by another process: stop that one, or choose another --data-dir"
    )]
    InUse(PathBuf),
    #[error(
        "data dir {path} belongs to member {found:?}, not {wanted:?}: \
         start with --name {found}, or choose another --data-dir"
    )]
    OtherName { path: PathBuf, found: String, wanted: String },
    #[error(
        "data dir {path} was written in format {found}, but this release only reads format {FORMAT}: start the release that \
         wrote it, or a newer one"
    )]
    OtherFormat { path: PathBuf, found: u32 },
    #[error(
        "data dir {path} was written in format {found}, before the first release, but this release only reads format \
         {FORMAT}: save a snapshot with the build that wrote it, and restore that"
    )]
    OldFormat { path: PathBuf, found: u32 },
    #[error("{path}: damaged: {reason}; {REPLACE_MEMBER}")]
    Damaged { path: PathBuf, reason: String },
    #[error(
        "data dir {path}: the raft log that this member has written is missing: mount it if it is on \
         another volume; otherwise {REPLACE_MEMBER}"
    )]
    LogMissing { path: PathBuf },
    #[error(
        "the log in {0} belongs to another data directory: mount this member's own volume at --wal-dir"
    )]
    OtherLog(PathBuf),
    #[error(
        "data dir {0} has data but no member.json: if a restore into it was interrupted, run the same restore \
         again; otherwise recover member.json"
    )]
    Unfinished(PathBuf),
    #[error(
        "data dir {0} is not empty, and has no data of a Holdfast member: correct --data-dir, or move its content away"
    )]
    NotEmpty(PathBuf),
    #[error("{0} is not a Holdfast data directory: it has no member.json; correct --data-dir")]
    NoMemberFile(PathBuf),
}

impl DataDir {
    /// Opens the directory `path` for `identity`. On the first start, records the identity in it.
    ///
    /// # Errors
    ///
    /// If another process uses the directory, it belongs to a member with another name, or its log was
    /// removed. The directory is unchanged then. It is not an error if `--initial-cluster` differs from the first
    /// start.
    pub fn open(
        vfs: Arc<dyn Vfs>,
        path: &Path,
        identity: &Identity,
    ) -> Result<DataDir, DataDirError> {
        let failed = |source| DataDirError::Io { path: path.to_owned(), source };
        let lock = lock(vfs.as_ref(), path)?;
        let (file, cluster_id) = match vfs.read(&path.join(MEMBER_FILE)) {
            Ok(bytes) => {
                // The file may not be durable yet if an earlier run was killed between renaming and syncing
                // it.
                vfs.sync_dir(path).map_err(failed)?;
                let checked = check(path, &bytes, identity)?;
                // A power cut can restore this file. Remove it, or a later restore would treat the directory
                // as unfinished.
                let unfinished = path.join(UNFINISHED_FILE);
                if vfs.exists(&unfinished).map_err(failed)? {
                    match vfs.remove_file(&unfinished) {
                        // A reader leaves that to the next start.
                        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {}
                        result => result.map_err(failed)?,
                    }
                }
                checked
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // `--wal-dir` leaves an empty log directory.
                let has_log = has_segments(vfs.as_ref(), &path.join(LOG)).map_err(failed)?;
                let is_incomplete =
                    [STATE, UNFINISHED_FILE].map(|name| vfs.exists(&path.join(name)));
                let [has_state, is_restored] = is_incomplete;
                if has_log || has_state.map_err(failed)? || is_restored.map_err(failed)? {
                    return Err(DataDirError::Unfinished(path.to_owned()));
                }
                let file = MemberFile::new(identity, None, false);
                file.write(vfs.as_ref(), path).map_err(failed)?;
                (file, identity.cluster_id)
            }
            Err(error) => return Err(failed(error)),
        };
        let _log_lock = log_dir::claim(vfs.as_ref(), path)?;
        let dir = DataDir { vfs, path: path.to_owned(), file, cluster_id, _lock: lock, _log_lock };
        if dir.file.log_begun && !dir.has_log().map_err(failed)? {
            return Err(DataDirError::LogMissing { path: dir.path });
        }
        Ok(dir)
    }

    /// Opens the directory of any stopped member. Nothing in it is changed.
    ///
    /// # Errors
    ///
    /// As [`DataDir::open`]. Also if no member has ever started with the directory.
    pub fn open_stopped(vfs: Arc<dyn Vfs>, path: &Path) -> Result<DataDir, DataDirError> {
        match DataDir::identity(vfs.as_ref(), path)? {
            Some(identity) => DataDir::open(vfs, path, &identity),
            None => Err(DataDirError::NoMemberFile(path.to_owned())),
        }
    }

    /// The files that a start needs and a running member never changes, with their contents.
    pub(super) fn fixed_files(&self) -> io::Result<Vec<(PathBuf, Vec<u8>)>> {
        let paths = self.identity_paths().into_iter();
        let read =
            |path: PathBuf| Ok(log_dir::read_id(self.vfs.as_ref(), &path)?.map(|it| (path, it)));
        paths.map(read).filter_map(Result::transpose).collect()
    }

    fn identity_paths(&self) -> Vec<PathBuf> {
        let own = [MEMBER_FILE, log_dir::ID_IN_DATA_DIR].map(|name| self.path.join(name));
        own.into_iter().chain([self.log().join(log_dir::ID_IN_LOG_DIR)]).collect()
    }

    /// Makes the files of a directory durable that an operator has just copied, before the member acknowledges anything on
    /// top of them. The engine does the same for its own files.
    pub(super) fn sync_files(&self) -> io::Result<()> {
        let (vfs, log) = (self.vfs.as_ref(), self.log());
        let mut files = self.identity_paths();
        files.push(self.state().join(CURRENT));
        files.extend(log_dir::segments(vfs, &log)?.iter().map(|name| log.join(name)));
        for file in files {
            if vfs.exists(&file)? {
                vfs.open(&file)?.sync()?;
            }
        }
        Ok(())
    }

    /// Records that the log has been created. Call this before anything in the log is acknowledged.
    pub fn mark_log_created(&mut self) -> Result<(), DataDirError> {
        if self.file.log_begun {
            return Ok(());
        }
        self.file.log_begun = true;
        self.save()
    }

    /// Records a new name for the member. Its id stays.
    pub(super) fn rename_member(&mut self, name: &str) -> Result<(), DataDirError> {
        let previous = std::mem::replace(&mut self.file.name, name.to_owned());
        tracing::warn!(
            previous,
            name,
            "--name has changed; the only member of this cluster keeps its data and takes the new name"
        );
        self.save()
    }

    fn save(&mut self) -> Result<(), DataDirError> {
        self.file.checksum = self.file.compute_checksum();
        let written = self.file.write(self.vfs.as_ref(), &self.path);
        written.map_err(|source| DataDirError::Io { path: self.path.clone(), source })
    }

    /// Handles flags that have changed since the first start. A member without Raft state has never voted or
    /// acknowledged an entry, so it adopts `identity`. Otherwise the stored identity takes precedence.
    pub fn reconcile_identity(
        &mut self,
        identity: &Identity,
        has_raft_state: bool,
    ) -> Result<(), DataDirError> {
        // `identity` has either the actual cluster id (from this file or a peer) or the one derived from the
        // flags.
        let configured = identity.cluster_id.to_string();
        let known = [Some(&self.file.cluster_id), self.file.described_cluster_id.as_ref()];
        let is_known = known.contains(&Some(&configured));
        if has_raft_state {
            if !is_known {
                tracing::warn!(
                    cluster_id = self.file.cluster_id,
                    "--initial-cluster has changed since the first start; it is ignored, and the stored \
                     membership is used"
                );
            }
            return Ok(());
        }
        if is_known && self.file.member_id == identity.member_id.to_string() {
            return Ok(());
        }
        self.file = MemberFile::new(identity, None, self.file.log_begun);
        self.cluster_id = identity.cluster_id;
        self.save()
    }

    /// The actual cluster id. In a restored cluster it differs from the id derived from the flags.
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    /// The member that `path` belongs to. `None` if no member has started with it yet.
    ///
    /// # Errors
    ///
    /// If `member.json` cannot be read.
    pub fn identity(vfs: &dyn Vfs, path: &Path) -> Result<Option<Identity>, DataDirError> {
        let bytes = match vfs.read(&path.join(MEMBER_FILE)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(DataDirError::Io { path: path.to_owned(), source }),
        };
        let file = decode(path, &bytes)?;
        let id = |text: &str| {
            u64::from_str_radix(text, 16).map_err(|error| DataDirError::Damaged {
                path: path.to_owned(),
                reason: error.to_string(),
            })
        };
        Ok(Some(Identity {
            cluster_id: ClusterId(id(&file.cluster_id)?),
            member_id: MemberId(id(&file.member_id)?),
            name: file.name,
        }))
    }

    /// Whether the member in `path` was made from a saved state. False if `member.json` cannot be read.
    pub fn is_restored(vfs: &dyn Vfs, path: &Path) -> bool {
        DataDir::restored_file(vfs, path).is_some()
    }

    /// Whether the member in `path` was restored, and may have issued fencing tokens with 16 digits since.
    pub fn may_have_long_tokens(vfs: &dyn Vfs, path: &Path) -> bool {
        DataDir::restored_file(vfs, path).is_some_and(|file| !file.has_short_tokens)
    }

    fn restored_file(vfs: &dyn Vfs, path: &Path) -> Option<MemberFile> {
        let file = decode(path, &vfs.read(&path.join(MEMBER_FILE)).ok()?).ok()?;
        file.described_cluster_id.is_some().then_some(file)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn log(&self) -> PathBuf {
        self.path.join(LOG)
    }

    pub fn state(&self) -> PathBuf {
        DataDir::state_in(&self.path)
    }

    /// As [`DataDir::state`], for the data directory `path`, which need not be open.
    pub fn state_in(path: &Path) -> PathBuf {
        path.join(STATE)
    }

    fn has_log(&self) -> io::Result<bool> {
        has_segments(self.vfs.as_ref(), &self.log())
    }
}

pub(super) fn lock(vfs: &dyn Vfs, path: &Path) -> Result<Box<dyn Lock>, DataDirError> {
    let failed = |source| DataDirError::Io { path: path.to_owned(), source };
    create_dir_durably(vfs, path).map_err(failed)?;
    let lock = vfs.lock(&path.join(LOCK_FILE)).map_err(failed)?;
    lock.ok_or_else(|| DataDirError::InUse(path.to_owned()))
}

impl MemberFile {
    pub(super) fn new(
        identity: &Identity,
        configured: Option<ClusterId>,
        log_begun: bool,
    ) -> MemberFile {
        let mut file = MemberFile {
            format: FORMAT,
            cluster_id: identity.cluster_id.to_string(),
            member_id: identity.member_id.to_string(),
            name: identity.name.clone(),
            described_cluster_id: configured.map(|id| id.to_string()),
            log_begun,
            checksum: String::new(),
            has_short_tokens: false,
        };
        file.checksum = file.compute_checksum();
        file
    }

    /// The checksum of the values, one per line in the order of the fields. White space and the order in the
    /// file do not affect it.
    fn compute_checksum(&self) -> String {
        let MemberFile { format, cluster_id, member_id, name, .. } = self;
        let log_begun = self.log_begun;
        let mut text = format!("{format}\n{cluster_id}\n{member_id}\n{name}\n{log_begun}\n");
        if let Some(configured) = &self.described_cluster_id {
            text.push_str(configured);
            text.push('\n');
        }
        format!("{:08x}", crc32fast::hash(text.as_bytes()))
    }

    pub(super) fn write(&self, vfs: &dyn Vfs, dir: &Path) -> io::Result<()> {
        replace_file(vfs, &dir.join(MEMBER_FILE), &serde_json::to_vec_pretty(self)?)
    }
}

fn decode(path: &Path, bytes: &[u8]) -> Result<MemberFile, DataDirError> {
    let damaged = |reason: String| DataDirError::Damaged { path: path.join(MEMBER_FILE), reason };
    let AnyMemberFile { format } =
        serde_json::from_slice(bytes).map_err(|error| damaged(error.to_string()))?;
    if format > FORMAT {
        return Err(DataDirError::OtherFormat { path: path.to_owned(), found: format });
    }
    if format < FORMAT {
        return Err(DataDirError::OldFormat { path: path.to_owned(), found: format });
    }
    let file: MemberFile =
        serde_json::from_slice(bytes).map_err(|error| damaged(error.to_string()))?;
    let sum = file.compute_checksum();
    if file.checksum != sum {
        return Err(damaged(format!("its checksum is {}, not {sum}", file.checksum)));
    }
    Ok(file)
}

/// Decodes the file, and checks that it belongs to `identity`. Returns the file and the cluster's own id.
fn check(
    path: &Path,
    bytes: &[u8],
    identity: &Identity,
) -> Result<(MemberFile, ClusterId), DataDirError> {
    let damaged = |reason: String| DataDirError::Damaged { path: path.join(MEMBER_FILE), reason };
    let file = decode(path, bytes)?;
    let path = path.to_owned();
    if file.name != identity.name {
        let wanted = identity.name.clone();
        return Err(DataDirError::OtherName { path, found: file.name, wanted });
    }
    match u64::from_str_radix(&file.cluster_id, 16) {
        Ok(id) => Ok((file, ClusterId(id))),
        Err(error) => Err(damaged(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::new_data_dir::NewDataDir;
    use super::*;
    use holdfast_base::vfs::{MemVfs, OsVfs, Survival};

    fn identity(name: &str, cluster: u64) -> Identity {
        Identity { cluster_id: ClusterId(cluster), member_id: MemberId(7), name: name.to_owned() }
    }

    #[test]
    fn a_data_dir_can_only_be_used_by_one_process_and_one_member() {
        let directory = tempfile::tempdir().expect("tempdir");
        let path = directory.path().join("data");
        let open = |identity: &Identity| DataDir::open(Arc::new(OsVfs), &path, identity);
        let first = open(&identity("a", 1)).expect("first start");
        let second = open(&identity("a", 1));
        assert!(matches!(second, Err(DataDirError::InUse(_))), "{second:?}");
        drop(first);
        let other = open(&identity("b", 1));
        assert!(matches!(other, Err(DataDirError::OtherName { .. })), "{other:?}");
        let longer = open(&identity("a", 2)).expect("--initial-cluster has changed");
        assert_eq!(longer.cluster_id(), ClusterId(1));
        drop(longer);
        open(&identity("a", 1)).expect("restart");
        assert_eq!(DataDir::identity(&OsVfs, &path).expect("read"), Some(identity("a", 1)));
        let unused = directory.path().join("other");
        assert_eq!(DataDir::identity(&OsVfs, &unused).expect("read"), None);
    }

    #[test]
    fn the_flags_determine_the_id_only_until_the_log_has_begun() {
        let vfs = Arc::new(MemVfs::default());
        let path = Path::new(PATH);
        let replaced = Identity { member_id: MemberId(8), ..identity("a", 1) };
        let mut dir = DataDir::open(vfs.clone(), path, &identity("a", 1)).expect("first start");
        dir.reconcile_identity(&replaced, true).expect("the stored id is kept");
        assert_eq!(DataDir::identity(vfs.as_ref(), path).expect("read"), Some(identity("a", 1)));
        dir.reconcile_identity(&replaced, false).expect("written");
        assert_eq!(DataDir::identity(vfs.as_ref(), path).expect("read"), Some(replaced));
    }

    #[test]
    fn a_restored_data_dir_has_its_own_cluster_id_and_is_unusable_until_finished() {
        let directory = tempfile::tempdir().expect("tempdir");
        let path = directory.path().join("data");
        let (configured, own) = (identity("a", 1), identity("a", 99));

        let unfinished = NewDataDir::begin(&path).expect("an absent directory");
        fs::create_dir(unfinished.state()).expect("a state");
        std::mem::forget(unfinished);
        let started = DataDir::open(Arc::new(OsVfs), &path, &configured);
        assert!(matches!(started, Err(DataDirError::InUse(_))), "{started:?}");
        let again = NewDataDir::begin(&path);
        assert!(matches!(again, Err(DataDirError::InUse(_))), "{again:?}");
        fs::remove_file(path.join(LOCK_FILE)).expect("a kill releases the lock");
        let started = DataDir::open(Arc::new(OsVfs), &path, &configured);
        assert!(matches!(started, Err(DataDirError::Unfinished(_))), "{started:?}");

        let abandoned = NewDataDir::begin(&path).expect("after a crash");
        assert!(!abandoned.state().exists());
        fs::create_dir(abandoned.state()).expect("a state");
        drop(abandoned);
        let finished = NewDataDir::begin(&path).expect("the abandoned directory is empty");
        fs::create_dir(finished.state()).expect("a state");
        fs::create_dir(finished.log()).expect("a log");
        fs::write(finished.log().join("1.log"), "a segment").expect("a segment");
        finished.finish(&own, configured.cluster_id, true).expect("finished");
        let again = NewDataDir::begin(&path);
        assert!(matches!(again, Err(DataDirError::NotEmpty(_))), "{again:?}");
        fs::write(path.join(UNFINISHED_FILE), "").expect("a power cut can restore this file");
        let opened = DataDir::open(Arc::new(OsVfs), &path, &configured).expect("started");
        assert!(!path.join(UNFINISHED_FILE).exists());
        assert_eq!(opened.cluster_id(), own.cluster_id);
        drop(opened);
        DataDir::open(Arc::new(OsVfs), &path, &own).expect("started with the cluster's own id");
    }

    const PATH: &str = "/var/data";

    fn open(vfs: &MemVfs) -> Result<DataDir, DataDirError> {
        DataDir::open(Arc::new(vfs.clone()), Path::new(PATH), &identity("a", 1))
    }

    #[test]
    fn after_a_power_cut_during_the_first_start_the_next_start_succeeds() {
        let begin = |vfs: &MemVfs| {
            let mut dir = open(vfs)?;
            vfs.create_dir_all(&dir.log()).and_then(|()| vfs.create(&dir.log().join("1.log"))).ok();
            vfs.sync_dir(&dir.log()).and_then(|()| vfs.sync_dir(dir.path())).ok();
            dir.mark_log_created()
        };
        let whole = MemVfs::default();
        begin(&whole).expect("no fault");
        for cut in 0..whole.operations() {
            for survival in [Survival::Nothing, Survival::Everything, Survival::Some(cut)] {
                let vfs = MemVfs::default();
                vfs.cut_power_after(cut);
                begin(&vfs).expect_err("a power cut");
                let left = vfs.after_power_cut(survival);
                let found = open(&left);
                found.unwrap_or_else(|error| panic!("cut at {cut}, {survival:?}: {error}"));
                let next = left.after_kill();
                begin(&next).expect("the next start");
                open(&next.after_power_cut(Survival::Nothing)).expect("and the one after");
            }
        }
    }

    #[test]
    fn a_removed_log_is_detected() {
        let vfs = MemVfs::default();
        let mut dir = open(&vfs).expect("first start");
        vfs.create_dir_all(&dir.log()).expect("a directory");
        vfs.create(&dir.log().join("1.log")).expect("a file");
        dir.mark_log_created().expect("noted");
        drop(dir);
        open(&vfs).expect("the log exists");
        vfs.remove_file(&Path::new(PATH).join("log/1.log")).expect("removed");
        let refused = open(&vfs).expect_err("without its log").to_string();
        assert!(refused.contains(PATH) && refused.contains("member replace"), "{refused}");
    }

    #[test]
    fn a_change_of_any_byte_of_the_member_file_is_detected() {
        let file = Path::new(PATH).join(MEMBER_FILE);
        let vfs = MemVfs::default();
        open(&vfs).expect("first start");
        let bytes = vfs.read(&file).expect("written");
        for at in 0..bytes.len() {
            for change in [
                |bytes: &mut Vec<u8>, at: usize| bytes[at] ^= 1 << (at % 8),
                |bytes: &mut Vec<u8>, at: usize| bytes.truncate(at),
            ] {
                vfs.tamper(&file, |content| change(content, at));
                match open(&vfs) {
                    Err(DataDirError::Damaged { path, .. }) => assert_eq!(path, file),
                    Err(DataDirError::OtherFormat { found, .. }) => assert!(found > FORMAT),
                    Err(DataDirError::OldFormat { found, .. }) => assert!(found < FORMAT),
                    // White space between the values is ignored.
                    Ok(_) => assert!(b" \n".contains(&bytes[at]), "byte {at} was not checked"),
                    Err(other) => panic!("byte {at}: {other}"),
                }
                vfs.tamper(&file, |content| content.clone_from(&bytes));
            }
        }
    }

    /// A member file of format 2. It must remain readable.
    const GOLDEN: &str = r#"{
  "format": 2,
  "cluster_id": "1",
  "member_id": "7",
  "name": "a",
  "log_begun": false,
  "checksum": "cea80b57"
}"#;

    #[test]
    fn the_member_file_of_format_2_is_read_and_written() {
        let vfs = MemVfs::default();
        open(&vfs).expect("first start");
        let file = Path::new(PATH).join(MEMBER_FILE);
        let written = String::from_utf8(vfs.read(&file).expect("written")).expect("text");
        assert_eq!(written, GOLDEN);
        vfs.tamper(&file, |bytes| *bytes = GOLDEN.replacen("2", "3", 1).into_bytes());
        let refused = open(&vfs).expect_err("a later format").to_string();
        assert!(refused.contains("format 3") && refused.contains("newer"), "{refused}");
        vfs.tamper(&file, |bytes| *bytes = GOLDEN.replacen("2", "1", 1).into_bytes());
        let refused = open(&vfs).expect_err("an earlier format").to_string();
        assert!(refused.contains("format 1") && refused.contains("snapshot"), "{refused}");
    }
}
