//! Reads the files of an earlier run, and distinguishes torn writes from damage.
//!
//! A crash can leave any mixture of written and unwritten pages at the end of the last segment, back to the
//! last sync. These records were never acknowledged, so they are cut off. Any other unreadable record was
//! acknowledged. This member may have voted or confirmed entries with it, so it must not continue without it.
//! The `synced` offset of each record distinguishes the two cases, see [`super::record`].

use std::collections::VecDeque;
use std::io;
use std::path::Path;

use super::contents::{Contents, Location, LogMeta};
use super::record::{Checkpoint, Frame, Record, RecordPosition};
use super::search::{record_written_after_sync_of, trailing_zeros};
use super::segment::{self, Header, Segment, SegmentId};
use super::writer::Tail;
use holdfast_base::vfs::{REPLACE_MEMBER, Vfs, create_dir_durably};

/// The result of replaying all files.
pub struct Recovered {
    pub contents: Contents,
    /// `None` for a new log. The last segment does not count as durable, because after a crash of the process
    /// alone, its last records may only be in the page cache.
    pub tail: Option<Tail>,
}

/// Replays the log in `dir`, creating the directory if it is missing.
///
/// Removes drafts of segments, cuts off a torn end, and rewrites the records that the last sync may not have
/// covered. All other files stay unchanged.
///
/// # Errors
///
/// `InvalidData` with file and offset if an acknowledged record is damaged or missing, or if a segment has
/// another format.
pub fn recover(vfs: &dyn Vfs, dir: &Path, cache_limit_bytes: usize) -> io::Result<Recovered> {
    create_dir_durably(vfs, dir)?;
    let ids = segment_ids(vfs, dir)?;
    // The directory entries may only be in memory, like the records.
    vfs.sync_dir(dir)?;

    let mut contents = Contents::new(LogMeta::default(), cache_limit_bytes);
    let mut segments = VecDeque::new();
    let mut end = 0;
    let mut capacity = 0;
    for (at, id) in ids.iter().enumerate() {
        let path = dir.join(id.file_name());
        if at > 0 && ids[at - 1].sequence + 1 != id.sequence {
            let missing = ids[at - 1].sequence + 1;
            return Err(damage(&path, 0, &format!("segment {missing} before it is missing")));
        }
        let bytes = vfs.read(&path)?;
        let file = vfs.open(&path)?;
        let mut segment = Segment { id: *id, path, file, max_index: None };
        let mut replay = Replay {
            contents: &mut contents,
            segment: &mut segment,
            bytes: &bytes,
            previous_end: (at > 0).then_some(end),
            cache_limit_bytes,
        };
        let is_last = at + 1 == ids.len();
        let offsets = replay.run(is_last)?;
        end = offsets.end as u64;
        if is_last {
            capacity = repair_end(&segment, &bytes, &offsets)?;
        }
        segments.push_back(segment);
    }

    let complete = ids.first().is_none_or(|oldest| oldest.sequence == 1);
    if let (false, Some(missing)) = (complete, contents.first_missing()) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!(
                "{}: entries from {missing} to {} are neither purged nor in any file; {REPLACE_MEMBER}",
                dir.display(),
                contents.first_index() - 1,
            ),
        ));
    }
    let tail =
        (!segments.is_empty()).then_some(Tail { segments, end, synced: 0, capacity, zeroed: end });
    Ok(Recovered { contents, tail })
}

/// Replays `bytes`, the content of a segment that has no torn end, and changes no file. Returns the end of its records.
/// `previous_end` is that of the segment before it, which `contents` must continue.
pub fn replay_complete(
    contents: &mut Contents,
    segment: &mut Segment,
    bytes: &[u8],
    previous_end: Option<u64>,
) -> io::Result<u64> {
    let mut replay = Replay { contents, segment, bytes, previous_end, cache_limit_bytes: 0 };
    Ok(replay.run(false)?.end as u64)
}

/// The offset up to which a segment is known to be durable, and the end of its records.
struct ReplayOffsets {
    synced: usize,
    end: usize,
}

/// Prepares the end of the last segment for new records. The writer makes this durable with the sync before
/// its first write. Returns the length of the file.
fn repair_end(segment: &Segment, bytes: &[u8], offsets: &ReplayOffsets) -> io::Result<u64> {
    let torn = bytes.len() - trailing_zeros(&bytes[offsets.end..]);
    if torn > offsets.end {
        tracing::warn!(
            file = %segment.path.display(),
            offset = offsets.end,
            "cutting off a torn write at the end of the raft log; it was never acknowledged"
        );
        // Overwrite with zeros, because after a later crash, parts of the torn write could follow new
        // records. Do not shorten the file at any moment: a short file counts as damaged.
        segment.file.write_at(offsets.end as u64, &vec![0; torn - offsets.end])?;
    }
    // If the last sync failed, the system may have these bytes in memory, consider them written, and never
    // write them. Another sync would not help, but writing them again does.
    segment.file.write_at(offsets.synced as u64, &bytes[offsets.synced..offsets.end])?;
    Ok(bytes.len() as u64)
}

struct Replay<'a> {
    contents: &'a mut Contents,
    segment: &'a mut Segment,
    bytes: &'a [u8],
    /// `None` for the oldest segment.
    previous_end: Option<u64>,
    cache_limit_bytes: usize,
}

impl Replay<'_> {
    /// Replays the segment's records.
    fn run(&mut self, is_last: bool) -> io::Result<ReplayOffsets> {
        match Header::parse(self.bytes) {
            Header::Valid { id, length } if id == self.segment.id => {
                let found = self.bytes.len();
                if (found as u64) < length {
                    let what = format!("the file ends there, it was {length} bytes long");
                    return Err(self.damage(found, &what));
                }
            }
            Header::Valid { .. } => {
                return Err(self.damage(0, "the header belongs to another file"));
            }
            Header::Other { version } => return Err(self.version_error(version)),
            Header::Damaged => return Err(self.damage(0, "the header is damaged")),
        }
        let mut at = segment::HEADER_BYTES;
        let mut synced = 0;
        while let Some(frame) = self.frame(at) {
            synced = frame.synced as usize;
            let record = frame.decode().map_err(|error| match error.kind() {
                io::ErrorKind::Unsupported => self.unknown_kind_error(at, &error),
                _ => self.damage(at, &format!("{error}, although the checksum is valid")),
            })?;
            let length = frame.len();
            self.replay(at, length, record)?;
            at += length;
        }
        if at == segment::HEADER_BYTES {
            return Err(self.damage(at, "the checkpoint is damaged"));
        }
        if is_last {
            self.check_torn(at)?;
        } else if !is_zero(&self.bytes[at..]) {
            return Err(self.damage(at, "a durable record is damaged"));
        }
        Ok(ReplayOffsets { synced, end: at })
    }

    fn replay(&mut self, at: usize, length: usize, record: Record) -> io::Result<()> {
        let is_first = at == segment::HEADER_BYTES;
        if is_first != matches!(record, Record::Checkpoint(_)) {
            return Err(self.damage(at, "a checkpoint is at the wrong place, or missing"));
        }
        match record {
            Record::Entry(entry) => {
                let index = entry.log_id.index;
                let location = Location {
                    segment: self.segment.id.sequence,
                    offset: at as u32,
                    length: length as u32,
                };
                let result = self.contents.append_recovered(entry, location);
                result.map_err(|e| self.damage(at, &e.to_string()))?;
                self.segment.max_index = self.segment.max_index.max(Some(index));
            }
            Record::Vote(vote) => self.contents.set_vote(vote),
            Record::Committed(committed) => self.contents.set_committed(committed),
            Record::Truncate(after) => {
                self.contents.truncate_after(after);
            }
            Record::Purge(upto) => {
                self.contents.purge(upto);
            }
            Record::Checkpoint(Checkpoint { meta, previous_end }) => match self.previous_end {
                None => *self.contents = Contents::new(meta, self.cache_limit_bytes),
                Some(end) if end != previous_end || *self.contents.meta() != meta => {
                    let what = format!(
                        "the segment before it ends at offset {end} with {}, but this one continues \
                         from offset {previous_end} with {meta}",
                        self.contents.meta(),
                    );
                    return Err(self.damage(at, &what));
                }
                Some(_) => {}
            },
            Record::Seal => {}
        }
        Ok(())
    }

    /// Checks that the end of the last segment, from `at` on, can be the result of a crash.
    fn check_torn(&self, at: usize) -> io::Result<()> {
        match record_written_after_sync_of(self.bytes, self.segment.id.sequence, at) {
            Some(later) => Err(self.damage(
                at,
                &format!(
                    "a record is damaged, and this is not a torn write: the record at offset {later} was \
                     written after this one was durable"
                ),
            )),
            None => Ok(()),
        }
    }

    fn frame(&self, at: usize) -> Option<Frame<'_>> {
        frame_at(self.bytes, self.segment.id.sequence, at)
    }

    fn damage(&self, offset: usize, what: &str) -> io::Error {
        damage(&self.segment.path, offset, what)
    }

    /// The record at `offset` is intact, but its kind is unknown to this release.
    fn unknown_kind_error(&self, offset: usize, what: &io::Error) -> io::Error {
        let path = self.segment.path.display();
        let text = format!(
            "{path}: offset {offset}: {what}; a later release of Holdfast has written it: start that one"
        );
        io::Error::new(io::ErrorKind::InvalidData, text)
    }

    fn version_error(&self, version: u32) -> io::Error {
        let newer = if version > segment::VERSION { ", or a later one" } else { "" };
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!(
                "{}: format version {version}, this release reads version {}; start the release \
                 that wrote it{newer}",
                self.segment.path.display(),
                segment::VERSION
            ),
        )
    }
}

pub fn damage(path: &Path, offset: usize, what: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("{}: damaged at offset {offset}: {what}; {REPLACE_MEMBER}", path.display()),
    )
}

/// The segments in `dir`, in order. Removes drafts, because they contain nothing acknowledged.
fn segment_ids(vfs: &dyn Vfs, dir: &Path) -> io::Result<Vec<SegmentId>> {
    let mut ids = Vec::new();
    for name in vfs.list(dir)? {
        if SegmentId::is_draft_name(&name) {
            tracing::warn!(dir = %dir.display(), name, "removing an unfinished log segment");
            vfs.remove_file(&dir.join(&name))?;
            continue;
        }
        match SegmentId::from_file_name(&name) {
            Some(id) => ids.push(id),
            None => {
                tracing::warn!(dir = %dir.display(), name, "ignoring a file that is not a log segment")
            }
        }
    }
    ids.sort();
    Ok(ids)
}

fn frame_at(bytes: &[u8], sequence: u64, at: usize) -> Option<Frame<'_>> {
    let offset = u32::try_from(at).ok()?;
    Frame::parse(bytes.get(at..)?, RecordPosition { segment: sequence, offset })
}

fn is_zero(bytes: &[u8]) -> bool {
    trailing_zeros(bytes) == bytes.len()
}
