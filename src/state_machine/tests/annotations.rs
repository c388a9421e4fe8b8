//! The kinds and labels of places, and who has kept whom waiting.

use std::time::Duration;

use super::*;
use crate::testing::sessions::{WRITE, annotated, command, enter, leave, with_sessions};

const LONG: Duration = Duration::from_secs(10);

fn take(member: &mut Member, at: u64, id: u64, kind: RequestKind, label: &str) {
    let enter = SessionAction::Enter(annotated(id, "n", kind, label));
    member.apply_at(at, command(1, 1, enter)).reply.unwrap();
}

fn places(member: &Member) -> Vec<(RequestKind, String)> {
    let queue = member.machine.queue(b"n", usize::MAX).0.into_iter();
    queue.map(|place| (place.kind(), place.info.unwrap().annotation.label)).collect()
}

#[test]
fn a_place_has_the_kind_that_its_client_said_and_else_that_of_etcds_convention() {
    let (mut member, mut other) = (with_sessions(), Member::new());
    let empty_bytes = member.machine.used_bytes();
    take(&mut member, 0, 1, RequestKind::Election, "first");
    let mut lock = annotated(2, "n", RequestKind::Lock, "");
    lock.wants[0].value = key("v");
    member.ok(command(1, 1, SessionAction::Enter(lock)));
    (11..=14).for_each(|lease| _ = member.ok(grant(lease, 60)));
    member.ok(Command::Join(Join { rewrite: true, ..Join::new(key("n"), LeaseId(11)) }));
    member.ok(Command::Join(Join { label: "etcd".into(), ..Join::new(key("n"), LeaseId(12)) }));
    member.ok(Command::put(put_on("n/d", "", 13)));
    member.ok(Command::put(put_on("n/e", "v", 14)));
    let (lock, election) = (RequestKind::Lock, RequestKind::Election);
    let expected = [
        (election, "first"),
        (lock, ""),
        (election, ""),
        (lock, "etcd"),
        (lock, ""),
        (election, ""),
    ];
    let used_bytes = member.machine.used_bytes();
    member.restart();
    other.install(member.machine.image());
    for member in [&member, &other] {
        assert_eq!(places(member), expected.map(|(kind, label)| (kind, label.to_owned())));
        assert_eq!(member.machine.used_bytes(), used_bytes);
    }
    member.ok(leave(1, 1));
    assert_eq!(member.machine.past_places(b"n")[0].label, "first");
    assert!(used_bytes > empty_bytes && member.machine.places.label_bytes == 4);
}

#[test]
fn a_backup_has_only_the_forms_of_places_that_the_previous_release_reads() {
    let (mut member, mut restored) = (with_sessions(), Member::new());
    take(&mut member, 0, 1, RequestKind::Once, "session");
    member.ok(grant(11, 60));
    member.ok(Command::Join(Join::new(key("n"), LeaseId(11))));
    let formats = |member: &Member| {
        let places = member.machine.image().flatten().filter(|it| it.0[0] == schema::PLACE_PREFIX);
        Vec::from_iter(places.map(|(_, value)| value[0]))
    };
    restored.install_backup_of(&member);
    assert_eq!([formats(&member), formats(&restored)], [[5, 4], [3, 2]]);
}

#[test]
fn the_obstacle_of_a_grant_is_the_hold_that_took_most_of_its_wait() {
    let mut member = with_sessions();
    // The first hold is the longest, but ends soon after the last request has come.
    for (at, id, label) in
        [(0, 1, "early"), (9_000, 2, "slow"), (9_000, 3, "quick"), (9_000, 4, "")]
    {
        take(&mut member, at, id, RequestKind::Lock, label);
    }
    assert_eq!(member.machine.longest_obstacle(LeaseId(1), 1), None);
    for (at, id) in [(9_100, 1), (9_900, 2), (9_950, 3)] {
        member.apply_at(at, leave(1, id));
    }
    let (name, holder) = member.machine.longest_obstacle(LeaseId(1), 4).unwrap();
    assert_eq!((&name[..], &holder.label[..]), (&b"n"[..], "slow"));
}

#[test]
fn a_hold_blocks_when_present_and_past_waits_add_up() {
    let mut member = with_sessions();
    let blockage =
        |member: &Member, at| member.machine.blockage(LeaseId(1), 1, Timestamp(at), LONG);
    take(&mut member, 0, 1, RequestKind::Lock, "holder");
    take(&mut member, 20_000, 2, RequestKind::Lock, "gave up");
    member.apply_at(26_000, leave(1, 2));
    assert_eq!(blockage(&member, 99_000), None);
    take(&mut member, 30_000, 3, RequestKind::Lock, "waits");
    assert_eq!(blockage(&member, 33_999), None);
    let found = blockage(&member, 34_000).unwrap();
    assert_eq!((found.waited, found.waiting, found.gave_up), (LONG, 1, 1));
    assert!(matches!(found.waiter, AnyPlace::Present(_, 1)));
    member.apply_at(35_000, leave(1, 3));
    let found = blockage(&member, 35_000).unwrap();
    assert!(matches!(found.waiter, AnyPlace::Past(place) if place.label == "waits"));
}

#[test]
fn a_leader_blocks_no_one_and_a_standby_is_not_blocked() {
    let mut member = with_sessions();
    (1..=2).for_each(|id| take(&mut member, 0, id, RequestKind::Election, ""));
    take(&mut member, 0, 3, RequestKind::Once, "");
    let first_blocked = |member: &Member| {
        let (_, size) = member.machine.queue_sizes(std::ops::Bound::Unbounded).next().unwrap();
        member.machine.first_blocked(b"n", size.unwrap()).map(|(_, ahead)| ahead)
    };
    assert_eq!(member.machine.blockage(LeaseId(1), 1, Timestamp(99_000), LONG), None);
    assert_eq!(first_blocked(&member), None);
    take(&mut member, 0, 4, RequestKind::Lock, "");
    assert_eq!(first_blocked(&member), Some(3));
    member.ok(enter(2, 1, &[("n", WRITE)]));
    assert_eq!(first_blocked(&member), Some(3));
}
