//! The fields of sled's compressed records.
//!
//! Numbers have eight bytes, little-endian. A byte string follows its length.

use std::io::{self, BufRead, BufReader, Read};

use zstd::stream::read::Decoder;

/// The size limit of a key or value. Proposals, which contain both, are much smaller.
const MAX_BYTES: u64 = 128 << 20;

/// Reads the fields of one record. Decompresses only as much as is read.
pub struct Fields<'a>(BufReader<Decoder<'static, BufReader<&'a [u8]>>>);

impl<'a> Fields<'a> {
    pub fn new(compressed: &'a [u8]) -> io::Result<Fields<'a>> {
        Ok(Fields(BufReader::new(Decoder::new(compressed)?)))
    }

    /// Whether every field was read.
    pub fn is_at_end(&mut self) -> io::Result<bool> {
        Ok(self.0.fill_buf()?.is_empty())
    }

    pub fn number(&mut self) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.0.read_exact(&mut bytes)?;
        Ok(u64::from_le_bytes(bytes))
    }

    pub fn bytes(&mut self) -> io::Result<Vec<u8>> {
        let length = self.number()?;
        let mut bytes = Vec::new();
        // Allocates memory only for bytes that exist, whatever the length field says.
        self.0.by_ref().take(length.min(MAX_BYTES)).read_to_end(&mut bytes)?;
        if bytes.len() as u64 != length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(bytes)
    }

    /// Reads a byte string that follows a flag for its presence.
    pub fn optional_bytes(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut is_present = [0];
        self.0.read_exact(&mut is_present)?;
        match is_present {
            [0] => Ok(None),
            [1] => self.bytes().map(Some),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}
