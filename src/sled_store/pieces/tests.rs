//! Tests of pieces in a plain map. `../sled/sweep_tests.rs` has those in sled's leaves.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::sled_files::tests::{Pairs, collect};

#[derive(Default, Clone)]
struct Stored(BTreeMap<Vec<u8>, Vec<u8>>);

impl Stored {
    fn write(&mut self, key: &[u8], value: Option<&[u8]>) {
        let replace = |stored: &[u8], piece: Option<&[u8]>| {
            Ok(match piece {
                Some(piece) => self.0.insert(stored.to_vec(), piece.to_vec()),
                None => self.0.remove(stored),
            })
        };
        write(key, value, replace).unwrap();
    }

    fn read(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        read(key, |stored| Ok(self.0.get(stored)))
    }

    fn scan(&self, prefix: &[u8]) -> io::Result<Pairs> {
        collect(|visit| {
            scan(prefix, visit, |prefix, visit| {
                let mut found = self.0.iter().filter(|(stored, _)| stored.starts_with(prefix));
                found.all(|(stored, piece)| visit(stored, piece));
                Ok(())
            })
        })
    }
}

/// Keys that are prefixes of each other, with the bytes of the escapes, and on both sides of the ordered length.
fn random_key(random: &mut StdRng) -> Vec<u8> {
    let start = [0, 0, ORDERED_KEY_BYTES - 2, 5_000][random.random_range(0..4)];
    let mut key = vec![0; start];
    key.extend((0..random.random_range(0..4)).map(|_| [0, 1, 0xff][random.random_range(0..3)]));
    key
}

#[test]
fn pairs_of_any_size_are_stored_as_small_ones_and_leave_nothing_behind() {
    let mut random = StdRng::seed_from_u64(1);
    let (mut stored, mut model) = (Stored::default(), BTreeMap::new());
    for round in 0..1_500 {
        let key = random_key(&mut random);
        let piece_bytes = MAX_PAIR_BYTES - StoredKey::first(&key).0.len();
        let key_bytes = if is_long(&key) { 4 + key.len() } else { 0 };
        // The content ends around the end of a piece.
        let length = piece_bytes * random.random_range(0..7) + random.random_range(0..3);
        let value = vec![round as u8; length.saturating_sub(key_bytes + 1)];
        let value = random.random_ratio(3, 4).then_some(value);
        stored.write(&key, value.as_deref());
        assert_eq!(stored.read(&key).unwrap(), value);
        match value {
            Some(value) => model.insert(key, value),
            None => model.remove(&key),
        };
        let prefix = random_key(&mut random);
        let mut found = stored.scan(&prefix).unwrap();
        assert!(found.is_sorted_by_key(|(key, _)| &key[..key.len().min(ORDERED_KEY_BYTES)]));
        found.sort();
        let expected = model.iter().filter(|(key, _)| key.starts_with(&prefix));
        assert!(found.iter().map(|(key, value)| (key, value)).eq(expected), "round {round}");
    }
    let longest_key = stored.0.keys().map(Vec::len).max();
    let largest_pair = stored.0.iter().map(|(key, piece)| key.len() + piece.len()).max();
    assert_eq!((longest_key, largest_pair), (Some(MAX_STORED_KEY_BYTES), Some(MAX_PAIR_BYTES)));
    model.keys().for_each(|key| stored.write(key, None));
    assert!(stored.0.is_empty());
}

#[test]
fn a_missing_piece_is_damage() {
    let mut whole = Stored::default();
    let keys = [vec![b'a'], vec![b'b'; 300]];
    keys.iter().for_each(|key| whole.write(key, Some(&[7; 4_000])));
    assert_eq!(whole.0.len(), 6);
    for (number, missing) in whole.0.keys().enumerate() {
        let mut stored = whole.clone();
        stored.0.remove(missing);
        assert_eq!(stored.scan(b"").unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_eq!(stored.read(&keys[number / 3]).is_err(), number % 3 > 0);
    }
}

#[test]
fn the_stored_form_stays() {
    let mut stored = Stored::default();
    stored.write(b"a\0b", Some(&[7; 1_791]));
    stored.write(&[b'k'; 129], Some(b"value"));
    let hash = Sha256::digest([b'k'; 129]);
    let expected = [
        (b"a\0\xffb\0\0\0\0\0\0".to_vec(), vec![7; 1_790]),
        (b"a\0\xffb\0\0\0\0\0\x01".to_vec(), vec![7]),
        (
            [&[b'k'; 128][..], b"\0\x01", &hash, b"\0\0\0\0"].concat(),
            [&b"\0\0\0\x81"[..], &[b'k'; 129], b"value"].concat(),
        ),
    ];
    assert_eq!(Vec::from_iter(stored.0), expected);
}
