//! A file with the state of a cluster, in any format that can be restored: a snapshot of Holdfast or etcd, or the
//! `db` of an etcd member.

use std::fs::{File, TryLockError};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::Path;

use sha2::{Digest, Sha256};

use super::bolt::BoltError;
use super::etcd::{EtcdError, EtcdFile};
use super::format::{HASH_BYTES, Header, MAGIC, may_have_hash};
use super::reader::{ReadError, Reader};
use holdfast_state_machine::{Fault, Pair, stored_incarnation};

#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Snapshot(#[from] ReadError),
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    #[error(transparent)]
    Bolt(#[from] BoltError),
    #[error(transparent)]
    State(#[from] Fault),
    #[error("the content does not match the trailing hash: the file is damaged; use another copy")]
    WrongHash,
    #[error(
        "the hash at the end is missing: the file is truncated or has extra bytes; use another copy, or restore it unchecked with --skip-hash-check"
    )]
    MissingHash,
    #[error("a running etcd has this file open: stop it first, or use `etcdctl snapshot save`")]
    InUse,
}

/// An open file, which can be read any number of times.
pub struct Archive {
    format: Format,
    hash_checked: bool,
    /// The SHA-256 of the file without its trailing hash.
    content_hash: [u8; HASH_BYTES],
}

enum Format {
    /// The format of release 0.1, and of clusters that still have members of that release.
    Snapshot {
        file: File,
        header: Header,
    },
    Etcd(Box<EtcdFile<File>>),
}

/// A file whose hash is checked, and whose state is not read yet.
pub(super) struct HashedFile {
    pub file: File,
    /// The size without the trailing hash.
    pub content_bytes: u64,
    pub has_hash: bool,
    /// Only a file in the format of release 0.1 begins with its header.
    pub header: Option<Header>,
    content_hash: [u8; HASH_BYTES],
}

impl HashedFile {
    /// With `check_hash`, refuses a hash that does not match. A file in etcd's format may have none.
    pub fn open(path: &Path, check_hash: bool) -> Result<HashedFile, ArchiveError> {
        let mut file = super::unpack::open(path)?;
        // etcd locks its db. Other errors mean a file system without locks, on which etcd cannot run.
        if let Err(TryLockError::WouldBlock) = file.try_lock_shared() {
            return Err(ArchiveError::InUse);
        }
        let bytes = file.metadata()?.len();
        let mut magic = Vec::new();
        (&mut file).take(MAGIC.len() as u64).read_to_end(&mut magic)?;
        let header = if magic == MAGIC { Some(Reader::new(&mut file)?.header) } else { None };
        let has_hash = may_have_hash(bytes);
        if header.is_some() && check_hash && !has_hash {
            return Err(ReadError::NoHash { bytes }.into());
        }
        let content_bytes = if has_hash { bytes - HASH_BYTES as u64 } else { bytes };
        let (content_hash, stored_hash) = hash(&mut file, content_bytes)?;
        if has_hash && check_hash && stored_hash != content_hash {
            if header.is_some() {
                // The block checksums may locate the damage, which gives a better error.
                read_snapshot(&mut file, |_, _| Ok::<(), ArchiveError>(()))?;
            }
            return Err(ArchiveError::WrongHash);
        }
        Ok(HashedFile { file, content_bytes, has_hash, header, content_hash })
    }
}

impl Archive {
    /// Opens `path` and checks its hash, unless `check_hash` is false.
    ///
    /// # Errors
    ///
    /// If the file is damaged or has an unknown format.
    pub fn open(path: &Path, check_hash: bool) -> Result<Archive, ArchiveError> {
        let HashedFile { file, content_bytes, has_hash, header, content_hash } =
            HashedFile::open(path, check_hash)?;
        let format = match header {
            Some(header) => Format::Snapshot { file, header },
            None => {
                let file = EtcdFile::open(file, content_bytes)?;
                // Only the db of an etcd member comes without a hash.
                if check_hash && !has_hash && !file.is_member_db() {
                    return Err(ArchiveError::MissingHash);
                }
                Format::Etcd(Box::new(file))
            }
        };
        Ok(Archive { format, hash_checked: has_hash && check_hash, content_hash })
    }

    pub fn header(&self) -> &Header {
        match &self.format {
            Format::Snapshot { header, .. } => header,
            Format::Etcd(file) => file.header(),
        }
    }

    pub fn content_hash(&self) -> &[u8; HASH_BYTES] {
        &self.content_hash
    }

    pub fn is_hash_checked(&self) -> bool {
        self.hash_checked
    }

    /// Whether etcd has written the file, or has changed it.
    pub fn is_from_etcd(&self) -> bool {
        matches!(&self.format, Format::Etcd(file) if !file.is_from_holdfast())
    }

    /// How many keys refer to a lease that does not exist. They are read as keys without a lease.
    pub fn orphans(&self) -> usize {
        match &self.format {
            Format::Snapshot { .. } => 0,
            Format::Etcd(file) => file.orphans(),
        }
    }

    /// Calls `visit` with each key-value pair of the state, and stops at the first error. The tables come first,
    /// then the records in revision order. The metadata pair (`StateMeta`) may be the last of the tables.
    ///
    /// # Errors
    ///
    /// If `visit` fails or the file is damaged.
    pub fn read<E: From<ArchiveError>>(
        &mut self,
        mut visit: impl FnMut(Pair) -> Result<(), E>,
    ) -> Result<(), E> {
        match &mut self.format {
            Format::Snapshot { file, .. } => {
                read_snapshot(file, |key, value| visit((key.to_vec(), value.to_vec())))
            }
            Format::Etcd(file) => {
                file.read(|pair| visit(pair).map_err(Stop)).map_err(|Stop(error)| error)
            }
        }
    }
}

/// The cluster that has saved the file `path`, as `ID-INCARNATION`. `None` if the file is damaged or has no incarnation.
pub fn cluster_name(path: &Path) -> Option<String> {
    let (id, member) = super::verify::origin(path).ok()?;
    Some(format!("{id}-{}", stored_incarnation(&member?)?))
}

/// The error of a caller of [`Archive::read`], into which those of etcd's format convert.
struct Stop<E>(E);

impl<E: From<ArchiveError>> From<EtcdError> for Stop<E> {
    fn from(error: EtcdError) -> Stop<E> {
        Stop(ArchiveError::from(error).into())
    }
}

impl<E: From<ArchiveError>> From<BoltError> for Stop<E> {
    fn from(error: BoltError) -> Stop<E> {
        EtcdError::from(error).into()
    }
}

pub(super) fn read_snapshot<E: From<ArchiveError>>(
    file: &mut File,
    visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
) -> Result<(), E> {
    Reader::new(file).and_then(|reader| reader.read(visit)).map_err(ArchiveError::from)?
}

/// Returns the SHA-256 of the first `bytes`, and the hash stored after them, padded with zeros.
fn hash(file: &mut File, bytes: u64) -> io::Result<([u8; HASH_BYTES], [u8; HASH_BYTES])> {
    file.rewind()?;
    let mut hash = Sha256::new();
    let mut content = BufReader::with_capacity(1 << 16, &mut *file).take(bytes);
    while let read @ 1.. = content.fill_buf().inspect(|part| hash.update(part))?.len() {
        content.consume(read);
    }
    file.seek(SeekFrom::Start(bytes))?;
    let mut rest = Vec::new();
    file.take(HASH_BYTES as u64).read_to_end(&mut rest)?;
    let mut stored_hash = [0; HASH_BYTES];
    stored_hash[..rest.len()].copy_from_slice(&rest);
    Ok((hash.finalize().into(), stored_hash))
}
