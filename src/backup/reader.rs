//! Reads and validates a snapshot file in the format of release 0.1.
//!
//! A file is read once, sequentially. At most one block is in memory, and no length field causes an
//! allocation larger than the file.

use std::io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom};

use super::bolt::u32_at;
use super::format::{
    BLOCK_HEADER_BYTES, FORMAT, HASH_BYTES, HEAD_BYTES, Header, MAGIC, MAX_BLOCK_BYTES,
    block_checksum, head_checksum, may_have_hash, split_pairs,
};

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("this is not a snapshot of Holdfast 0.1")]
    NotHoldfast,
    #[error(
        "the snapshot is in format {found}, but this release reads format {FORMAT}: use the release that wrote it, \
         or a newer one"
    )]
    UnsupportedFormat { found: u32 },
    #[error("the file has no hash at its end: {bytes} bytes are not a complete snapshot")]
    NoHash { bytes: u64 },
    #[error("damaged at byte {at}: {what}")]
    Damaged { at: u64, what: String },
}

/// Verifies the checksums of the header and the blocks. [`HashedFile`](super::archive::HashedFile) verifies the hash.
pub struct Reader<R> {
    input: BufReader<R>,
    /// The current offset.
    at: u64,
    /// Where the content ends: at the trailing hash, or at the end of a file without one.
    end: u64,
    pub header: Header,
}

impl<R: Read + Seek> Reader<R> {
    /// Reads the header.
    pub fn new(mut input: R) -> Result<Reader<R>, ReadError> {
        let bytes = input.seek(SeekFrom::End(0))?;
        let end = if may_have_hash(bytes) { bytes - HASH_BYTES as u64 } else { bytes };
        input.rewind()?;
        let input = BufReader::with_capacity(1 << 16, input);
        let mut reader = Reader { input, at: 0, end, header: Header::default() };
        reader.header = reader.read_header()?;
        Ok(reader)
    }

    /// Lends each pair to `visit`, and stops at its first error, which is the inner one.
    ///
    /// # Errors
    ///
    /// If the file is damaged, with the offset.
    pub fn read<E>(
        mut self,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<Result<(), E>, ReadError> {
        let (mut blocks, mut found) = (0, 0);
        loop {
            let at = self.at;
            let head = self.read_bytes(BLOCK_HEADER_BYTES)?;
            let (length, checksum) = (u32_at(&head, 0), u32_at(&head, 4));
            // The end marker carries the number of pairs.
            let payload_bytes = if length == 0 { 8 } else { length as usize };
            if payload_bytes > MAX_BLOCK_BYTES {
                return Err(damaged(at, format!("a block of {payload_bytes} bytes")));
            }
            let payload = self.read_bytes(payload_bytes)?;
            if block_checksum(blocks, length, &payload) != checksum {
                return Err(damaged(at, "a block's checksum does not match".to_owned()));
            }
            if length == 0 {
                return self.check_end(at, &payload, found).map(Ok);
            }
            let pairs = split_pairs(&payload)
                .ok_or_else(|| damaged(at, "a block is not made of pairs".to_owned()))?;
            (blocks, found) = (blocks + 1, found + pairs.len() as u64);
            if let Err(error) = pairs.into_iter().try_for_each(|(key, value)| visit(key, value)) {
                return Ok(Err(error));
            }
        }
    }

    fn read_header(&mut self) -> Result<Header, ReadError> {
        if self.end < HEAD_BYTES as u64 {
            return Err(ReadError::NotHoldfast);
        }
        let head = self.read_bytes(HEAD_BYTES)?;
        if head[..8] != MAGIC {
            return Err(ReadError::NotHoldfast);
        }
        let (format, length, checksum) = (u32_at(&head, 8), u32_at(&head, 12), u32_at(&head, 16));
        if format != FORMAT {
            return Err(ReadError::UnsupportedFormat { found: format });
        }
        if length as usize > MAX_BLOCK_BYTES {
            return Err(damaged(12, format!("a header of {length} bytes")));
        }
        let header = self.read_bytes(length as usize)?;
        if head_checksum(&head[..16], &header) != checksum {
            return Err(damaged(16, "the header's checksum does not match".to_owned()));
        }
        serde_json::from_slice(&header)
            .map_err(|error| damaged(HEAD_BYTES as u64, format!("the header: {error}")))
    }

    fn check_end(&mut self, at: u64, payload: &[u8], found: u64) -> Result<(), ReadError> {
        let pairs = u64::from_le_bytes(payload.try_into().expect("it was read with eight bytes"));
        if pairs != found {
            return Err(damaged(at, format!("found {found} pairs, expected {pairs}")));
        }
        let at = self.at;
        if self.end - at >= 512 {
            return Err(damaged(at, format!("{} bytes after the end marker", self.end - at)));
        }
        let padding = self.read_bytes((self.end - at) as usize)?;
        if padding.iter().any(|byte| *byte != 0) {
            return Err(damaged(at, "the padding is not zero".to_owned()));
        }
        Ok(())
    }

    fn read_bytes(&mut self, count: usize) -> Result<Vec<u8>, ReadError> {
        if self.end - self.at < count as u64 {
            return Err(damaged(self.end, "the file ends early".to_owned()));
        }
        let mut bytes = vec![0; count];
        match self.input.read_exact(&mut bytes) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                return Err(damaged(self.at, "the file has become shorter".to_owned()));
            }
            Err(error) => return Err(error.into()),
        }
        self.at += count as u64;
        Ok(bytes)
    }
}

fn damaged(at: u64, what: String) -> ReadError {
    ReadError::Damaged { at, what }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::super::archive::{ArchiveError, HashedFile};
    use super::super::format::tests::{encode, example};
    use super::*;
    use holdfast_base::fuzz::mutations;

    type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

    fn read(file: &[u8], check_hash: bool) -> Result<(Header, Pairs), ArchiveError> {
        if check_hash {
            let copy = tempfile::NamedTempFile::new()?;
            std::fs::write(&copy, file)?;
            HashedFile::open(copy.path(), true)?;
        }
        let (reader, mut pairs) = (Reader::new(Cursor::new(file))?, Vec::new());
        let header = reader.header.clone();
        reader.read(|key, value| {
            pairs.push((key.to_vec(), value.to_vec()));
            Ok::<_, ArchiveError>(())
        })??;
        Ok((header, pairs))
    }

    #[test]
    fn a_snapshot_round_trips() {
        let (header, blocks) = example();
        let file = encode(&header, &blocks);
        assert_eq!(read(&file, true).expect("whole"), (header.clone(), blocks.concat()));
        assert_eq!(read(&file, false).expect("whole"), (header.clone(), blocks.concat()));
        let empty = encode(&header, &[]);
        assert_eq!(read(&empty, true).expect("whole"), (header, Vec::new()));
    }

    #[test]
    fn every_changed_or_missing_byte_is_detected() {
        let (header, blocks) = example();
        let file = encode(&header, &blocks);
        for at in 0..file.len() {
            for bit in 0..8 {
                let mut damaged = file.clone();
                damaged[at] ^= 1 << bit;
                let read = read(&damaged, true);
                assert!(read.is_err(), "byte {at}, bit {bit}");
            }
        }
        for length in 0..file.len() {
            assert!(read(&file[..length], true).is_err(), "{length} bytes");
        }
        let longer = [file.as_slice(), &[0; 512]].concat();
        assert!(matches!(
            read(&longer, true),
            Err(ArchiveError::Snapshot(ReadError::Damaged { .. }))
        ));
        assert!(matches!(
            read(&longer, false),
            Err(ArchiveError::Snapshot(ReadError::Damaged { .. }))
        ));
    }

    #[test]
    fn checksums_locate_a_damaged_block_without_the_hash() {
        let (header, blocks) = example();
        let mut file = encode(&header, &blocks);
        let hash_at = file.len() - HASH_BYTES;
        file[hash_at] ^= 1;
        assert!(matches!(read(&file, true), Err(ArchiveError::WrongHash)));
        assert!(read(&file, false).is_ok());
        assert!(read(&file[..hash_at], false).is_ok(), "nor is it needed then");
        assert!(matches!(
            read(&file[..hash_at], true),
            Err(ArchiveError::Snapshot(ReadError::NoHash { .. }))
        ));

        let second = file.windows(8).position(|bytes| bytes == [9; 8]).expect("the second block");
        file[second] ^= 1;
        // Before its bytes come its head, two lengths and a key of one byte.
        let begins = second as u64 - 17;
        match read(&file, false) {
            Err(ArchiveError::Snapshot(ReadError::Damaged { at, .. })) => assert_eq!(at, begins),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn foreign_files_and_unsupported_formats_have_distinct_errors() {
        assert!(matches!(read(b"", true), Err(ArchiveError::Snapshot(ReadError::NotHoldfast))));
        assert!(matches!(
            read(&[0; 1024], true),
            Err(ArchiveError::Snapshot(ReadError::NotHoldfast))
        ));
        let (header, blocks) = example();
        let mut file = encode(&header, &blocks);
        file[8] = 2;
        assert!(matches!(
            read(&file, true),
            Err(ArchiveError::Snapshot(ReadError::UnsupportedFormat { found: 2 }))
        ));
    }

    #[test]
    fn mutations_of_files_and_of_blocks_are_refused_or_read() {
        let (header, blocks) = example();
        let file = encode(&header, &blocks);
        let payload_at = HEAD_BYTES + u32_at(&file, 12) as usize + BLOCK_HEADER_BYTES;
        let payload_bytes = u32_at(&file, payload_at - BLOCK_HEADER_BYTES) as usize;
        let payload = file[payload_at..payload_at + payload_bytes].to_vec();
        assert!(split_pairs(&payload).is_some(), "a whole block");
        let mut split = 0;
        mutations(&[file, payload], |bytes, _| {
            // Reading may fail, but must not panic.
            let _ = read(bytes, false);
            if let Some(pairs) = split_pairs(bytes) {
                split += 1;
                let size = |(key, value): &(&[u8], &[u8])| 8 + key.len() + value.len();
                assert_eq!(pairs.iter().map(size).sum::<usize>(), bytes.len());
            }
        });
        assert!(split > 0, "no block was accepted");
    }

    #[test]
    fn a_huge_length_field_allocates_nothing() {
        let (header, blocks) = example();
        let file = encode(&header, &blocks);
        let header_bytes = u32_at(&file, 12) as usize;
        for (at, length) in [(12, u32::MAX), (12, 1 << 19), (20 + header_bytes, u32::MAX)] {
            let mut file = file.clone();
            file[at..at + 4].copy_from_slice(&length.to_le_bytes());
            assert!(
                matches!(
                    read(&file, false),
                    Err(ArchiveError::Snapshot(ReadError::Damaged { .. }))
                ),
                "{at} {length}"
            );
        }
    }
}
