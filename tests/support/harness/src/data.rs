//! Names, owners and values as users have them: UUIDs, paths, JSON, text and random bytes, of mixed lengths.
//!
//! The engine compresses its pages, and stores them by their size. So a load of short or equal strings reaches only a few of
//! those sizes, and hides a defect of any other.
//!
//! Each is a function of its `id`, so a seed repeats it, and different ids give different results.

use std::hash::{DefaultHasher, Hash, Hasher};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const WORDS: [&str; 16] = [
    "billing",
    "orders",
    "eu-west",
    "prod",
    "invoices",
    "tenants",
    "nightly",
    "export",
    "search",
    "shard",
    "payments",
    "reports",
    "v2",
    "migration",
    "cache",
    "worker",
];
const PROSE: [&str; 16] = [
    "the",
    "import",
    "of",
    "March",
    "failed",
    "twice,",
    "so",
    "Zoë",
    "runs",
    "it",
    "again",
    "für",
    "\"Kunden\"",
    "by",
    "hand.",
    "東京",
];
const HEX: &[u8] = b"0123456789abcdef";
const BASE64: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// The name of a lock, or a part of a key: up to 300 bytes of ASCII without spaces. None lies below another.
pub fn name(id: impl Hash) -> String {
    Source::new(&id, &id).name()
}

/// Who holds a lock: up to 120 bytes.
pub fn owner(id: impl Hash) -> String {
    Source::new(&id, &id).owner()
}

/// The value of a key or of a candidate: up to 900 bytes on one line, which every route accepts.
pub fn text(id: impl Hash) -> String {
    Source::new(&id, &id).text()
}

/// The value of a key, which need not be text: up to 4 KiB.
pub fn bytes(id: impl Hash) -> Vec<u8> {
    Source::new(&id, &id).bytes()
}

/// Exactly `length` bytes of ASCII, such as a file of settings.
pub fn document(id: impl Hash, length: usize) -> String {
    let mut source = Source::new(&id, &id);
    let mut document = String::new();
    while document.len() < length {
        document += &source.json();
    }
    document.truncate(length);
    document
}

/// For a test that needs other contents with the same lengths.
pub struct Source {
    /// Chooses kinds, words and lengths.
    shape: SmallRng,
    /// Chooses digits and bytes.
    content: SmallRng,
}

impl Source {
    pub fn new(shape: impl Hash, content: impl Hash) -> Source {
        Source { shape: generator((0, shape)), content: generator((1, content)) }
    }

    /// See [`name`].
    pub fn name(&mut self) -> String {
        match self.shape.random_range(0..5) {
            0 => format!("{}-{}", self.word(), self.digits(HEX, 16)),
            1 => self.uuid(),
            2 => format!("{}/{}", self.path(4), self.uuid()),
            3 => format!("s3:{}/{}.parquet", self.path(8), self.digits(HEX, 64)),
            _ => format!("{}:{}", self.word(), self.token(16..280)),
        }
    }

    /// See [`owner`].
    pub fn owner(&mut self) -> String {
        let (word, pid) = (self.word(), self.digits(&HEX[1..10], 5));
        match self.shape.random_range(0..3) {
            0 => format!("{word}-{}-{}:{pid}", self.digits(HEX, 10), self.digits(HEX, 5)),
            1 => self.uuid(),
            _ => format!("deploy@{}.{}.example.com:{pid}", self.uuid(), self.path(4)),
        }
    }

    /// See [`text`].
    pub fn text(&mut self) -> String {
        match self.shape.random_range(0..5) {
            0 => self.uuid(),
            1 => format!("https://{}.example.com/{}", self.word(), self.name()),
            2 => self.json(),
            3 => {
                let words = self.shape.random_range(1..90);
                let prose = Vec::from_iter((0..words).map(|_| self.choose(&PROSE)));
                format!("{} #{}", prose.join(" "), self.digits(HEX, 16))
            }
            _ => self.token(16..900),
        }
    }

    /// See [`bytes`].
    pub fn bytes(&mut self) -> Vec<u8> {
        if self.shape.random_ratio(2, 3) {
            return self.text().into_bytes();
        }
        // Short ones are commoner.
        let longest = 32 << self.shape.random_range(0..8);
        let mut bytes = vec![0_u8; self.shape.random_range(16..=longest)];
        self.content.fill(&mut bytes[..]);
        bytes
    }

    fn json(&mut self) -> String {
        let fields = self.shape.random_range(0..12);
        let fields = String::from_iter((0..fields).map(|_| {
            let (word, path, number) = (self.word(), self.path(3), self.digits(&HEX[1..10], 4));
            format!(r#","{word}":["{path}",{number}]"#)
        }));
        format!(r#"{{"id":"{}"{fields}}}"#, self.uuid())
    }

    fn uuid(&mut self) -> String {
        [8, 4, 4, 4, 12].map(|length| self.digits(HEX, length)).join("-")
    }

    fn path(&mut self, most_parts: usize) -> String {
        let parts = self.shape.random_range(1..=most_parts);
        Vec::from_iter((0..parts).map(|_| self.word())).join("/")
    }

    /// Random bytes in Base64.
    fn token(&mut self, lengths: std::ops::Range<usize>) -> String {
        let length = self.shape.random_range(lengths);
        self.digits(BASE64, length)
    }

    fn digits(&mut self, alphabet: &[u8], length: usize) -> String {
        let mut bytes = vec![0_u8; length];
        self.content.fill(&mut bytes[..]);
        bytes.iter().map(|byte| char::from(alphabet[usize::from(*byte) % alphabet.len()])).collect()
    }

    fn word(&mut self) -> &'static str {
        self.choose(&WORDS)
    }

    fn choose(&mut self, words: &[&'static str]) -> &'static str {
        words[self.shape.random_range(0..words.len())]
    }
}

fn generator(seed: impl Hash) -> SmallRng {
    let mut hasher = DefaultHasher::new();
    seed.hash(&mut hasher);
    SmallRng::seed_from_u64(hasher.finish())
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn all_differ_have_mixed_lengths_and_keep_their_limits() {
        type Make = fn(u32) -> Vec<u8>;
        let kinds: [(Make, usize); 4] = [
            (|id| name(id).into(), 300),
            (|id| owner(id).into(), 120),
            (|id| text(id).into(), 900),
            (bytes, 4096),
        ];
        for (make, limit) in kinds {
            let all = HashSet::<_>::from_iter((0..2000).map(make));
            let lengths = HashSet::<_>::from_iter(all.iter().map(Vec::len));
            assert_eq!(all.len(), 2000);
            assert!(lengths.len() > limit / 8, "{} lengths up to {limit}", lengths.len());
            assert!(lengths.iter().all(|length| *length <= limit));
        }
    }

    #[test]
    fn the_shape_alone_decides_the_length() {
        for shape in 0..200 {
            let [first, second] = [1, 2].map(|content| {
                let mut source = Source::new(shape, content);
                [source.name().into(), source.owner().into(), source.bytes()]
            });
            assert_ne!(first, second);
            assert_eq!(first.map(|it| it.len()), second.map(|it| it.len()));
        }
    }
}
