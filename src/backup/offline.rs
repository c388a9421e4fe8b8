//! Saves the data of a stopped member as a snapshot file. See [`holdfast_node::stopped_member`] for
//! what it includes.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::etcd;
use super::format::{Header, SavedMember};
use super::longest_ttl::LongestTtl;
use super::save::History;
use super::scratch::ScratchDir;
use super::summary::StateSummary;
use holdfast_node::stopped_member::{StoppedMember, StoppedMemberError};
use holdfast_state_machine::{Fault, Image};

#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    #[error(transparent)]
    StoppedMember(#[from] StoppedMemberError),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
}

/// What was saved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Saved {
    pub summary: StateSummary,
    /// That of the header.
    pub longest_ttl: LongestTtl,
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
    let file_error = |source| SaveError::File { path: file.to_owned(), source };
    let scratch = ScratchDir::beside(file).map_err(file_error)?;
    let saved = save_draft(data_dir, &scratch, History::Kept).await?;
    scratch.finish(file).map_err(file_error)?;
    Ok(saved)
}

/// As [`save`], into the draft of `scratch`.
pub async fn save_draft(
    data_dir: &Path,
    scratch: &ScratchDir,
    history: History,
) -> Result<Saved, SaveError> {
    let member = StoppedMember::read(data_dir, &scratch.state_copy()).await?;
    let draft = scratch.draft();
    let image = history.select(member.machine.image());
    let header = header(&member);
    let longest_ttl = LongestTtl::in_header(&header);
    write(image, header, &draft).map_err(|source| SaveError::File { path: draft, source })?;
    let StoppedMember { machine, index, term, replayed, .. } = &member;
    let summary = StateSummary::from_machine(machine);
    Ok(Saved { summary, longest_ttl, index: *index, term: *term, replayed: *replayed })
}

pub(super) fn header(member: &StoppedMember) -> Header {
    let image = member.machine.image();
    let mut header = Header {
        longest_ttl_seconds: member.machine.pause_left_seconds(),
        longest_ttl_lock: None,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: member.cluster_id.to_string(),
        revision: image.revision(),
        applied_index: member.index,
        term: member.term,
        members: member.members.iter().cloned().map(SavedMember::from).collect(),
    };
    LongestTtl::record(&mut header, &image);
    header
}

fn write(image: Image, header: Header, path: &Path) -> io::Result<()> {
    let mut file =
        BufWriter::new(File::options().write(true).create_new(true).mode(0o600).open(path)?);
    write_in_etcd_format(image, header, &mut file)?;
    file.into_inner()?.sync_all()
}

/// Writes the whole file of `image`, with its hash.
///
/// # Errors
///
/// Those of `file`, and a pair of the image that cannot be read.
pub fn write_in_etcd_format(
    mut image: Image,
    header: Header,
    file: &mut impl Write,
) -> io::Result<()> {
    let unreadable = |fault: Fault| io::Error::new(io::ErrorKind::InvalidData, fault.to_string());
    image.convert_for_backup();
    let mut planner = etcd::Encoder::plan(image.clone(), header.clone()).map_err(unreadable)?;
    let plan = loop {
        if let Some(plan) = planner.advance().map_err(unreadable)? {
            break plan;
        }
    };
    let mut encoder = etcd::Encoder::write(plan, image, header).map_err(unreadable)?;
    let mut is_done = false;
    while !is_done {
        is_done = encoder.advance().map_err(unreadable)?.is_some();
        file.write_all(&encoder.take())?;
    }
    Ok(())
}
