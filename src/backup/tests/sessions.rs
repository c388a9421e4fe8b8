//! The places of sessions, and the newer parts of users, in a backup.

use super::*;
use holdfast_state_machine::testing::sessions::{READ, enter, open};
use holdfast_state_machine::{AuthChange, PasswordHash};

/// Two readers hold `n`.
fn with_readers() -> Member {
    let mut member = Member::new();
    member.apply(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    member.ok(open(7));
    member.ok(enter(7, 1, &[("n", READ)]));
    member.ok(enter(7, 2, &[("n", READ)]));
    member
}

fn holds(machine: &Machine) -> Vec<bool> {
    machine.queue(b"n", 9).0.iter().map(|place| place.holds).collect()
}

#[test]
fn a_restore_keeps_shared_holders_and_ends_their_sessions() {
    let (mut scene, member) = (Fixture::new(), with_readers());
    let file = scene.file(&in_etcd_format(&member.machine));
    let (_, machine) = scene.restored(&file, DEFAULT);
    assert_eq!(machine.queue(b"n", 9), member.machine.queue(b"n", 9));
    assert_eq!((holds(&machine), machine.session(LeaseId(7))), (vec![true; 2], None));
    let (_, machine) = scene.restored(&file, RestoreRebase { forget_leases: true, ..DEFAULT });
    assert!(holds(&machine).is_empty());
}

#[test]
fn an_image_that_was_converted_in_place_gives_the_same_file() {
    let machine = with_readers().machine;
    let mut image = machine.image();
    image.convert_for_backup();
    assert_eq!(image_in_etcd_format(image, header_of(&machine)), in_etcd_format(&machine));
}

#[test]
fn etcd_finds_every_lease_beside_places_in_its_own_order() {
    let mut member = with_readers();
    let ids: Vec<i64> = (7..700).chain(-700..0).collect();
    for id in &ids[1..] {
        member.ok(grant(*id, 60));
    }
    let file = in_etcd_format(&member.machine);
    let mut bolt = Bolt::open(Cursor::new(&file), (file.len() - HASH_BYTES) as u64).unwrap();
    let mut found = Vec::new();
    let read = bolt.read_bucket(b"lease", |key, _| {
        found.push(i64::from_be_bytes(key.try_into().unwrap()));
        Ok::<_, BoltError>(())
    });
    read.unwrap();
    assert_eq!(found, ids);
}

#[test]
fn a_restore_keeps_old_passwords_and_backup_rights() {
    let (mut scene, mut member) = (Fixture::new(), with_readers());
    let (name, hash) = (|| "u".to_owned(), |text: &str| PasswordHash(text.to_owned()));
    for change in [
        AuthChange::UserAdd { name: name(), password_hash: Some(hash("old")) },
        AuthChange::UserRotatePassword {
            name: name(),
            password_hash: hash("new"),
            old_ends_unix_seconds: 9,
        },
        AuthChange::UserAllowBackups { name: name(), allowed: true },
    ] {
        member.ok(Command::Auth(change));
    }
    let file = scene.file(&in_etcd_format(&member.machine));
    let (_, machine) = scene.restored(&file, DEFAULT);
    assert_eq!((machine.auth(), machine.version()), (member.machine.auth(), ClusterVersion::FLOOR));
}
