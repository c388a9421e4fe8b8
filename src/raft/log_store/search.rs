//! Searches for an intact record in bytes that are not a valid sequence of records.
//!
//! After a damaged record, the next one may start at any offset. A client's value can be full of bytes that
//! look like record headers, each with a length of megabytes. So the checksum of a candidate must not be
//! computed from its bytes: a start would take hours. Instead, it is derived from the checksums of two
//! prefixes:
//!
//! ```text
//! |<--- before --->|<-- record -->|
//! |<----------- prefix ---------->|    record = (before, followed by zeros of the record's length) XOR prefix
//! ```

use std::cell::LazyCell;
use std::ops::Range;

use crc32fast::Hasher;

use super::record::{HEADER_BYTES, RecordHeader, RecordPosition};

/// The distance between stored checksums. For each candidate, fewer bytes than this are read.
const STRIDE: usize = 512;

/// Searches `bytes`, the content of segment `sequence`, for the first intact record after offset `at` that
/// was written when the bytes at `at` were already durable. Returns its offset.
pub fn record_written_after_sync_of(bytes: &[u8], sequence: u64, at: usize) -> Option<usize> {
    let end = bytes.len() - trailing_zeros(&bytes[at..]);
    // Computed on demand, because there is hardly ever a candidate.
    let checksums = LazyCell::new(|| Checksums::new(&bytes[at..]));
    // The last record may end in zeros, but cannot start with a header of zeros.
    (at + 1..end).find(|offset| {
        let Some(header) = RecordHeader::parse(&bytes[*offset..]) else { return false };
        // `synced` cannot be after the record's own offset.
        if !(at + 1..=*offset).contains(&(header.synced as usize)) {
            return false;
        }
        let covered = offset + header.checksum_start()..offset + HEADER_BYTES + header.length;
        let Ok(position) =
            u32::try_from(*offset).map(|offset| RecordPosition { segment: sequence, offset })
        else {
            return false;
        };
        covered.end <= bytes.len()
            && checksums.concat(position.checksum(), covered.start - at..covered.end - at)
                == header.checksum
    })
}

/// The number of zeros at the end of `bytes`. Compares whole pages, because most of a new segment is zero.
pub fn trailing_zeros(bytes: &[u8]) -> usize {
    const PAGE: [u8; 4096] = [0; 4096];
    let mut zeros = 0;
    for page in bytes.rchunks(PAGE.len()) {
        if *page != PAGE[..page.len()] {
            return zeros + page.iter().rev().take_while(|byte| **byte == 0).count();
        }
        zeros += page.len();
    }
    zeros
}

/// Returns the checksum of any range of the bytes in constant time.
struct Checksums<'a> {
    bytes: &'a [u8],
    /// The checksums of the first 0, [`STRIDE`], 2 * [`STRIDE`], ... bytes.
    prefixes: Vec<u32>,
}

impl<'a> Checksums<'a> {
    fn new(bytes: &'a [u8]) -> Checksums<'a> {
        let mut hasher = Hasher::new();
        let mut prefixes = vec![0];
        prefixes.extend(bytes.chunks(STRIDE).map(|chunk| {
            hasher.update(chunk);
            hasher.clone().finalize()
        }));
        Checksums { bytes, prefixes }
    }

    /// The checksum of the first `end` bytes.
    fn up_to(&self, end: usize) -> u32 {
        let mut hasher = Hasher::new_with_initial(self.prefixes[end / STRIDE]);
        hasher.update(&self.bytes[end / STRIDE * STRIDE..end]);
        hasher.finalize()
    }

    /// The checksum of data with checksum `first`, followed by the range `part` of the bytes.
    fn concat(&self, first: u32, part: Range<usize>) -> u32 {
        let mut hasher = Hasher::new_with_initial(first ^ self.up_to(part.start));
        hasher.combine(&Hasher::new_with_initial_len(0, part.len() as u64));
        hasher.finalize() ^ self.up_to(part.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_of_a_range_is_that_of_its_bytes() {
        let bytes: Vec<u8> = (0..4_000_u32).map(|n| ((n * n) >> 3) as u8).collect();
        let checksums = Checksums::new(&bytes);
        for part in [0..0, 0..4_000, 3..3, 7..512, 511..513, 512..1_024, 1_000..3_999] {
            let whole = [b"first", &bytes[part.clone()]].concat();
            let found = checksums.concat(crc32fast::hash(b"first"), part.clone());
            assert_eq!(found, crc32fast::hash(&whole), "{part:?}");
        }
    }
}
