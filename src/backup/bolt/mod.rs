//! Reads and writes files of bbolt, etcd's storage engine.
//!
//! A file consists of pages of one size. Two *meta* pages are written alternately; the newer valid
//! one points to the root of a B+ tree. Branches point to leaves, leaves hold keys and values, and
//! a value can be a *bucket*: another tree, or a single leaf inlined in the value.
//!
//! ```text
//! page     id u64, flags u16, count u16, overflow u32; elements; keys and values. With `overflow`
//!          that many further pages belong to it
//! branch   element: pos u32, key length u32, page u64
//! leaf     element: flags u32, pos u32, key length u32, value length u32
//! meta     magic u32, version u32, page size u32, flags u32, root u64, sequence u64, freelist u64,
//!          end u64, transaction u64, FNV-64a of these
//! bucket   root u64, sequence u64; a page within the value where the root is zero
//! ```
//!
//! Numbers are little-endian; `pos` counts from the element.

mod reader;
mod writer;

pub(crate) use reader::u32_at;
pub use reader::{Bolt, BoltError};
pub use writer::{Plan, Writer};

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

const PAGE_HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_HEADER_BYTES: usize = 16;
const META_BYTES: usize = 64;

const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREELIST: u16 = 0x10;
/// A flag of a leaf's element.
const IS_BUCKET: u32 = 0x01;

fn fnv_64a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}
