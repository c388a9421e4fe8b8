//! Reads a file of bbolt.
//!
//! The file is untrusted, and pages have no checksum. Each page is read at most once, so a cycle is
//! detected. The pairs of a page must fit into it side by side, so no more is read than the file holds.
//!
//! One page with its overflow is in memory at a time, and one bit for each page of the file: 32 KiB for a GiB.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};

use bytes::Bytes;

use super::{
    BRANCH, BUCKET_HEADER_BYTES, ELEMENT_BYTES, IS_BUCKET, LEAF, MAGIC, META, META_BYTES,
    PAGE_HEADER_BYTES, VERSION, fnv_64a,
};

const PAGE_SIZE_EXPONENTS: std::ops::RangeInclusive<u32> = 9..=16;

#[derive(Debug, thiserror::Error)]
pub enum BoltError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("this is neither a snapshot of Holdfast or etcd nor a member's db")]
    NotBolt,
    #[error("damaged in page {page}: {what}")]
    Damaged { page: u64, what: &'static str },
}

/// An open file.
pub struct Bolt<R> {
    file: R,
    page_bytes: u64,
    /// The number of pages in the file.
    pages: u64,
    transaction: u64,
    is_whole_database: bool,
    /// A bitmap of the pages that were read.
    visited: Vec<u64>,
    buckets: BTreeMap<Vec<u8>, Bucket>,
}

/// Where the pairs of a bucket are.
#[derive(Debug, Clone)]
enum Bucket {
    Tree(u64),
    /// An inline leaf, and the number of the page that contains it.
    Inline(Bytes, u64),
}

/// A key-value pair in a leaf page.
struct Element<'a> {
    is_bucket: bool,
    key: &'a [u8],
    value: Bytes,
}

impl<R: Read + Seek> Bolt<R> {
    /// Opens the first `bytes` of `file`.
    ///
    /// # Errors
    ///
    /// If this is not a bbolt file, or its root bucket is damaged.
    pub fn open(mut file: R, bytes: u64) -> Result<Bolt<R>, BoltError> {
        let (meta, older) = metas(&mut file, bytes)?;
        let page_bytes = u64::from(meta.page_bytes);
        let pages = bytes / page_bytes;
        let words = usize::try_from(pages.div_ceil(64)).map_err(io::Error::other)?;
        let (visited, buckets) = (vec![0; words], BTreeMap::new());
        let transaction = meta.transaction;
        // bbolt's copy of a transaction has its meta twice, the second with a lower number, and ends with its
        // last page. A database that is in use has grown beyond that page, or has changed its root.
        let is_copy = pages == meta.end
            && older.is_some_and(|it| it.root == meta.root && it.offset > meta.offset);
        let is_whole_database = bytes.is_multiple_of(page_bytes) && pages >= meta.end && !is_copy;
        let mut bolt =
            Bolt { file, page_bytes, pages, transaction, is_whole_database, visited, buckets };
        let mut buckets = BTreeMap::new();
        bolt.walk_tree(meta.root, &mut |page, element| {
            if !element.is_bucket {
                return Err(damaged(page, "a pair is outside of all buckets"));
            }
            match buckets.insert(element.key.to_vec(), parse_bucket(page, &element.value)?) {
                Some(_) => Err(damaged(page, "two buckets have the same name")),
                None => Ok(()),
            }
        })?;
        bolt.buckets = buckets;
        Ok(bolt)
    }

    /// How many transactions have written to the file.
    pub fn transaction(&self) -> u64 {
        self.transaction
    }

    /// Whether this is the file that bbolt works on, with all its pages, rather than a snapshot or a part.
    pub(crate) fn is_whole_database(&self) -> bool {
        self.is_whole_database
    }

    pub fn has_bucket(&self, name: &[u8]) -> bool {
        self.buckets.contains_key(name)
    }

    /// Calls `visit` with each pair of the top-level bucket `name`, in key order, until it fails. A
    /// missing bucket counts as empty. Each bucket can be read once.
    ///
    /// # Errors
    ///
    /// If `visit` fails or the file is damaged. A bucket within the bucket counts as damage, because etcd has none.
    pub fn read_bucket<E: From<BoltError>>(
        &mut self,
        name: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        self.read_bucket_shared(name, |key, value| visit(key, &value))
    }

    /// As [`Bolt::read_bucket`], with values that share the memory of their page, and so are decoded without a copy.
    pub(crate) fn read_bucket_shared<E: From<BoltError>>(
        &mut self,
        name: &[u8],
        mut visit: impl FnMut(&[u8], Bytes) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut last_key: Option<Vec<u8>> = None;
        let mut visit = |page, Element { is_bucket, key, value }: Element<'_>| {
            if is_bucket {
                return Err(damaged(page, "a pair is marked as a bucket").into());
            }
            if last_key.as_deref() >= Some(key) {
                return Err(damaged(page, "its keys are out of order").into());
            }
            key.clone_into(last_key.get_or_insert_default());
            visit(key, value)
        };
        match self.buckets.remove(name) {
            None => Ok(()),
            Some(Bucket::Tree(root)) => self.walk_tree(root, &mut visit),
            Some(Bucket::Inline(page, number)) => {
                if page_flags(&page) != LEAF {
                    return Err(damaged(number, "an inline bucket is not a leaf").into());
                }
                read_leaf(number, &page, &mut visit)
            }
        }
    }

    fn walk_tree<E: From<BoltError>>(
        &mut self,
        root: u64,
        visit: &mut impl FnMut(u64, Element<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut to_read = vec![root];
        while let Some(number) = to_read.pop() {
            let page = self.read_page(number)?;
            match page_flags(&page) {
                LEAF => read_leaf(number, &page, visit)?,
                BRANCH if element_count(&page) == 0 => {
                    return Err(damaged(number, "a branch without children").into());
                }
                BRANCH => {
                    let begin = to_read.len();
                    for at in 0..element_count(&page) {
                        let element = element_at(number, &page, at)?;
                        to_read.push(u64_at(element, 8));
                    }
                    // The first child must be on top of the stack.
                    to_read[begin..].reverse();
                }
                _ => return Err(damaged(number, "neither a branch nor a leaf").into()),
            }
        }
        Ok(())
    }

    /// Reads a page with its overflow pages. Fails if any of them was read before.
    fn read_page(&mut self, number: u64) -> Result<Bytes, BoltError> {
        self.mark_visited(number)?;
        let start = number * self.page_bytes;
        let mut page = vec![0; usize::try_from(self.page_bytes).map_err(io::Error::other)?];
        self.file.seek(SeekFrom::Start(start))?;
        self.file.read_exact(&mut page)?;
        if u64_at(&page, 0) != number {
            return Err(damaged(number, "its header has a different page number"));
        }
        let overflow = u64::from(u32_at(&page, 12));
        if overflow >= self.pages - number {
            return Err(damaged(number, "it goes beyond the end of the file"));
        }
        for overflow_page in number + 1..=number + overflow {
            self.mark_visited(overflow_page)?;
        }
        let first_bytes = page.len();
        let length = usize::try_from((overflow + 1) * self.page_bytes).map_err(io::Error::other)?;
        page.resize(length, 0);
        self.file.read_exact(&mut page[first_bytes..])?;
        Ok(page.into())
    }

    fn mark_visited(&mut self, number: u64) -> Result<(), BoltError> {
        if number >= self.pages {
            return Err(damaged(number, "it is beyond the end of the file"));
        }
        let (word, bit) = ((number / 64) as usize, 1 << (number % 64));
        if self.visited[word] & bit != 0 {
            return Err(damaged(number, "it is part of two trees"));
        }
        self.visited[word] |= bit;
        Ok(())
    }
}

struct Meta {
    /// Its position in the file.
    offset: u64,
    page_bytes: u32,
    root: u64,
    /// The number of the first page that was never used.
    end: u64,
    transaction: u64,
}

/// Returns the valid meta pages, the newer one first. The offset of the second page is the page size, which is not
/// known yet, so all sizes are tried.
fn metas(file: &mut (impl Read + Seek), bytes: u64) -> Result<(Meta, Option<Meta>), BoltError> {
    let mut metas = Vec::new();
    let offsets = std::iter::once(0).chain(PAGE_SIZE_EXPONENTS.map(|power| 1_u64 << power));
    for at in offsets {
        let mut page = [0; PAGE_HEADER_BYTES + META_BYTES];
        if bytes < at + page.len() as u64 {
            continue;
        }
        file.seek(SeekFrom::Start(at))?;
        file.read_exact(&mut page)?;
        metas.extend(parse_meta(&page, at));
    }
    metas.sort_by_key(|meta| std::cmp::Reverse(meta.transaction));
    let mut metas = metas.into_iter();
    Ok((metas.next().ok_or(BoltError::NotBolt)?, metas.next()))
}

fn parse_meta(page: &[u8], offset: u64) -> Option<Meta> {
    let meta = &page[PAGE_HEADER_BYTES..];
    let page_bytes = u32_at(meta, 8);
    let is_valid = page_flags(page) & META != 0
        && u32_at(meta, 0) == MAGIC
        && u32_at(meta, 4) == VERSION
        && page_bytes.is_power_of_two()
        && PAGE_SIZE_EXPONENTS.contains(&page_bytes.trailing_zeros())
        && (offset == 0 || offset == u64::from(page_bytes))
        && u64_at(meta, 56) == fnv_64a(&meta[..56]);
    is_valid.then(|| Meta {
        offset,
        page_bytes,
        root: u64_at(meta, 16),
        end: u64_at(meta, 40),
        transaction: u64_at(meta, 48),
    })
}

fn parse_bucket(page: u64, value: &[u8]) -> Result<Bucket, BoltError> {
    if value.len() < BUCKET_HEADER_BYTES {
        return Err(damaged(page, "a bucket without a root"));
    }
    match u64_at(value, 0) {
        0 if value.len() < BUCKET_HEADER_BYTES + PAGE_HEADER_BYTES => {
            Err(damaged(page, "a bucket without a page"))
        }
        0 => Ok(Bucket::Inline(Bytes::copy_from_slice(&value[BUCKET_HEADER_BYTES..]), page)),
        root => Ok(Bucket::Tree(root)),
    }
}

fn read_leaf<E: From<BoltError>>(
    number: u64,
    page: &Bytes,
    visit: &mut impl FnMut(u64, Element<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let mut used_bytes = PAGE_HEADER_BYTES;
    for at in 0..element_count(page) {
        let element = element_at(number, page, at)?;
        let is_bucket = u32_at(element, 0) & IS_BUCKET != 0;
        let sizes = [4, 8, 12].map(|offset| u32_at(element, offset) as usize);
        let [position, key_bytes, value_bytes] = sizes;
        let key = element.get(position..).and_then(|rest| rest.split_at_checked(key_bytes));
        let value = key.and_then(|(_, rest)| rest.get(..value_bytes));
        let (Some((key, _)), Some(value)) = (key, value) else {
            return Err(damaged(number, "a pair goes beyond the end of the page").into());
        };
        used_bytes += ELEMENT_BYTES + key_bytes + value_bytes;
        if used_bytes > page.len() {
            return Err(damaged(number, "its pairs overlap").into());
        }
        visit(number, Element { is_bucket, key, value: page.slice_ref(value) })?;
    }
    Ok(())
}

/// Returns the bytes from the element with index `at` to the end of the page.
fn element_at(number: u64, page: &[u8], at: usize) -> Result<&[u8], BoltError> {
    let element = page.get(PAGE_HEADER_BYTES + at * ELEMENT_BYTES..);
    let element = element.filter(|rest| rest.len() >= ELEMENT_BYTES);
    element.ok_or_else(|| damaged(number, "its elements do not fit into the page"))
}

fn page_flags(page: &[u8]) -> u16 {
    u16::from_le_bytes([page[8], page[9]])
}

fn element_count(page: &[u8]) -> usize {
    usize::from(u16::from_le_bytes([page[10], page[11]]))
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

fn damaged(page: u64, what: &'static str) -> BoltError {
    BoltError::Damaged { page, what }
}
