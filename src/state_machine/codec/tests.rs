//! Entries and stored values: round trips, damaged bytes, and the limits of decoding.

use super::*;
use crate::testing::random_entry;
use crate::{Command, Origin};
use holdfast_base::random::Random;
use holdfast_base::types::{KeyRange, Release};
use holdfast_mvcc::{MAX_TXN_DEPTH, Range, Txn, TxnOp};

fn entry(command: Command) -> CommandEntry {
    CommandEntry { at: Timestamp(5), origin: Origin::default(), command, principal: None }
}

#[test]
fn a_decoded_entry_equals_the_encoded_one() {
    let mut random = Random::new(1);
    for _ in 0..2000 {
        let entry = random_entry(&mut random);
        let bytes = entry.encode();
        assert_eq!(CommandEntry::decode(1, &bytes).unwrap(), entry);
    }
}

#[test]
fn damaged_entries_are_refused_without_a_panic() {
    let mut random = Random::new(2);
    for _ in 0..20_000 {
        let mut bytes = random_entry(&mut random).encode().to_vec();
        for _ in 0..=random.below(4) {
            let at = random.below(bytes.len() as u64) as usize;
            bytes[at] = random.number() as u8;
        }
        bytes.truncate(random.below(bytes.len() as u64 + 1) as usize);
        let _ = CommandEntry::decode(1, &bytes);
        let _ = decode_record(Revision::new(2, 0), &bytes);
        let _ = decode_lease(&schema::lease_key(LeaseId(1)), &bytes);
        let _ = decode_meta(&bytes);
        let _ = decode_member(&bytes);
        let _ = decode_place(&bytes);
        let _ = decode_cell(&bytes);
        let _ = decode_session(&bytes);
        let _ = decode_claims(&bytes);
        let _ = decode_forced(&bytes);
    }
    for _ in 0..50_000 {
        let length = random.below(64) as usize;
        let mut bytes: Vec<u8> = (0..length).map(|_| random.number() as u8).collect();
        bytes.insert(0, FORMAT);
        let _ = CommandEntry::decode(1, &bytes);
    }
}

#[test]
fn the_meta_of_releases_without_a_digest_is_read() {
    let now = Timestamp(7);
    let old = encode(&StoredMeta { revision: 5, compacted: -1, now }, 27);
    let version = ClusterVersion::FIRST;
    let meta = Meta { revision: 5, compacted: -1, now, digest: None, version };
    assert_eq!(decode_meta(&old).unwrap(), meta);
    let digest = Some(Digest { since: 3, value: u64::MAX });
    let meta = Meta { digest, ..meta };
    assert_eq!(decode_meta(&encode_meta(&meta)).unwrap(), meta);
    let foreign = StoredMetaAndDigest {
        meta: StoredMeta { revision: 5, compacted: -1, now },
        digest_version: DIGEST_VERSION + 1,
        digest,
    };
    let foreign = decode_meta(&encode_as(FORMAT_WITH_DIGEST, &foreign, 51)).unwrap();
    assert_eq!(foreign, Meta { digest: None, ..meta }, "another function does not compare");
    assert!(decode_meta(&[3, 0, 0, 0]).is_err());
}

#[test]
fn a_state_of_a_later_version_names_the_release_to_start() {
    let release = Release { major: 9, minor: 1, patch: 2 };
    let later = ClusterVersion { number: ClusterVersion::SUPPORTED.number + 1, release };
    let (now, digest) = (Timestamp(7), None);
    let meta = Meta { revision: 5, compacted: -1, now, digest, version: ClusterVersion::SUPPORTED };
    assert_eq!(decode_meta(&encode_meta(&meta)).unwrap(), meta);
    let mut bytes = encode_meta(&Meta { version: later, ..meta });
    for format in [FORMAT_WITH_VERSION, FORMAT_WITH_VERSION + 1, u8::MAX] {
        bytes[0] = format;
        let fault = decode_meta(&bytes).unwrap_err();
        assert!(matches!(fault, Fault::LaterVersion(found) if found == later), "{fault}");
    }
}

#[test]
fn an_entry_of_a_later_release_is_distinguished_from_a_damaged_one() {
    let raise = entry(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    let mut bytes = raise.encode().to_vec();
    assert_eq!(CommandEntry::decode(1, &bytes).unwrap(), raise);
    assert_eq!(bytes[0], FORMAT_VERSIONED_COMMAND, "earlier releases refuse it");
    // The number of the command, after time and origin.
    assert_eq!(std::mem::replace(&mut bytes[11], 250), 24);
    assert!(matches!(CommandEntry::decode(1, &bytes), Err(Fault::LaterEntry { index: 1, .. })));
    bytes[0] = FORMAT_VERSIONED_COMMAND + 1;
    assert!(matches!(CommandEntry::decode(1, &bytes), Err(Fault::LaterEntry { index: 1, .. })));
    bytes[0] = FORMAT;
    assert!(matches!(CommandEntry::decode(1, &bytes), Err(Fault::Undecodable { index: 1, .. })));
}

#[test]
fn trailing_bytes_are_refused() {
    let entry = entry(Command::Tick);
    let mut bytes = entry.encode().to_vec();
    bytes.push(0);
    assert!(matches!(CommandEntry::decode(9, &bytes), Err(Fault::Undecodable { index: 9, .. })));
    assert!(CommandEntry::decode(9, &[]).is_err());
}

#[test]
fn transactions_nested_too_deep_are_refused() {
    let nested = |depth: usize| {
        let empty = || Txn { compares: vec![], success: vec![], failure: vec![] };
        let mut txn = empty();
        for _ in 1..depth {
            txn = Txn { success: vec![TxnOp::Txn(txn)], ..empty() };
        }
        entry(Command::txn(txn)).encode()
    };
    CommandEntry::decode(1, &nested(MAX_TXN_DEPTH)).unwrap();
    CommandEntry::decode(1, &nested(MAX_TXN_DEPTH + 1)).unwrap_err();
    // The depth starts at 1 again after the failure.
    CommandEntry::decode(1, &nested(MAX_TXN_DEPTH)).unwrap();

    let mut hostile = nested(2).to_vec();
    let level = hostile.len();
    hostile.truncate(level - 3);
    let step = hostile[hostile.len() - 3..].to_vec();
    for _ in 0..100_000 {
        hostile.extend_from_slice(&step);
    }
    CommandEntry::decode(1, &hostile).unwrap_err();
}

#[test]
#[ignore = "long"]
fn an_entry_with_too_many_numbers_is_detected_before_it_is_proposed() {
    let ranges = |count: usize| {
        let range = TxnOp::Range(Range::all(KeyRange::One(Bytes::from_static(b"k"))));
        let txn = Txn { compares: vec![], success: vec![range; count], failure: vec![] };
        entry(Command::txn(txn))
    };
    // The first is larger than what is accepted without decoding it.
    for (count, decodable) in [(700_000, true), (1_000_000, false)] {
        let entry = ranges(count);
        let bytes = entry.encode();
        assert!((MAX_VALUE_BYTES / NUMBER_BYTES..MAX_VALUE_BYTES).contains(&bytes.len()));
        assert_eq!(CommandEntry::is_decodable(&bytes), decodable, "{count}");
        assert_eq!(CommandEntry::decode(1, &bytes).is_ok(), decodable, "{count}");
        let chain = CommandEntry::series(entry.at, entry.origin, None, &[entry.command]).unwrap();
        assert_eq!(CommandEntry::is_decodable(&chain), decodable, "a chain of {count}");
    }
}

#[test]
fn an_entry_is_encoded_without_spare_capacity() {
    let mut random = Random::new(3);
    for _ in 0..100 {
        let bytes = random_entry(&mut random).encode().try_into_mut().expect("the only one");
        assert_eq!(bytes.len(), bytes.capacity());
    }
}
