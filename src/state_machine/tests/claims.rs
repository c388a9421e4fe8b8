//! Several calls with one queue key: it stays as long as one of them depends on it.

use super::*;

fn call(number: u64) -> Claim {
    Claim::new(String::new(), number)
}

fn hold(name: &str, number: u64) -> Claim {
    Claim::new(name.to_owned(), number)
}

/// A call on lock `n`. Returns its claim as it is stored for the key, and whether it created the key.
fn enter(member: &mut Member, lease: i64, claim: &Claim) -> (Claim, bool) {
    let (name, lease) = (key("n"), LeaseId(lease));
    let join = Join::new(name, lease);
    let reply = member.ok(Command::Join(Join { claim: Some(claim.clone()), ..join }));
    let Reply::Enqueued(queued) = reply else { panic!("{reply:?}") };
    (claim.clone().on_key(queued.created), queued.created)
}

fn withdraw(member: &mut Member, name: &str, claim: &Claim) -> Reply {
    let present = member.view().get(&key(name));
    let create_revision = present.map_or(0, |present| present.create_revision());
    member.ok(Command::Withdraw { key: key(name), create_revision, claim: claim.clone() })
}

fn release(member: &mut Member, token: i64, hold: &str) -> Reply {
    let (name, hold) = (key("n"), hold.to_owned());
    member.ok(Command::ReleaseHold(ReleaseHold { name, token, hold, client: String::new() }))
}

fn member() -> Member {
    let mut member = Member::new();
    for id in [1, 2] {
        member.ok(grant(id, 60));
    }
    member
}

fn claims_stored(member: &Member) -> usize {
    let mut rows = 0;
    let mut count = |_: &[u8], _: &[u8]| {
        rows += 1;
        true
    };
    member.engine.scan(&[schema::CLAIMS_PREFIX], &mut count).unwrap();
    rows
}

/// Two calls with one lease, and another client that waits. Each call joins, and may withdraw later, once
/// or twice. In every order of these entries, the key exists exactly while a call depends on it.
#[test]
fn a_key_stays_while_any_call_depends_on_it_in_every_order() {
    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Step {
        Join(usize),
        Withdraw(usize),
    }
    fn orders(done: &mut Vec<Step>, left: [usize; 2], all: &mut Vec<Vec<Step>>) {
        all.push(done.clone());
        for call in 0..2 {
            let step = match left[call] {
                3 => Step::Join(call),
                1 | 2 => Step::Withdraw(call),
                _ => continue,
            };
            let mut left = left;
            left[call] -= 1;
            done.push(step);
            orders(done, left, all);
            done.pop();
        }
    }
    let mut all = Vec::new();
    orders(&mut Vec::new(), [3, 3], &mut all);
    for restarts in [false, true] {
        for order in &all {
            let mut member = member();
            let mut claims = [call(1), call(2)];
            let mut tokens = [0; 2];
            let mut relies = [false; 2];
            for step in order {
                match *step {
                    Step::Join(it) => {
                        claims[it] = enter(&mut member, 1, &call(it as u64 + 1)).0;
                        tokens[it] = member.view().get(b"n/1").unwrap().create_revision();
                        relies[it] = true;
                        if it == 0 {
                            enter(&mut member, 2, &call(9));
                        }
                    }
                    Step::Withdraw(it) => {
                        let claim = claims[it].clone();
                        let create_revision = tokens[it];
                        member.ok(Command::Withdraw { key: key("n/1"), create_revision, claim });
                        relies[it] = false;
                    }
                }
                if restarts {
                    member.restart();
                }
                let there = member.view().get(b"n/1").is_some();
                assert_eq!(there, relies != [false; 2], "{order:?} after {step:?}");
            }
            if relies == [false; 2] {
                assert_eq!(claims_stored(&member), 0, "{order:?}");
            }
        }
    }
}

#[test]
fn a_lock_with_a_single_call_stores_no_claim() {
    let mut member = member();
    let (claim, created) = enter(&mut member, 1, &call(1));
    assert_eq!((created, claims_stored(&member)), (true, 0));
    // The same call is repeated, because its outcome was lost. It has two claims and withdraws one, because
    // it is unknown which attempt created the key.
    let (again, created) = enter(&mut member, 1, &call(1));
    assert_eq!((created, claims_stored(&member)), (false, 1));
    enter(&mut member, 1, &call(1));
    assert_eq!(withdraw(&mut member, "n/1", &again), Reply::StillClaimed);
    assert_eq!(claims_stored(&member), 0);
    assert_eq!(withdraw(&mut member, "n/1", &claim), Reply::Left(true));
}

#[test]
fn a_key_with_more_than_the_maximum_of_claims_stays_until_its_lease_ends() {
    let mut member = member();
    let mut claims: Vec<Claim> =
        (1..=40).map(|number| enter(&mut member, 1, &call(number)).0).collect();
    claims.dedup();
    assert_eq!(claims.len(), 40);
    member.restart();
    for claim in &claims {
        assert_eq!(withdraw(&mut member, "n/1", claim), Reply::StillClaimed);
    }
    member.ok(Command::revoke(LeaseId(1)));
    assert_eq!(claims_stored(&member), 0);
}

#[test]
fn a_lock_is_free_when_the_last_of_its_counted_holds_is_released() {
    let mut member = member();
    let (first, created) = enter(&mut member, 1, &hold("a", 1));
    assert!(created && first == hold("a", 1));
    let token = member.view().get(b"n/1").unwrap().create_revision();
    enter(&mut member, 2, &call(9));
    // Each call is repeated, as by a client that did not receive the answer.
    for (name, number) in [("a", 2), ("b", 3), ("b", 4)] {
        assert!(!enter(&mut member, 1, &hold(name, number)).1);
    }
    member.restart();
    // One of the calls for `b` fails. The other still has its claim.
    assert_eq!(withdraw(&mut member, "n/1", &hold("b", 3)), Reply::StillClaimed);
    for _ in 0..2 {
        assert_eq!(release(&mut member, token, "a"), Reply::StillClaimed);
    }
    assert_eq!(release(&mut member, token, "c"), Reply::StillClaimed, "it never was");
    assert_eq!(release(&mut member, token, "b"), Reply::Left(true));
    assert_eq!(release(&mut member, token, "b"), Reply::Left(false));
    assert_eq!(member.machine.queue_head(b"n").unwrap().key(), b"n/2");
}

#[test]
fn the_number_of_counted_holds_is_limited() {
    let mut member = member();
    let named = |number: u64| hold(&format!("h{number}"), number);
    for round in 0..3 {
        for number in 0..16 {
            enter(&mut member, 1, &Claim { call: number + round * 16 + 1, ..named(number) });
        }
    }
    let token = member.view().get(b"n/1").unwrap().create_revision();
    let enqueue = Join::new(key("n"), LeaseId(1));
    let more = Join { claim: Some(named(16)), ..enqueue };
    assert_eq!(member.rejected(Command::Join(more)), Rejection::TooManyHolds(16));
    for number in 0..16 {
        let left = release(&mut member, token, &format!("h{number}"));
        assert_eq!(left, if number == 15 { Reply::Left(true) } else { Reply::StillClaimed });
    }
}
