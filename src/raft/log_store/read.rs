//! Reads entries that are no longer in the cache from their files.

use std::collections::BTreeMap;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use super::contents::Location;
use super::record::{Frame, Record, RecordPosition};
use crate::types::LogEntry;
use holdfast_base::vfs::VfsFile;

/// Adjacent records are read together, up to this size.
const READ_BYTES: u32 = 1 << 20;

/// Segment files by sequence number.
pub type Files = BTreeMap<u64, Arc<dyn VfsFile>>;

/// Reads the entries at `located`, which are in the order of their indexes.
///
/// # Errors
///
/// `InvalidData` if a record is no longer what was written.
pub fn fetch(located: &[(u64, Location)], files: &Files) -> io::Result<Vec<LogEntry>> {
    let mut entries = Vec::with_capacity(located.len());
    let mut rest = located;
    while let Some((_, first)) = rest.first() {
        // Within a segment, later entries have higher offsets. Truncated records may lie between them.
        let end_of = |location: &Location| location.offset + location.length;
        let together = rest.iter().take_while(|(_, next)| {
            next.segment == first.segment && end_of(next) - first.offset <= READ_BYTES
        });
        let (run, others) = rest.split_at(together.count().max(1));
        let end = run.last().map_or(0, |(_, last)| end_of(last));
        let mut bytes = vec![0; (end - first.offset) as usize];
        let file = files.get(&first.segment).ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::NotFound,
                format!("log segment {:010} is not open", first.segment),
            )
        })?;
        file.read_exact_at(u64::from(first.offset), &mut bytes)?;
        for (index, location) in run {
            let record = &bytes[(location.offset - first.offset) as usize..];
            entries.push(decode(record, *location, *index)?);
        }
        rest = others;
    }
    Ok(entries)
}

fn decode(bytes: &[u8], location: Location, index: u64) -> io::Result<LogEntry> {
    let position = RecordPosition { segment: location.segment, offset: location.offset };
    match Frame::parse(bytes, position).map(|frame| frame.decode()).transpose()? {
        Some(Record::Entry(entry)) if entry.log_id.index == index => Ok(entry),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!(
                "log segment {:010} is damaged at offset {}: entry {index} was intact when it \
                 was written, and cannot be read any more",
                location.segment, location.offset
            ),
        )),
    }
}

/// `range` as the first index and the one after the last.
pub fn bounds(range: impl RangeBounds<u64>) -> (u64, u64) {
    let begin = match range.start_bound() {
        Bound::Included(begin) => *begin,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (begin, end)
}
