//! The places of sessions in a backup.

use super::*;
use crate::machine::tests::sessions::{READ, enter, open};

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
fn an_earlier_release_finds_exclusive_places() {
    let mut copy = Member::new();
    copy.install(with_readers().machine.image().for_backup().unwrap().0);
    assert_eq!((copy.machine.version().number, holds(&copy.machine)), (1, vec![true, false]));
}
