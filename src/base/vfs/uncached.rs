//! Reads files from the disk instead of the page cache, which can hide damage until the next reboot.
//!
//! The system first writes out what it has cached for the range, so such a read returns everything that was written before.
//! A file system that cannot bypass its cache is read as usual.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::VfsFile;

/// Offset, length and buffer of a direct read must be multiples of the disk's block size.
const BLOCK_BYTES: usize = 4096;
/// Writes to the same file, such as the log's, may wait for one read.
const MAX_READ_BYTES: usize = 128 << 10;

/// Whether the disk or the file system could not deliver stored data. File systems with checksums report damage like this,
/// but so does a disk that is away for a moment.
pub fn is_unreadable(error: &io::Error) -> bool {
    #[cfg(target_os = "linux")]
    if error.raw_os_error() == Some(libc::EUCLEAN) {
        return true;
    }
    matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG))
}

/// A file that is open only for reading.
#[derive(Debug)]
pub(super) struct UncachedFile(File);

impl UncachedFile {
    pub fn open(path: &Path) -> io::Result<UncachedFile> {
        let file = File::open(path)?;
        match bypass_cache(&file, true) {
            Err(error) if error.kind() != ErrorKind::InvalidInput => Err(error),
            _ => Ok(UncachedFile(file)),
        }
    }

    fn read_blocks(&self, offset: u64, blocks: &mut [u8]) -> io::Result<usize> {
        match self.0.read_at(blocks, offset) {
            // This file system has larger blocks.
            Err(error) if error.kind() == ErrorKind::InvalidInput => {
                bypass_cache(&self.0, false)?;
                self.0.read_at(blocks, offset)
            }
            read => read,
        }
    }
}

#[cfg(not(target_vendor = "apple"))]
fn bypass_cache(file: &File, bypasses: bool) -> io::Result<()> {
    use rustix::fs::{OFlags, fcntl_setfl};
    Ok(fcntl_setfl(file, if bypasses { OFlags::DIRECT } else { OFlags::empty() })?)
}

#[cfg(target_vendor = "apple")]
fn bypass_cache(file: &File, bypasses: bool) -> io::Result<()> {
    Ok(rustix::fs::fcntl_nocache(file, bypasses)?)
}

impl VfsFile for UncachedFile {
    fn read_exact_at(&self, mut offset: u64, mut bytes: &mut [u8]) -> io::Result<()> {
        let mut buffer = vec![0; (bytes.len() + 2 * BLOCK_BYTES).min(MAX_READ_BYTES) + BLOCK_BYTES];
        let start = buffer.as_ptr().align_offset(BLOCK_BYTES);
        while !bytes.is_empty() {
            let skipped = (offset % BLOCK_BYTES as u64) as usize;
            let length = (skipped + bytes.len()).next_multiple_of(BLOCK_BYTES).min(MAX_READ_BYTES);
            let blocks = &mut buffer[start..start + length];
            let count = match self.read_blocks(offset - skipped as u64, blocks) {
                Ok(read) if read > skipped => (read - skipped).min(bytes.len()),
                Ok(_) => return Err(ErrorKind::UnexpectedEof.into()),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            let (filled, rest) = bytes.split_at_mut(count);
            filled.copy_from_slice(&blocks[skipped..skipped + count]);
            (offset, bytes) = (offset + count as u64, rest);
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(ErrorKind::ReadOnlyFilesystem.into())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(ErrorKind::ReadOnlyFilesystem.into())
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Err(ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync(&self) -> io::Result<()> {
        Err(ErrorKind::ReadOnlyFilesystem.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_range_is_read_as_it_was_written_also_without_a_sync() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let content = Vec::from_iter((0..2 * MAX_READ_BYTES + 5_000).map(|at| (at % 251) as u8));
        std::fs::write(&path, &content).unwrap();
        let (file, end) = (UncachedFile::open(&path).unwrap(), content.len());
        for range in [0..0, 0..1, 4_095..4_097, 4_096..8_192, 7..end, end - 1..end, 0..end] {
            let mut bytes = vec![0; range.len()];
            file.read_exact_at(range.start as u64, &mut bytes).unwrap();
            assert!(bytes == content[range.clone()], "{range:?}");
        }
        for offset in [end - 1, end, end + BLOCK_BYTES] {
            let beyond = file.read_exact_at(offset as u64, &mut [0; 2]).unwrap_err();
            assert_eq!(beyond.kind(), ErrorKind::UnexpectedEof);
        }
    }
}
