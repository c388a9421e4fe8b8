//! The fields of sled's compressed records.
//!
//! Numbers have eight bytes, little-endian. A byte string follows its length.

use std::io::{self, Read};

use bytes::{Buf, Bytes};
use zstd::stream::read::Decoder;

/// Reads the fields of one record. Its byte strings share one buffer.
pub struct Fields(Bytes);

impl Fields {
    pub fn new(compressed: &[u8]) -> io::Result<Fields> {
        let mut record = Vec::with_capacity(2 * compressed.len());
        Decoder::with_buffer(compressed)?.read_to_end(&mut record)?;
        Ok(Fields(record.into()))
    }

    /// Whether every field was read.
    pub fn is_at_end(&self) -> bool {
        self.0.is_empty()
    }

    pub fn number(&mut self) -> io::Result<u64> {
        Ok(self.0.try_get_u64_le()?)
    }

    pub fn bytes(&mut self) -> io::Result<Bytes> {
        match usize::try_from(self.number()?) {
            Ok(length) if length <= self.0.len() => Ok(self.0.split_to(length)),
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Reads a byte string that follows a flag for its presence.
    pub fn optional_bytes(&mut self) -> io::Result<Option<Bytes>> {
        match self.0.try_get_u8()? {
            0 => Ok(None),
            1 => self.bytes().map(Some),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}
