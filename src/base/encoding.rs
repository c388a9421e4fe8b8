//! The encoding of entries and stored values: a format byte, and then bincode with variable-length integers.
//!
//! Callers that store or send the bytes add a checksum. Decoding unknown bytes returns an error and never panics.

use bincode::config::{Configuration, Limit};
use bincode::enc::write::SizeWriter;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The first format of each type.
pub const FORMAT: u8 = 1;

/// The largest entry or stored value. This also limits how much memory a corrupt length can make decoding
/// allocate.
pub const MAX_VALUE_BYTES: usize = 64 * 1024 * 1024;

fn config()
-> Configuration<bincode::config::LittleEndian, bincode::config::Varint, Limit<MAX_VALUE_BYTES>> {
    bincode::config::standard().with_limit()
}

pub fn encode(value: &impl Serialize, expected_bytes: usize) -> Vec<u8> {
    encode_as(FORMAT, value, expected_bytes)
}

pub fn encode_as(format: u8, value: &impl Serialize, expected_bytes: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + expected_bytes);
    append_as(format, value, &mut bytes);
    bytes
}

/// Encodes `value` into a buffer of exactly its size.
pub fn encode_exactly(format: u8, value: &impl Serialize) -> Bytes {
    encode_as(format, value, encoded_bytes(value)).into()
}

/// The size of the encoding of `value`, without a format byte.
pub fn encoded_bytes(value: &impl Serialize) -> usize {
    let mut size = SizeWriter::default();
    bincode::serde::encode_into_writer(value, &mut size, config()).expect("counting never fails");
    size.bytes_written
}

/// Passes the encoding of `value`, without a format byte, to `receive` in pieces.
pub fn encode_in_pieces(value: &impl Serialize, receive: impl FnMut(&[u8])) {
    struct Pieces<F>(F);

    impl<F: FnMut(&[u8])> bincode::enc::write::Writer for Pieces<F> {
        fn write(&mut self, bytes: &[u8]) -> Result<(), bincode::error::EncodeError> {
            (self.0)(bytes);
            Ok(())
        }
    }

    bincode::serde::encode_into_writer(value, Pieces(receive), config()).expect("it cannot fail");
}

pub fn append(value: &impl Serialize, bytes: &mut Vec<u8>) {
    append_as(FORMAT, value, bytes);
}

pub fn append_as(format: u8, value: &impl Serialize, bytes: &mut Vec<u8>) {
    bytes.push(format);
    bincode::serde::encode_into_std_write(value, bytes, config())
        .expect("encoding these types into memory cannot fail");
}

pub fn decode<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, String> {
    decode_as(FORMAT, bytes)
}

pub fn decode_as<'de, T: Deserialize<'de>>(format: u8, bytes: &'de [u8]) -> Result<T, String> {
    let body = match bytes.split_first() {
        Some((found, body)) if *found == format => body,
        Some((format, _)) => {
            return Err(format!("a later release of Holdfast has written it, in format {format}"));
        }
        None => return Err("no bytes".into()),
    };
    let (value, used) = bincode::serde::borrow_decode_from_slice(body, config())
        .map_err(|error| error.to_string())?;
    if used == body.len() {
        Ok(value)
    } else {
        Err(format!("{} bytes too many", body.len() - used))
    }
}

/// Decodes only the first fields of a value whose format was checked before.
pub fn decode_start<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Option<T> {
    let (start, _) = bincode::serde::borrow_decode_from_slice(bytes.get(1..)?, config()).ok()?;
    Some(start)
}
