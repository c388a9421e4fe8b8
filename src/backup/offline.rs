//! Saves the data of a stopped member as a snapshot file. See [`crate::node::stopped_member`] for
//! what it includes.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use super::etcd;
use super::format::{Encoder, Header, SavedMember};
use super::save::ETCD_FORMAT_SINCE;
use super::summary::StateSummary;
use crate::machine::{Fault, Image};
use crate::node::stopped_member::{StoppedMember, StoppedMemberError};
use crate::vfs::{OsVfs, Vfs};

#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    #[error(transparent)]
    StoppedMember(#[from] StoppedMemberError),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
}

/// What was saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Saved {
    pub summary: StateSummary,
    /// The index and term of the last entry, and how many entries were replayed from the log.
    pub index: u64,
    pub term: u64,
    pub replayed: u64,
}

/// Saves the state in `data_dir` to `file`, replacing an existing one; durable on return. The data
/// directory is unchanged. The directory of `file` also needs space for a copy of the state.
///
/// # Errors
///
/// As [`StoppedMember::read`], or if a disk operation fails. No new `file` exists then.
pub async fn save(data_dir: &Path, file: &Path) -> Result<Saved, SaveError> {
    let scratch = Scratch::beside(file)?;
    let survivor = StoppedMember::read(data_dir, &scratch.0.join("state")).await?;
    let draft = scratch.0.join("file");
    write(&survivor, &draft).map_err(|source| SaveError::File { path: draft.clone(), source })?;
    let named = fs::rename(&draft, file)
        .and_then(|()| OsVfs.sync_dir(file.parent().unwrap_or(Path::new(""))));
    named.map_err(|source| SaveError::File { path: file.to_owned(), source })?;
    let StoppedMember { machine, index, term, replayed, .. } = &survivor;
    let summary = StateSummary::of(machine);
    Ok(Saved { summary, index: *index, term: *term, replayed: *replayed })
}

fn write(survivor: &StoppedMember, path: &Path) -> io::Result<()> {
    let image = survivor.machine.image();
    let header = Header {
        release: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: survivor.cluster_id.to_string(),
        revision: image.revision(),
        applied_index: survivor.index,
        term: survivor.term,
        members: survivor.members.iter().cloned().map(SavedMember::from).collect(),
    };
    let mut file = BufWriter::new(File::create_new(path)?);
    if survivor.machine.version().number >= ETCD_FORMAT_SINCE {
        write_in_etcd_format(image, header, &mut file)?;
        return file.into_inner()?.sync_all();
    }
    let (mut encoder, bytes) = Encoder::begin(&header);
    file.write_all(&bytes)?;
    for chunk in image {
        file.write_all(&encoder.block(&chunk))?;
    }
    file.write_all(&encoder.end())?;
    file.into_inner()?.sync_all()
}

fn write_in_etcd_format(image: Image, header: Header, file: &mut impl Write) -> io::Result<()> {
    let unreadable = |fault: Fault| io::Error::new(io::ErrorKind::InvalidData, fault.to_string());
    let mut planning = etcd::Encoder::plan(image.clone(), header.clone()).map_err(unreadable)?;
    let plan = loop {
        if let Some(plan) = planning.advance().map_err(unreadable)? {
            break plan;
        }
    };
    let mut encoder = etcd::Encoder::write(plan, image, header).map_err(unreadable)?;
    let mut is_whole = false;
    while !is_whole {
        is_whole = encoder.advance().map_err(unreadable)?.is_some();
        file.write_all(&encoder.take())?;
    }
    Ok(())
}

/// A directory for unfinished output, removed on drop.
struct Scratch(PathBuf);

impl Scratch {
    fn beside(file: &Path) -> Result<Scratch, SaveError> {
        let mut path = OsString::from(file);
        path.push(".unfinished");
        let path = PathBuf::from(path);
        match fs::create_dir(&path) {
            Ok(()) => Ok(Scratch(path)),
            Err(source) => Err(SaveError::File { path, source }),
        }
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // If this fails, the next save fails with an error that names the directory.
        let _ = fs::remove_dir_all(&self.0);
    }
}
