//! Sorted keys in one buffer, with their common prefix stored once.
//!
//! ```text
//! users/ | anna | anton | berta        common prefix, then the suffix of each key
//! ```
//!
//! Neighbouring keys mostly have a long common prefix, so they take a fraction of their length. This also
//! makes it cheap to copy the whole buffer, which each change of a shared node needs.

#[derive(Default)]
pub(super) struct PrefixedKeys {
    /// The common prefix, followed by the suffix of each key.
    bytes: Vec<u8>,
    /// The length of the common prefix.
    prefix: u32,
    /// The offset in `bytes` at which each key's suffix ends.
    ends: Vec<u32>,
}

impl Clone for PrefixedKeys {
    /// Reserves room for one more key, because a node is cloned to be changed.
    fn clone(&self) -> PrefixedKeys {
        let spare_bytes = self.bytes.len() / self.ends.len().max(1) + 16;
        let mut bytes = Vec::with_capacity(self.bytes.len() + spare_bytes);
        bytes.extend_from_slice(&self.bytes);
        let mut ends = Vec::with_capacity(self.ends.len() + 1);
        ends.extend_from_slice(&self.ends);
        PrefixedKeys { bytes, prefix: self.prefix, ends }
    }
}

impl PrefixedKeys {
    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    /// The size of the buffer, which is what a clone copies.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    fn prefix(&self) -> &[u8] {
        &self.bytes[..self.prefix as usize]
    }

    /// Where the suffix of the key at `at` starts in the buffer.
    fn start(&self, at: usize) -> usize {
        if at == 0 { self.prefix as usize } else { self.ends[at - 1] as usize }
    }

    fn suffix(&self, at: usize) -> &[u8] {
        &self.bytes[self.start(at)..self.ends[at] as usize]
    }

    pub(super) fn get(&self, at: usize) -> Vec<u8> {
        [self.prefix(), self.suffix(at)].concat()
    }

    /// `Ok` with the position of `key`, or `Err` with the position where it would be inserted.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let prefix = self.prefix();
        let Some(suffix) = key.strip_prefix(prefix) else {
            return Err(if key < prefix { 0 } else { self.len() });
        };
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = (low + high) / 2;
            match self.suffix(middle).cmp(suffix) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
                std::cmp::Ordering::Equal => return Ok(middle),
            }
        }
        Err(low)
    }

    /// Inserts `key` at the position from [`PrefixedKeys::find`].
    pub(super) fn insert(&mut self, at: usize, key: &[u8]) {
        if self.len() == 0 {
            self.bytes = key.to_vec();
            self.prefix = offset(key.len());
            self.ends = vec![self.prefix];
            return;
        }
        self.shorten_prefix(common_prefix_bytes(self.prefix(), key));
        let suffix = &key[self.prefix as usize..];
        let (start, len) = (self.start(at), self.bytes.len());
        self.bytes.extend_from_slice(suffix);
        self.bytes.copy_within(start..len, start + suffix.len());
        self.bytes[start..start + suffix.len()].copy_from_slice(suffix);
        self.ends.insert(at, offset(start));
        self.ends[at..].iter_mut().for_each(|end| *end += offset(suffix.len()));
    }

    pub(super) fn remove(&mut self, at: usize) {
        let (start, end) = (self.start(at), self.ends[at]);
        self.bytes.drain(start..end as usize);
        self.ends.remove(at);
        self.ends[at..].iter_mut().for_each(|other| *other -= end - offset(start));
        if self.len() == 0 {
            *self = PrefixedKeys::default();
        }
    }

    pub(super) fn shrink(&mut self) {
        self.bytes.shrink_to_fit();
        self.ends.shrink_to_fit();
    }

    /// Appends keys that are all larger.
    pub(super) fn append(&mut self, more: &PrefixedKeys) {
        if self.len() == 0 {
            *self = more.clone();
            return;
        }
        if more.len() == 0 {
            return;
        }
        self.shorten_prefix(common_prefix_bytes(self.prefix(), more.prefix()));
        let between = &more.prefix()[self.prefix as usize..];
        for at in 0..more.len() {
            self.bytes.extend_from_slice(between);
            self.bytes.extend_from_slice(more.suffix(at));
            self.ends.push(offset(self.bytes.len()));
        }
    }

    /// Keeps the first `at` keys and returns the others.
    pub(super) fn split_off(&mut self, at: usize) -> PrefixedKeys {
        let more = self.range(at, self.len());
        *self = self.range(0, at);
        more
    }

    /// The keys in `from..to`, with their longest common prefix.
    fn range(&self, from: usize, to: usize) -> PrefixedKeys {
        if from == to {
            return PrefixedKeys::default();
        }
        // A common prefix of the first and the last key is shared by all keys between them.
        let more = common_prefix_bytes(self.suffix(from), self.suffix(to - 1));
        let mut bytes = [self.prefix(), &self.suffix(from)[..more]].concat();
        let prefix = offset(bytes.len());
        let mut ends = Vec::with_capacity(to - from);
        for at in from..to {
            bytes.extend_from_slice(&self.suffix(at)[more..]);
            ends.push(offset(bytes.len()));
        }
        PrefixedKeys { bytes, prefix, ends }
    }

    fn shorten_prefix(&mut self, prefix: usize) {
        if prefix == self.prefix as usize {
            return;
        }
        let (kept, moved) = self.prefix().split_at(prefix);
        let mut bytes = Vec::with_capacity(self.bytes.len() + moved.len() * self.len());
        bytes.extend_from_slice(kept);
        let mut ends = Vec::with_capacity(self.len() + 1);
        for at in 0..self.len() {
            bytes.extend_from_slice(moved);
            bytes.extend_from_slice(self.suffix(at));
            ends.push(offset(bytes.len()));
        }
        *self = PrefixedKeys { bytes, prefix: offset(prefix), ends };
    }
}

/// The length of the longest common prefix, in bytes.
pub(super) fn common_prefix_bytes(a: &[u8], b: &[u8]) -> usize {
    // Keys can share megabytes, which would take milliseconds byte by byte.
    const CHUNK_BYTES: usize = 64;
    let chunks = a.as_chunks::<CHUNK_BYTES>().0.iter().zip(b.as_chunks::<CHUNK_BYTES>().0);
    let skipped = CHUNK_BYTES * chunks.take_while(|(a, b)| a == b).count();
    skipped + a[skipped..].iter().zip(&b[skipped..]).take_while(|(a, b)| a == b).count()
}

fn offset(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("a node is far below 4 GiB: no key is larger than a request")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(all: &[&str]) -> PrefixedKeys {
        let mut keys = PrefixedKeys::default();
        for key in all {
            let at = keys.find(key.as_bytes()).expect_err("the keys are distinct");
            keys.insert(at, key.as_bytes());
        }
        keys
    }

    fn all_keys(keys: &PrefixedKeys) -> Vec<String> {
        (0..keys.len()).map(|at| String::from_utf8(keys.get(at)).unwrap()).collect()
    }

    #[test]
    fn the_common_prefix_is_stored_once() {
        let mut keys = keys(&["users/anton", "users/berta", "users/anna"]);
        assert_eq!(keys.prefix(), b"users/");
        assert_eq!(all_keys(&keys), ["users/anna", "users/anton", "users/berta"]);
        let right = keys.split_off(2);
        assert_eq!((keys.prefix(), right.prefix()), (&b"users/an"[..], &b"users/berta"[..]));
        keys.append(&right);
        assert_eq!(all_keys(&keys), ["users/anna", "users/anton", "users/berta"]);
        keys.remove(1);
        assert_eq!(all_keys(&keys), ["users/anna", "users/berta"]);
        keys.remove(0);
        assert_eq!(all_keys(&keys), ["users/berta"]);
        keys.remove(0);
        assert_eq!((keys.len(), keys.bytes()), (0, 0));
    }

    #[test]
    fn a_key_without_the_common_prefix_shortens_it() {
        let mut keys = keys(&["users/anna", "users/anton"]);
        for (key, prefix) in [("users/a", "users/a"), ("user", "user"), ("v", ""), ("", "")] {
            let at = keys.find(key.as_bytes()).expect_err("it is new");
            keys.insert(at, key.as_bytes());
            assert_eq!(keys.prefix(), prefix.as_bytes());
            assert_eq!(keys.find(key.as_bytes()), Ok(at));
        }
        assert_eq!(all_keys(&keys), ["", "user", "users/a", "users/anna", "users/anton", "v"]);
    }

    #[test]
    fn keys_without_the_common_prefix_have_their_place_before_or_after_all_others() {
        let keys = keys(&["m/b", "m/c"]);
        for (key, at) in
            [("a", 0), ("m", 0), ("m/", 0), ("m/bb", 1), ("m/d", 2), ("m0", 2), ("z", 2)]
        {
            assert_eq!(keys.find(key.as_bytes()), Err(at), "{key}");
        }
    }
}
