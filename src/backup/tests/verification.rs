//! The check of a download: what it counts, what it refuses, and the memory that it takes.

use sha2::{Digest, Sha256};

use super::etcd_files::mark_as_changed_by_etcd;
use super::heap::peak_bytes;
use super::*;
use crate::verify::{Totals, verify};
use holdfast_mvcc::stored;
use holdfast_state_machine::testing::sessions::{READ, enter, open};
use holdfast_state_machine::{AuthChange, Pair, schema, without_history};

/// `file` with the hash of its content, as a member sends it whose own data are damaged.
fn rehashed(mut file: Vec<u8>) -> Vec<u8> {
    file.truncate(file.len() - HASH_BYTES);
    file.extend(Sha256::digest(&file));
    file
}

/// The files of `machine` from Holdfast and from etcd.
fn in_both_etcd_formats(machine: &Machine) -> [Vec<u8>; 2] {
    let own = in_etcd_format(machine);
    let mut changed = own.clone();
    mark_as_changed_by_etcd(&mut changed);
    [own, rehashed(changed)]
}

fn in_all_formats(machine: &Machine) -> [Vec<u8>; 3] {
    let [own, changed] = in_both_etcd_formats(machine);
    [own, changed, snapshot_of(machine)]
}

#[test]
fn the_totals_are_those_of_the_state_even_during_a_compaction() {
    let mut scene = Fixture::new();
    let etcd = verify(&scene.file(ETCD)).expect("whole");
    assert_eq!(etcd, Totals { revision: 8, keys: 53, leases: 1, longest_ttl: Default::default() });
    for seed in 0..8 {
        let (mut member, mut random) = (with_lock(), Random::new(seed));
        for at in 0..150 {
            match random_command(&mut random) {
                // No API grants this, and no file of etcd has it.
                Command::LeaseGrant { ttl_seconds: 0, .. } => {}
                command => _ = member.apply_at(at * 50, command),
            }
        }
        member.apply(Command::Compact { revision: member.machine.store().revision() - 3 });
        member.scrub(seed as usize * 3);
        let machine = &member.machine;
        let StateSummary { revision, keys, leases, .. } = StateSummary::from_machine(machine);
        let short = image_in_etcd_format(without_history(machine.image()), header_of(machine));
        for file in in_all_formats(machine).iter().chain([&short]) {
            let totals = verify(&scene.file(file)).expect("whole");
            assert_eq!(
                totals,
                Totals { revision, keys, leases, longest_ttl: Default::default() },
                "seed {seed}"
            );
        }
    }
}

#[test]
fn a_changed_or_truncated_file_is_refused_and_belongs_to_no_cluster() {
    let mut scene = Fixture::new();
    for file in in_all_formats(&with_lock().machine).into_iter().chain([ETCD.to_vec()]) {
        let places =
            (0..file.len()).step_by(2_048).chain([file.len() - HASH_BYTES, file.len() - 1]);
        for at in places {
            let mut changed = file.clone();
            changed[at] ^= 1;
            // This length looks like that of a file with a hash.
            let aligned = &file[..(at + HASH_BYTES).min(file.len() - 1)];
            for damaged in [&changed, &file[..at], aligned] {
                let path = scene.file(damaged);
                assert!(
                    verify(&path).is_err() && crate::verify::origin(&path).is_err(),
                    "byte {at}"
                );
            }
        }
    }
}

#[test]
fn damage_under_a_matching_hash_is_refused() {
    let (mut scene, machine) = (Fixture::new(), with_lock().machine);
    let mut assert_refused = |file: Vec<u8>, what: &str| {
        let refused = verify(&scene.file(&file)).expect_err(what).to_string();
        assert!(refused.contains(what), "{what}: {refused}");
    };
    for file in in_both_etcd_formats(&machine) {
        // The first record: its key, and the revision of its creation.
        let at = file.windows(8).position(|it| it == b"\x0a\x04data\x10\x02").expect("the record");
        for (at, byte, what) in [
            (at + 1, 0x7f, "not a key and a value"),
            (at + 7, 3, "invalid key, revision or version"),
            (at / 4_096 * 4_096, 0xff, "a different page number"),
        ] {
            let mut file = file.clone();
            file[at] = byte;
            assert_refused(rehashed(file), what);
        }
    }
    let header = header_of(&machine);
    let later = Header { revision: header.revision + 1, ..header.clone() };
    assert_refused(image_in_etcd_format(machine.image(), later), "its header says revision");

    let sound: Vec<Pair> = machine.image().flatten().collect();
    let with = |pair: Pair| [sound.clone(), vec![pair]].concat();
    let future = Record::tombstone(b"data", Revision::first_of(99));
    for (pairs, what) in [
        (with((schema::lease_key(LeaseId(9)).into(), Vec::new())), "lease"),
        (with((stored::record_key(Revision::first_of(98)).into(), vec![1, 9])), "98.0"),
        (with((b"z".into(), Vec::new())), "does not know the table"),
        (with(StatePart::Record(future).encode().expect("stored")), "a change at revision 99"),
        (sound[1..].to_vec(), "no revision"),
    ] {
        assert_refused(crate::format::tests::encode(&header, &[pairs]), what);
    }
}

#[test]
fn a_file_of_a_later_cluster_version_is_saved_by_its_hash_but_not_restored() {
    let (mut scene, machine) = (Fixture::new(), with_lock().machine);
    let expected = verify(&scene.file(&snapshot_of(&machine))).expect("sound");

    let mut pairs: Vec<Pair> = machine.image().flatten().collect();
    let Ok(StatePart::Meta(mut meta)) = StatePart::decode(&pairs[0]) else { panic!("{pairs:?}") };
    meta.version = ClusterVersion::SUPPORTED;
    meta.version.number += 1;
    pairs[0] = StatePart::Meta(meta).encode().expect("stored");
    pairs.push((b"z".into(), b"a table of that version".into()));
    let mut file = crate::format::tests::encode(&header_of(&machine), &[pairs]);
    let whole = scene.file(&file);
    assert_eq!(verify(&whole).expect("its hash is right"), expected);
    let refused = attempt(&whole, DEFAULT, &scene.member()).expect_err("of a later version");
    assert!(refused.to_string().contains("start release"), "{refused}");

    let at = file.windows(7).position(|it| it == b"a table").expect("the value");
    file[at] ^= 1;
    assert!(verify(&scene.file(&file)).is_err());
}

/// A state with `count` sessions, held locks, leased keys and overwritten values, and a tenth as many users and roles.
fn crowded(count: i64) -> Machine {
    let mut member = Member::new();
    member.apply(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    for id in 1..=count {
        let name = format!("{id:0200}");
        member.ok(open(id));
        member.ok(enter(id, 1, &[(&name, READ)]));
        member.ok(Command::put(put_on(&name, "", id)));
        member.ok(Command::put(put("history", &name)));
        if id % 10 == 0 {
            let name = name.repeat(5);
            member.ok(Command::Auth(AuthChange::RoleAdd { name: name.clone() }));
            member.ok(Command::Auth(AuthChange::UserAdd { name, password_hash: None }));
        }
    }
    member.machine
}

#[test]
fn the_heap_grows_only_by_the_bounded_hashes_of_the_keys() {
    // The smaller state already fills the largest pages.
    const COUNTS: [usize; 2] = [1_000, 3_000];
    let mut scene = Fixture::new();
    let [small, large] = COUNTS.map(|count| {
        in_both_etcd_formats(&crowded(count as i64)).map(|file| {
            let path = scene.file(&file);
            peak_bytes(|| {
                let Totals { keys, leases, .. } = verify(&path).expect("whole");
                assert_eq!((keys, leases), (2 * count + 1, count));
                crate::verify::origin(&path).expect("whole");
            })
        })
    });
    let hash_bytes = 2 * (COUNTS[1] - COUNTS[0]) * 32;
    for (small, large) in small.into_iter().zip(large) {
        assert!(small > 0 && large < small + hash_bytes, "{small} bytes have become {large}");
    }
}

#[test]
fn a_large_key_or_value_is_in_memory_once() {
    const LARGE_BYTES: usize = 2 << 20;
    let (mut scene, mut member) = (Fixture::new(), with_lock());
    for letter in ["a", "b"] {
        let large = letter.repeat(LARGE_BYTES);
        member.ok(Command::put(put(letter, &large)));
        member.ok(Command::put(put_on(&large, "", 7)));
    }
    for file in in_all_formats(&member.machine) {
        let path = scene.file(&file);
        let peak = peak_bytes(|| _ = verify(&path).expect("whole"));
        assert!((LARGE_BYTES..LARGE_BYTES * 5 / 4).contains(&peak), "{peak} bytes");
    }
}
