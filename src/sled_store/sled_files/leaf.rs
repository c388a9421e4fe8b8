//! A leaf: neighbouring pairs, compressed together in one slot.
//!
//! ```text
//! slot   content, zeros, length of the content (1, 2, 4 or 8 bytes), CRC-32 of all that, XORed with 0xaf
//! leaf   lowest key, lowest key of the next leaf if there is one, 0,
//!        number of pairs, each with key and value, two unused numbers
//! ```
//!
//! The file `slabs/SIZE` contains all slots of one size.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::damaged;
use super::fields::Fields;
use holdfast_base::vfs::Vfs;

pub const DIRECTORY: &str = "slabs";

/// The sizes of a slot and of its content for which sled writes the length over the last byte of the content, and then
/// computes the checksum. Only engine format 1 has such leaves.
pub const OVERWRITTEN: (usize, usize) = (65_536, 65_529);

/// The position of a leaf.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    pub slot_bytes: u64,
    slot: u64,
}

impl Location {
    /// Decodes a location in the metadata. The highest byte is the size class, starting at one, and the other
    /// bytes are the slot index.
    pub fn from_number(number: u64) -> Option<Location> {
        let size = u8::try_from(number >> 56).expect("eight bits are left").checked_sub(1)?;
        let slot = number & (u64::MAX >> 8);
        let slot_bytes = slot_bytes(size)?;
        // The end of the slot must be a valid file offset, too.
        (slot + 1).checked_mul(slot_bytes).map(|_| Location { slot_bytes, slot })
    }

    pub fn file(&self, dir: &Path) -> PathBuf {
        dir.join(DIRECTORY).join(self.slot_bytes.to_string())
    }

    pub fn offset(&self) -> u64 {
        self.slot * self.slot_bytes
    }
}

/// The slot sizes in order: four for each power of two, and two above 192 KiB.
pub fn slot_bytes(size: u8) -> Option<u64> {
    let size = u64::from(size);
    match size {
        0..=40 => Some((4 + size % 4) << (size / 4 + 4)),
        41..=43 => Some((size - 38) << 15),
        44..=77 => Some((3 + size % 2) << (size / 2 - 6)),
        _ => None,
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Leaf {
    pub low_key: Bytes,
    /// The lowest key of the next leaf.
    pub next: Option<Bytes>,
    /// In ascending order, from `low_key` to below `next`.
    pub pairs: Vec<(Bytes, Bytes)>,
}

impl Leaf {
    /// The leaf at `location`. If it has lost its last byte, each different leaf that a value of that byte gives.
    /// That is nearly always one.
    ///
    /// # Errors
    ///
    /// `InvalidData` if the slot does not contain a complete leaf.
    pub fn readings(vfs: &dyn Vfs, dir: &Path, location: Location) -> io::Result<Vec<Leaf>> {
        let (path, offset) = (location.file(dir), location.offset());
        let damaged = |what: &str| damaged(&path, offset, what);
        let file = match vfs.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(damaged("the file is missing"));
            }
            file => file?,
        };
        if file.len()? < offset + location.slot_bytes {
            return Err(damaged("the file ends before this leaf does"));
        }
        let length = usize::try_from(location.slot_bytes).map_err(io::Error::other)?;
        let mut slot = vec![0; length];
        file.read_exact_at(offset, &mut slot)?;
        let content = content(&slot).ok_or_else(|| damaged("a leaf has a wrong checksum"))?;
        if (length, content.len()) == OVERWRITTEN {
            let readings = Leaf::with_any_last_byte(content.to_vec());
            return Some(readings)
                .filter(|it| !it.is_empty())
                .ok_or_else(|| damaged("a leaf cannot be decoded"));
        }
        let leaf = Leaf::decode(content);
        Ok(vec![leaf.map_err(|error| damaged(&format!("a leaf cannot be decoded: {error}")))?])
    }

    fn with_any_last_byte(mut content: Vec<u8>) -> Vec<Leaf> {
        let mut readings = Vec::new();
        for byte in 0..=u8::MAX {
            *content.last_mut().expect("it fills its slot") = byte;
            readings.extend(Leaf::decode(&content).ok().filter(|leaf| !readings.contains(leaf)));
        }
        readings
    }

    /// Decodes the content of a slot.
    pub fn decode(content: &[u8]) -> io::Result<Leaf> {
        let invalid = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what);
        let mut fields = Fields::new(content)?;
        let (low_key, next) = (fields.bytes()?, fields.optional_bytes()?);
        if fields.number()? != 0 {
            return Err(invalid("its keys are prefix-compressed, which Holdfast never writes"));
        }
        let mut pairs: Vec<(Bytes, Bytes)> = Vec::new();
        for _ in 0..fields.number()? {
            let (key, value) = (fields.bytes()?, fields.bytes()?);
            let follows = pairs.last().is_none_or(|(before, _)| *before < key);
            if !follows || key < low_key || next.as_ref().is_some_and(|next| key >= *next) {
                return Err(invalid("a key is out of order"));
            }
            pairs.push((key, value));
        }
        let _memory_bytes = fields.number()?;
        let _changes = fields.number()?;
        if !fields.is_at_end() {
            return Err(invalid("unexpected bytes after the last pair"));
        }
        Ok(Leaf { low_key, next, pairs })
    }
}

/// Returns the content of a slot if its checksum is correct.
pub fn content(slot: &[u8]) -> Option<&[u8]> {
    let (summed, sum) = slot.split_last_chunk::<4>()?;
    if (crc32fast::hash(summed) ^ 0xaf).to_le_bytes() != *sum {
        return None;
    }
    let length_bytes = match slot.len() {
        0..=0xff => 1,
        0x100..=0xffff => 2,
        0x1_0000..=0xffff_ffff => 4,
        _ => 8,
    };
    let (content, length) = summed.split_at_checked(summed.len().checked_sub(length_bytes)?)?;
    let length = length.iter().rfold(0, |length, byte| length << 8 | usize::from(*byte));
    if (slot.len(), length) == OVERWRITTEN { summed.get(..length) } else { content.get(..length) }
}
