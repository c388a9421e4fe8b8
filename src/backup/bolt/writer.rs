//! Writes a bbolt file of any size sequentially, in little memory.
//!
//! The meta pages at the start point to the root, which is written last. So writing takes two
//! passes over the same pairs: the first computes the layout from sizes alone, and the second
//! writes.
//!
//! ```text
//! page 0, 1   metas
//! page 2      the list of free pages, empty
//! page 3 ..   each bucket: leaves in the order of their keys, each branch as soon as it is full
//! last        the tree of buckets
//! ```

use super::{
    BRANCH, BUCKET_HEADER_BYTES, ELEMENT_BYTES, FREELIST, IS_BUCKET, LEAF, MAGIC, META, META_BYTES,
    PAGE_HEADER_BYTES, VERSION, fnv_64a,
};

const PAGE_BYTES: usize = 4096;
const FREELIST_PAGE: u64 = 2;
/// bbolt counts the elements of a page in 16 bits.
const MAX_ELEMENTS: usize = u16::MAX as usize;
/// bbolt panics when it rebalances below a branch that has fewer children.
const MIN_CHILDREN: usize = 2;

/// The layout of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Plan {
    root: u64,
    pages: u64,
}

impl Plan {
    pub fn file_bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// Plans or writes a file. Buckets come in any order, the pairs of each in ascending order of their keys.
pub struct Writer {
    /// `None` in the planning pass.
    plan: Option<Plan>,
    next_page: u64,
    /// The pages of the open tree that are not full yet: the leaf, and the branches above it.
    levels: Vec<Page>,
    buckets: Vec<(&'static str, Vec<u8>)>,
    written: Vec<u8>,
}

/// A page that is being filled.
#[derive(Default)]
struct Page {
    elements: Vec<Element>,
    first_key: Vec<u8>,
    /// The key of the last child of a branch.
    last_key: Vec<u8>,
    /// The total size of keys and values.
    content_bytes: usize,
    /// Keys and values. Empty in the planning pass.
    content: Vec<u8>,
}

enum Element {
    Pair { flags: u32, key_bytes: usize, value_bytes: usize },
    Child { page: u64, key_bytes: usize },
}

impl Page {
    fn can_fit(&self, bytes: usize) -> bool {
        let elements = self.elements.len() + 1;
        let filled = PAGE_HEADER_BYTES + elements * ELEMENT_BYTES + self.content_bytes;
        // A page accepts this many elements whatever their size. A branch needs one more than `MIN_CHILDREN`,
        // because its last child moves to the next branch when it is full.
        let min_elements = if self.is_branch() { MIN_CHILDREN + 1 } else { 1 };
        elements <= min_elements || elements <= MAX_ELEMENTS && filled + bytes <= PAGE_BYTES
    }

    fn add(&mut self, element: Element, key: &[u8], value_bytes: usize) {
        if self.elements.is_empty() {
            self.first_key = key.to_vec();
        }
        self.elements.push(element);
        self.content_bytes += key.len() + value_bytes;
    }

    /// Removes the last child of a branch, and returns its page and its key. `None` for a leaf.
    fn pop_child(&mut self) -> Option<(u64, Vec<u8>)> {
        let &Element::Child { page, key_bytes } = self.elements.last()? else { return None };
        self.elements.pop();
        self.content_bytes -= key_bytes;
        self.content.truncate(self.content_bytes);
        Some((page, std::mem::take(&mut self.last_key)))
    }

    /// Its length in pages.
    fn pages(&self) -> usize {
        let bytes = PAGE_HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.content_bytes;
        bytes.div_ceil(PAGE_BYTES)
    }

    fn write(&self, number: u64, out: &mut Vec<u8>) {
        let begin = out.len();
        let flags = if self.is_branch() { BRANCH } else { LEAF };
        write_page_header(out, number, flags, self.elements.len(), self.pages() - 1);
        let mut content_offset = 0;
        for (at, element) in self.elements.iter().enumerate() {
            let position = (self.elements.len() - at) * ELEMENT_BYTES + content_offset;
            let numbers = match *element {
                Element::Pair { flags, key_bytes, value_bytes } => {
                    content_offset += key_bytes + value_bytes;
                    [flags, position as u32, key_bytes as u32, value_bytes as u32]
                }
                Element::Child { page, key_bytes } => {
                    content_offset += key_bytes;
                    [position as u32, key_bytes as u32, page as u32, (page >> 32) as u32]
                }
            };
            out.extend(numbers.into_iter().flat_map(u32::to_le_bytes));
        }
        out.extend(&self.content);
        out.resize(begin + self.pages() * PAGE_BYTES, 0);
    }

    fn is_branch(&self) -> bool {
        matches!(self.elements.first(), Some(Element::Child { .. }))
    }
}

impl Writer {
    /// Starts the planning pass, which produces no bytes. [`Writer::finish`] returns the layout.
    pub fn plan() -> Writer {
        Writer::new(None)
    }

    /// Starts the writing pass. The caller must add the same buckets and pairs as in the planning pass.
    pub fn write(plan: Plan) -> Writer {
        let mut writer = Writer::new(Some(plan));
        for transaction in 0..=1 {
            writer.write_meta(plan, transaction);
        }
        write_page_header(&mut writer.written, FREELIST_PAGE, FREELIST, 0, 0);
        writer.written.resize(3 * PAGE_BYTES, 0);
        writer
    }

    fn new(plan: Option<Plan>) -> Writer {
        let (levels, buckets, written) = Default::default();
        Writer { plan, next_page: FREELIST_PAGE + 1, levels, buckets, written }
    }

    /// Adds a pair to the open bucket. `write` appends the value; it is not called while the file is planned.
    ///
    /// # Panics
    ///
    /// If `write` does not append exactly `value_bytes`.
    pub fn put(&mut self, key: &[u8], value_bytes: usize, write: impl FnOnce(&mut Vec<u8>)) {
        self.put_element(0, key, value_bytes, write);
    }

    /// Closes the current bucket and names it. It contains the pairs added since the previous call.
    pub fn end_bucket(&mut self, name: &'static str) {
        let value = match self.end_tree() {
            Some(root) => [root.to_le_bytes(), [0; 8]].concat(),
            None => {
                let mut value = vec![0; BUCKET_HEADER_BYTES];
                write_page_header(&mut value, 0, LEAF, 0, 0);
                value
            }
        };
        self.buckets.push((name, value));
    }

    /// The bytes written since the last call.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.written)
    }

    /// Ends the file. [`Writer::take`] then returns its remaining bytes.
    ///
    /// # Panics
    ///
    /// If the layout differs from the plan.
    pub fn finish(&mut self) -> Plan {
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort_unstable_by_key(|(name, _)| *name);
        for (name, value) in buckets {
            let write = |out: &mut Vec<u8>| out.extend(&value);
            self.put_element(IS_BUCKET, name.as_bytes(), value.len(), write);
        }
        let root = self.end_tree().expect("there is a bucket");
        let plan = Plan { root, pages: self.next_page };
        assert!(self.plan.is_none_or(|planned| planned == plan), "{plan:?}, not {:?}", self.plan);
        plan
    }

    fn put_element(
        &mut self,
        flags: u32,
        key: &[u8],
        value_bytes: usize,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let element = Element::Pair { flags, key_bytes: key.len(), value_bytes };
        let page = self.page_with_capacity(0, key.len() + value_bytes);
        page.add(element, key, value_bytes);
        if self.plan.is_some() {
            let page = &mut self.levels[0];
            page.content.extend(key);
            write(&mut page.content);
            assert_eq!(page.content.len(), page.content_bytes, "the value has another size");
        }
    }

    /// Returns the open page at `level`. Starts a new page first if an element of `bytes` does not fit.
    fn page_with_capacity(&mut self, level: usize, bytes: usize) -> &mut Page {
        if level == self.levels.len() {
            self.levels.push(Page::default());
        }
        if !self.levels[level].can_fit(bytes) {
            // Move one child to the new branch, so that it has two children even if the next element is the last.
            let sibling = self.levels[level].pop_child();
            let (number, first_key) = self.end_page(level);
            self.add_child(level + 1, number, first_key);
            if let Some((page, key)) = sibling {
                self.add_child(level, page, key);
            }
        }
        &mut self.levels[level]
    }

    fn add_child(&mut self, level: usize, page: u64, key: Vec<u8>) {
        let is_write_pass = self.plan.is_some();
        let parent = self.page_with_capacity(level, key.len());
        parent.add(Element::Child { page, key_bytes: key.len() }, &key, 0);
        if is_write_pass {
            parent.content.extend(&key);
        }
        parent.last_key = key;
    }

    /// Gives the page at `level` its place in the file. Returns its number and its first key.
    fn end_page(&mut self, level: usize) -> (u64, Vec<u8>) {
        let page = std::mem::take(&mut self.levels[level]);
        let number = self.next_page;
        self.next_page += page.pages() as u64;
        if self.plan.is_some() {
            page.write(number, &mut self.written);
        }
        (number, page.first_key)
    }

    /// Ends the open tree and returns the number of its root; `None` for one without pairs.
    fn end_tree(&mut self) -> Option<u64> {
        let mut root = None;
        let mut level = 0;
        while level < self.levels.len() {
            let (number, first_key) = self.end_page(level);
            root = Some(number);
            level += 1;
            if level < self.levels.len() {
                self.add_child(level, number, first_key);
            }
        }
        self.levels.clear();
        root
    }

    /// The transaction numbers are those of a new file, which bbolt has not written to.
    fn write_meta(&mut self, plan: Plan, transaction: u64) {
        let begin = self.written.len();
        write_page_header(&mut self.written, transaction, META, 0, 0);
        let meta = self.written.len();
        let numbers = [MAGIC, VERSION, PAGE_BYTES as u32, 0];
        self.written.extend(numbers.into_iter().flat_map(u32::to_le_bytes));
        let numbers = [plan.root, 0, FREELIST_PAGE, plan.pages, transaction];
        self.written.extend(numbers.into_iter().flat_map(u64::to_le_bytes));
        let checksum = fnv_64a(&self.written[meta..]);
        self.written.extend(checksum.to_le_bytes());
        debug_assert_eq!(self.written.len(), meta + META_BYTES);
        self.written.resize(begin + PAGE_BYTES, 0);
    }
}

fn write_page_header(out: &mut Vec<u8>, number: u64, flags: u16, elements: usize, overflow: usize) {
    out.extend(number.to_le_bytes());
    out.extend(flags.to_le_bytes());
    out.extend((elements as u16).to_le_bytes());
    out.extend((overflow as u32).to_le_bytes());
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::super::{Bolt, BoltError};
    use super::*;

    type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

    fn run(mut writer: Writer, buckets: &[(&'static str, Pairs)]) -> (Plan, Vec<u8>) {
        let mut file = Vec::new();
        for (name, pairs) in buckets {
            for (key, value) in pairs {
                writer.put(key, value.len(), |out| out.extend(value));
                file.extend(writer.take());
            }
            writer.end_bucket(name);
        }
        let plan = writer.finish();
        file.extend(writer.take());
        (plan, file)
    }

    #[test]
    fn a_file_is_read_as_it_was_written() {
        let mut random = SmallRng::seed_from_u64(1);
        for (pairs, largest) in [(0, 1), (1, 0), (1, 5_000), (50, 300), (3_000, 90), (40_000, 9)] {
            let pairs: Pairs = (0..pairs)
                .map(|number: u64| {
                    let value = vec![number as u8; random.random_range(0..=largest)];
                    (number.to_be_bytes().to_vec(), value)
                })
                .collect();
            let buckets = [("key", pairs), ("empty", Vec::new()), ("one", vec![(vec![1], vec![])])];
            let (plan, nothing) = run(Writer::plan(), &buckets);
            assert!(nothing.is_empty());
            let (_, file) = run(Writer::write(plan), &buckets);
            assert_eq!(file.len() as u64, plan.file_bytes());
            let mut bolt = Bolt::open(Cursor::new(&file), file.len() as u64).expect("whole");
            assert_eq!(bolt.transaction(), 1);
            for (name, expected) in &buckets {
                assert!(bolt.has_bucket(name.as_bytes()));
                let mut found = Vec::new();
                let read = bolt.read_bucket(name.as_bytes(), |key, value| {
                    found.push((key.to_vec(), value.to_vec()));
                    Ok::<(), BoltError>(())
                });
                read.expect("whole");
                assert!(found == *expected, "{name}");
            }
        }
    }

    #[test]
    fn no_branch_has_a_single_child() {
        // With long keys, few pairs make a tree of several levels.
        for (key_bytes, count) in
            [900, 5_000].into_iter().flat_map(|bytes| (2..70).map(move |n| (bytes, n)))
        {
            let pairs = (0..count).map(|n| (vec![n; key_bytes], vec![n; 3_000])).collect();
            let buckets = [("key", pairs)];
            let (_, file) = run(Writer::write(run(Writer::plan(), &buckets).0), &buckets);
            let (mut rest, mut branches) = (&file[..], 0);
            while !rest.is_empty() {
                let [flags, elements, overflow] =
                    [8, 10, 12].map(|at| u16::from_le_bytes([rest[at], rest[at + 1]]));
                branches += usize::from(flags == BRANCH);
                assert!(flags != BRANCH || elements >= 2, "{count} keys of {key_bytes} bytes");
                rest = &rest[(1 + usize::from(overflow)) * PAGE_BYTES..];
            }
            assert!(branches > 0);
        }
    }
}
