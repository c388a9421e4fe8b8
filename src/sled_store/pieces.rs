//! Stores a pair of any size as small pairs of sled, so that no leaf comes near 64 KiB.
//!
//! sled 1.0.0-alpha.124 overwrites the last byte of a leaf that compresses to exactly 65,529 bytes, and all members
//! write nearly the same leaves. So it is used only for leaves up to [`MAX_SLOT_BYTES`], whose sizes a test sweeps.
//!
//! ```text
//! stored key     the first 128 bytes of the key, with 00 FF for each 00
//!                00 00; for a longer key 00 01 and its SHA-256
//!                the number of the piece (4, big-endian)
//! stored value   that piece of the content
//! content        the value; for a longer key its length (4, big-endian), the key, and the value
//! ```
//!
//! A piece is *full* if it has [`MAX_PAIR_BYTES`] together with its stored key. All pieces but the last are full, and the
//! last never is, so it may be empty. Stored keys sort as their keys do, unless those agree in the first 128 bytes.

use std::io;

use sha2::{Digest, Sha256};

use holdfast_base::mutant;

/// sled splits a leaf when it reaches this many pairs. The number is fixed when a database is created.
pub const LEAF_FANOUT: usize = 32;
/// The last size of sled's slots below 64 KiB.
pub const MAX_SLOT_BYTES: usize = 56 << 10;
pub const MAX_PAIR_BYTES: usize = 1_800;

/// Few keys are longer, so few need a hash.
pub const ORDERED_KEY_BYTES: usize = 128;
const SHORT_KEY_END: [u8; 2] = [0, 0];
const LONG_KEY_END: [u8; 2] = [0, 1];
const ESCAPED_ZERO: [u8; 2] = [0, 0xff];
const HASH_BYTES: usize = 32;
const NUMBER_BYTES: usize = 4;
const MAX_STORED_KEY_BYTES: usize = 2 * ORDERED_KEY_BYTES + 2 + HASH_BYTES + NUMBER_BYTES;

// `sled_files/leaf.rs` has the fields of a leaf and of its slot.
const _: () = {
    let pairs = (LEAF_FANOUT - 1) * (8 + 8 + MAX_PAIR_BYTES);
    let leaf = 2 * (8 + MAX_STORED_KEY_BYTES) + 1 + 4 * 8 + pairs;
    // ZSTD_COMPRESSBOUND, for a source below 128 KiB.
    let compressed = leaf + (leaf >> 8) + (((128 << 10) - leaf) >> 11);
    assert!(compressed + 6 <= MAX_SLOT_BYTES);
};

/// The stored key of one piece.
struct StoredKey(Vec<u8>);

impl StoredKey {
    fn first(key: &[u8]) -> StoredKey {
        let mut stored = stored_prefix(key);
        if is_long(key) {
            stored.extend(LONG_KEY_END);
            stored.extend(Sha256::digest(key));
        } else {
            stored.extend(SHORT_KEY_END);
        }
        stored.extend([0; NUMBER_BYTES]);
        StoredKey(stored)
    }

    fn advance(&mut self) {
        let number = self.0.last_chunk_mut().expect("it ends with its number");
        *number = (u32::from_be_bytes(*number) + 1).to_be_bytes();
    }

    fn is_full(&self, piece: &[u8]) -> bool {
        self.0.len() + piece.len() == MAX_PAIR_BYTES
    }
}

/// The stored key of the first piece of `key`. A scan returns pairs in the order of their positions, however long their keys.
pub fn position(key: &[u8]) -> Vec<u8> {
    StoredKey::first(key).0
}

fn is_long(key: &[u8]) -> bool {
    key.len() > ORDERED_KEY_BYTES
}

/// What the stored keys of all keys with `prefix` begin with.
fn stored_prefix(prefix: &[u8]) -> Vec<u8> {
    let ordered = &prefix[..prefix.len().min(ORDERED_KEY_BYTES)];
    let mut stored = Vec::with_capacity(2 * ordered.len() + 2 + NUMBER_BYTES);
    for byte in ordered {
        match byte {
            0 => stored.extend(ESCAPED_ZERO),
            _ => stored.push(*byte),
        }
    }
    stored
}

/// Sets `key` to `value`, or removes it. `replace` does that for a stored key, and returns its former piece.
pub fn write<P: AsRef<[u8]>>(
    key: &[u8],
    value: Option<&[u8]>,
    mut replace: impl FnMut(&[u8], Option<&[u8]>) -> io::Result<Option<P>>,
) -> io::Result<()> {
    let with_key = value.filter(|_| is_long(key)).map(|value| {
        let length = u32::try_from(key.len()).expect("a key fits into an entry");
        [&length.to_be_bytes(), key, value].concat()
    });
    let (mut stored, mut rest) = (StoredKey::first(key), with_key.as_deref().or(value));
    if mutant::is("pairs-in-one-piece") {
        return replace(&stored.0, rest).map(drop);
    }
    let piece_bytes = MAX_PAIR_BYTES - stored.0.len();
    loop {
        let piece = rest.map(|rest| &rest[..rest.len().min(piece_bytes)]);
        rest = rest.and_then(|rest| rest.get(piece_bytes..));
        let former = replace(&stored.0, piece)?;
        if rest.is_none() && !former.is_some_and(|former| stored.is_full(former.as_ref())) {
            return Ok(());
        }
        stored.advance();
    }
}

/// The value of `key`. `get` returns the piece under a stored key.
pub fn read<P: AsRef<[u8]>>(
    key: &[u8],
    mut get: impl FnMut(&[u8]) -> io::Result<Option<P>>,
) -> io::Result<Option<Vec<u8>>> {
    let mut stored = StoredKey::first(key);
    let Some(mut piece) = get(&stored.0)? else { return Ok(None) };
    let mut content = piece.as_ref().to_vec();
    while stored.is_full(piece.as_ref()) {
        stored.advance();
        piece = get(&stored.0)?.ok_or_else(|| broken(&stored.0))?;
        content.extend_from_slice(piece.as_ref());
    }
    if is_long(key) {
        let (_, value) = split_content(&content).ok_or_else(|| broken(&stored.0))?;
        content.drain(..content.len() - value.len());
    }
    Ok(Some(content))
}

/// Receives a key and its value, and returns whether to continue.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> bool + 'a;

/// As [`super::Engine::scan`]. `scan_stored` does the same for stored keys and their pieces.
pub fn scan(
    prefix: &[u8],
    visit: &mut Visitor<'_>,
    scan_stored: impl FnOnce(&[u8], &mut Visitor<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let (mut joiner, mut continues) = (Joiner::default(), Ok(true));
    scan_stored(&stored_prefix(prefix), &mut |stored, piece| {
        continues =
            joiner.add(stored, piece, |key, value| !key.starts_with(prefix) || visit(key, value));
        matches!(continues, Ok(true))
    })?;
    continues?;
    joiner.expected.map_or(Ok(()), |missing| Err(broken(&missing.0)))
}

/// Puts pieces together as they arrive in order.
#[derive(Default)]
struct Joiner {
    /// The next piece, if the last one was full.
    expected: Option<StoredKey>,
    /// The pieces before that.
    content: Vec<u8>,
    /// Reused for each key.
    key: Vec<u8>,
}

impl Joiner {
    /// Passes the pair that `piece` completes to `visit`. Returns whether to continue.
    fn add(
        &mut self,
        stored: &[u8],
        piece: &[u8],
        visit: impl FnOnce(&[u8], &[u8]) -> bool,
    ) -> io::Result<bool> {
        let expected = self.expected.take();
        match &expected {
            Some(expected) if expected.0 != stored => return Err(broken(&expected.0)),
            None if !stored.ends_with(&[0; NUMBER_BYTES]) => return Err(broken(stored)),
            Some(_) => self.content.extend_from_slice(piece),
            None => self.content.clear(),
        }
        if stored.len() + piece.len() == MAX_PAIR_BYTES {
            let mut next = expected.unwrap_or_else(|| {
                self.content.extend_from_slice(piece);
                StoredKey(stored.to_vec())
            });
            next.advance();
            self.expected = Some(next);
            return Ok(true);
        }
        let content = if expected.is_some() { &self.content } else { piece };
        let pair = match unescape(stored, &mut self.key) {
            Some(SHORT_KEY_END) => Some((&self.key[..], content)),
            Some(LONG_KEY_END) => split_content(content),
            _ => None,
        };
        let (key, value) = pair.ok_or_else(|| broken(stored))?;
        Ok(visit(key, value))
    }
}

/// Sets `key` to the first bytes of the key of `stored`, and returns the two bytes that end them.
fn unescape(mut stored: &[u8], key: &mut Vec<u8>) -> Option<[u8; 2]> {
    key.clear();
    loop {
        let (plain, rest) = stored.split_at(stored.iter().position(|byte| *byte == 0)?);
        key.extend_from_slice(plain);
        match rest.split_first_chunk()? {
            (&ESCAPED_ZERO, rest) => stored = rest,
            (end, _) => return Some(*end),
        }
        key.push(0);
    }
}

/// The key and the value in the content of a long key.
fn split_content(content: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = content.split_first_chunk()?;
    rest.split_at_checked(u32::from_be_bytes(*length) as usize)
}

fn broken(stored: &[u8]) -> io::Error {
    let text = format!("the piece {} is missing or out of place", stored.escape_ascii());
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests;
