//! The history of locks: what it records, its limits, and what keeps it.

use super::*;

fn current() -> Member {
    let mut member = Member::new();
    member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    member
}

fn join(member: &mut Member, name: &str, lease: i64, owner: &str) -> i64 {
    member.apply(grant(lease, 60));
    let (name, lease) = (key(name), LeaseId(lease));
    let enqueue = Join::new(name, lease);
    let (owner, client) = (owner.to_owned(), "client".to_owned());
    let join = Join { owner: Some(owner), client: Some(client), ..enqueue };
    member.apply(Command::Join(join)).revision
}

fn release(name: &str, token: i64, lease: i64, forced: Option<Force>) -> Command {
    let release = Release { forced, ..Release::new(key(name), token) };
    Command::Release(Release { lease: LeaseId(lease), client: Some("other".into()), ..release })
}

/// Takes a place in the queue `name` and gives it up. Returns its token.
fn cycle(member: &mut Member, name: &str, owner: &str) -> i64 {
    let token = join(member, name, 1, owner);
    member.ok(release(name, token, 1, None));
    token
}

fn in_session(lease: i64, action: SessionAction) -> Command {
    Command::Session(SessionCommand { lease: LeaseId(lease), epoch: 1, action })
}

fn past(member: &Member, name: &str) -> Vec<PastPlace> {
    member.machine.past_places(name.as_bytes())
}

#[test]
fn a_row_has_the_times_of_its_place_and_who_took_it_by_force() {
    let mut member = current();
    let first = join(&mut member, "n", 1, "alice");
    member.apply_at(100, Command::Tick);
    let second = join(&mut member, "n", 2, "bob");
    member.apply_at(300, release("n", first, 1, None));
    let force = Force { by: "ops".into(), reason: "stuck".into() };
    member.apply_at(700, release("n", second, 0, Some(force)));
    let [bob, alice] = &past(&member, "n")[..] else { panic!("two places have ended") };
    assert_eq!((alice.token, &*alice.owner, alice.end), (first, "alice", End::Released));
    assert_eq!((bob.token, &*bob.owner, bob.end), (second, "bob", End::Forced));
    let times = (bob.joined_at, bob.granted_at, bob.ended_at);
    assert_eq!(times, (Timestamp(100), Some(Timestamp(300)), Timestamp(700)));
    let ended_by = bob.ended_by.as_ref().unwrap();
    assert_eq!([&ended_by.by, &ended_by.reason, &ended_by.client], ["ops", "stuck", "other"]);
    assert_eq!((&alice.ended_by, past(&member, "n/").len()), (&None, 0));
}

#[test]
fn each_way_to_end_a_place_has_its_cause() {
    let mut member = current();
    let last_end = |member: &Member| past(member, "n")[0].end;
    let token = join(&mut member, "n", 1, "me");
    member.ok(release("n", token, 0, None));
    assert_eq!(last_end(&member), End::ReleasedByOther);
    join(&mut member, "n", 1, "me");
    member.ok(Command::delete(delete(one("n/1"))));
    assert_eq!(last_end(&member), End::Deleted);
    member.ok(Command::put(put_on("n/1", "", 1)));
    member.ok(Command::delete(delete(one("n/1"))));
    assert_eq!(last_end(&member), End::Released, "that is how a recipe releases");
    join(&mut member, "n", 1, "me");
    member.ok(Command::revoke(LeaseId(1)));
    assert_eq!(last_end(&member), End::Revoked);
    join(&mut member, "n", 2, "me");
    member.ok(Command::put(put("n/2", "")));
    member.ok(Command::revoke(LeaseId(2)));
    member.ok(unlock(key("n/2")));
    assert_eq!(last_end(&member), End::Detached);
    join(&mut member, "n", 3, "me");
    let renewed_at_index = member.machine.leases().get(LeaseId(3)).unwrap().renewed_at_index;
    let leases = vec![ExpiredLease { id: LeaseId(3), renewed_at_index }];
    member.apply_at(100_000, Command::LeaseExpire { term: 1, leases });
    assert_eq!((last_end(&member), past(&member, "n").len()), (End::Expired, 6));
}

#[test]
fn places_of_sessions_keep_their_slots_and_an_absent_waiter_is_abandoned() {
    let mut member = current();
    for lease in 1..=3 {
        let (owner, client) = (format!("s{lease}"), String::new());
        member.ok(in_session(lease, SessionAction::Open { ttl_seconds: 60, owner, client }));
        let wants = vec![Want { name: key("n"), weight: 1, limit: 2, value: Bytes::new() }];
        let enter = Enter::new(1, wants);
        member.ok(in_session(lease, SessionAction::Enter(enter)));
    }
    member.ok(in_session(3, SessionAction::DETACH));
    member.ok(in_session(2, SessionAction::Leave { id: 1 }));
    member.ok(in_session(1, SessionAction::Close));
    let rows = past(&member, "n");
    let rows: Vec<_> = rows.iter().map(|it| (&*it.owner, it.limit, it.slot, it.end)).collect();
    let expected = [
        ("s1", 2, Some(0), End::Released),
        ("s3", 2, None, End::Abandoned),
        ("s2", 2, Some(1), End::Released),
    ];
    assert_eq!(rows, expected);
}

#[test]
fn a_busy_lock_displaces_only_its_own_rows_and_waiters_displace_no_holders() {
    let mut member = current();
    cycle(&mut member, "quiet", "");
    let holders: Vec<i64> = (0..120).map(|_| cycle(&mut member, "busy", "")).collect();
    join(&mut member, "busy", 2, "");
    let waiters: Vec<i64> = (0..120).map(|_| cycle(&mut member, "busy", "")).collect();
    let kept = past(&member, "busy").into_iter().rev().map(|place| place.token);
    assert_eq!(Vec::from_iter(kept), [&holders[20..], &waiters[70..]].concat());
    assert_eq!(past(&member, "quiet").len(), 1);
}

#[test]
fn beyond_the_limits_of_all_locks_the_oldest_rows_go() {
    for (owner, locks) in [(String::new(), 20_010), ("x".repeat(64 << 10), 70)] {
        let mut member = current();
        cycle(&mut member, "oldest", "");
        for number in 0..locks {
            if owner.is_empty() {
                member.ok(Command::put(put_on(&format!("{number}/1"), "", 1)));
            } else {
                join(&mut member, &number.to_string(), 1, &owner);
            }
        }
        member.ok(Command::revoke(LeaseId(1)));
        member.restart();
        let rows: usize = (0..locks).map(|number| past(&member, &number.to_string()).len()).sum();
        assert_eq!(rows, if owner.is_empty() { 20_000 } else { 63 });
        assert!(past(&member, "oldest").is_empty());
    }
}

#[test]
fn removed_rows_leave_the_engine_and_a_restart_brings_none_back() {
    let (mut random, mut member) = (Random::new(1), current());
    for round in 0..6_000 {
        // Rare names keep one row in most chunks, and a few large rows exceed the size of the whole history.
        let name =
            if random.one_in(20) { format!("rare{round}") } else { random.below(3).to_string() };
        let owner_bytes = if (3_000..3_090).contains(&round) { 64 << 10 } else { 200 };
        cycle(&mut member, &name, &"x".repeat(owner_bytes));
        if round % 257 == 0 {
            let before = member.machine.hash();
            member.restart();
            assert_eq!(member.machine.hash(), before, "round {round}");
        }
    }
    let is_past = |(key, _): &Pair| key[0] == schema::PAST_PREFIX;
    let kept = member.machine.image().flatten().filter(is_past).map(|(_, rows)| rows.len());
    let mut stored_bytes = 0;
    let mut count = |_: &[u8], rows: &[u8]| {
        stored_bytes += rows.len();
        true
    };
    member.engine.scan(&[schema::PAST_PREFIX], &mut count).unwrap();
    // Four times the rows, of which up to 31 are large.
    assert!(stored_bytes <= 4 * kept.sum::<usize>() + 31 * (65 << 10), "{stored_bytes}");
}

#[test]
fn a_restart_a_snapshot_and_a_compaction_keep_the_history_but_a_backup_has_none() {
    let (mut member, mut other) = (current(), current());
    for _ in 0..105 {
        cycle(&mut member, "n", "me");
    }
    let rows = past(&member, "n");
    member.ok(Command::Compact { revision: member.view().revision() });
    member.scrub_all();
    member.restart();
    other.install(member.machine.image());
    assert_eq!([past(&member, "n"), past(&other, "n")], [rows.clone(), rows]);
    assert_eq!(member.machine.hash(), other.machine.hash());
    for member in [&mut member, &mut other] {
        cycle(member, "n", "next");
    }
    assert_eq!(past(&member, "n"), past(&other, "n"));
    other.install_backup_of(&member);
    assert!(past(&other, "n").is_empty());
}

#[test]
fn nothing_is_recorded_before_cluster_version_2() {
    let mut member = Member::new();
    member.ok(Command::RaiseVersion(ClusterVersion { number: 1, ..ClusterVersion::FIRST }));
    cycle(&mut member, "n", "me");
    assert_eq!(past(&member, "n"), []);
}
