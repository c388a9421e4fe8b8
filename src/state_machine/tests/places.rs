//! Places in queues from cluster version 1 on, and the registration of those from version 0.

use super::*;

/// A lease id like those that servers create: its decimal form is not a valid hexadecimal number.
const NPM: i64 = 3943643195090703620;

/// A member whose cluster is at the latest version.
fn latest() -> Member {
    let mut member = Member::new();
    member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    member
}

fn enqueue(name: &str, lease: i64) -> Command {
    let (name, lease, value) = (key(name), LeaseId(lease), Bytes::new());
    let join = Join { client: Some("10.0.0.1:5".to_owned()), value, ..Join::new(name, lease) };
    Command::Join(Join { claim: Some(Claim::new(String::new(), 7)), ..join })
}

/// Joins the queue like our own services. Returns whether the lock is granted.
fn lock(member: &mut Member, name: &str, lease: i64) -> bool {
    match member.ok(enqueue(name, lease)) {
        Reply::Enqueued(queued) => queued.first,
        other => panic!("{other:?}"),
    }
}

/// A write of a recipe.
fn write_from(client: &str, write: KvWrite) -> Command {
    let write = Write::new(write);
    Command::Write(Write { client: client.to_owned(), ..write })
}

/// The keys of a queue; a star marks those that are not attached to their leases.
fn queue(member: &Member, name: &str) -> String {
    let (places, _) = member.machine.queue(name.as_bytes(), 100);
    let shown = places.iter().map(|place| {
        let star = if place.attached { "" } else { "*" };
        format!("{}{star}", place.record.key().escape_ascii())
    });
    shown.collect::<Vec<_>>().join(" ")
}

fn heads(outcome: &Outcome) -> Vec<(Bytes, bool)> {
    let heads = outcome.effects.iter().filter_map(|effect| match effect {
        Effect::QueueHead { key, lease_alive, .. } => Some((key.clone(), *lease_alive)),
        _ => None,
    });
    heads.collect()
}

#[test]
fn recipes_of_every_language_and_our_services_are_in_one_queue() {
    let mut member = latest();
    for id in [NPM, 0x4d, 0x5e, 78] {
        member.ok(grant(id, 60));
    }
    member.ok(Command::put(put_on("election/db/3943643195090703620", "node", NPM)));
    assert!(!lock(&mut member, "election/db", 0x4d));
    member.ok(Command::put(put_on("election/db/5e", "go", 0x5e)));
    member.ok(Command::put(put_on("election/db/78", "vitess", 78)));
    let all = "election/db/3943643195090703620 election/db/4d election/db/5e election/db/78";
    assert_eq!(queue(&member, "election/db"), all);
    member.restart();
    assert_eq!(queue(&member, "election/db"), all);
    let ended = member.apply(Command::revoke(LeaseId(NPM)));
    assert_eq!(heads(&ended), [(key("election/db/4d"), true)]);
}

#[test]
fn data_below_a_lock_is_not_a_place() {
    let mut member = latest();
    member.ok(grant(1, 60));
    member.ok(grant(2, 60));
    for (name, last) in [("jobs", "alpha"), ("tasks", "1042"), ("orders", "beef"), ("own", "2")] {
        member.ok(Command::put(put(&format!("{name}/{last}"), "data")));
        // Attached to a lease that it does not name.
        member.ok(Command::put(put_on(&format!("{name}/ab"), "data", 1)));
        for _ in 0..2 {
            assert!(member.machine.queue_head(name.as_bytes()).is_none(), "{name}");
            member.restart();
        }
        assert!(lock(&mut member, name, 1), "{name}");
        assert_eq!(queue(&member, name), format!("{name}/1"));
        member.ok(Command::delete(delete(one(&format!("{name}/{last}")))));
        assert_eq!(queue(&member, name), format!("{name}/1"));
    }
}

#[test]
fn a_key_on_another_lease_keeps_others_out_as_long_as_it_exists() {
    let unlock = unlock(key("n/1"));
    let expiry = Command::revoke(LeaseId(3));
    for (lease, end) in [(3, unlock.clone()), (3, expiry), (0, unlock)] {
        let mut member = latest();
        for id in [1, 2, 3] {
            member.ok(grant(id, 60));
        }
        assert!(lock(&mut member, "n", 1));
        member.ok(Command::put(put_on("n/1", "", lease)));
        member.ok(Command::revoke(LeaseId(1)));
        assert_eq!(member.machine.queue_names(b"", None, 9, 9).0, ["n"], "an operator finds it");
        assert!(!lock(&mut member, "n", 2));
        member.restart();
        let mut restored = Member::new();
        restored.install_backup_of(&member);
        assert_eq!([queue(&member, "n"), queue(&restored, "n")], ["n/1* n/2"; 2]);
        // Another lease with the first id changes nothing.
        member.ok(grant(1, 60));
        member.ok(Command::revoke(LeaseId(1)));
        assert_eq!(heads(&member.apply(end)), [(key("n/2"), true)]);
        assert_eq!(member.pairs(), "n/2=");
    }
}

#[test]
fn the_key_of_a_session_ends_with_it_even_on_another_lease() {
    use super::sessions::{WRITE, enter, open};
    for ended in [&[1][..], &[1, 3], &[3, 1]] {
        let mut member = latest();
        for command in [open(1), grant(2, 600), grant(3, 1), enter(1, 1, &[("n", WRITE)])] {
            member.ok(command);
        }
        member.ok(Command::put(put_on("n/1.1", "", 3)));
        assert!(!lock(&mut member, "n", 2));
        member.restart();
        let leases = Vec::from_iter(ended.iter().map(|id| ExpiredLease {
            id: LeaseId(*id),
            renewed_at_index: member.machine.leases().get(LeaseId(*id)).unwrap().renewed_at_index,
        }));
        let expired = member.apply_at(500_000, Command::LeaseExpire { term: 1, leases });
        assert_eq!(heads(&expired), [(key("n/2"), true)]);
        assert_eq!(member.pairs(), "n/2=");
    }
}

#[test]
fn before_version_7_a_key_on_another_lease_becomes_data_when_its_own_lease_ends() {
    for restarts in [false, true] {
        let mut member = Member::new();
        member.ok(Command::RaiseVersion(ClusterVersion { number: 6, ..ClusterVersion::SUPPORTED }));
        for id in [1, 2, 3] {
            member.ok(grant(id, 60));
        }
        assert!(lock(&mut member, "n", 1) && !lock(&mut member, "n", 2));
        // Without a lease, and with another one.
        member.ok(Command::put(put("n/1", "data")));
        assert_eq!(queue(&member, "n"), "n/1* n/2");
        member.ok(Command::put(put_on("n/1", "data", 3)));
        assert_eq!(queue(&member, "n"), "n/1* n/2");
        if restarts {
            member.restart();
        }
        let ended = member.apply(Command::revoke(LeaseId(1)));
        assert_eq!(heads(&ended), [(key("n/2"), true)]);
        assert_eq!(queue(&member, "n"), "n/2");
        assert_eq!(member.pairs(), "n/1=data n/2=", "data is not lost");
        // A new lease with the same id does not return the place that was before the holder.
        member.ok(grant(1, 60));
        member.ok(Command::put(put_on("n/1", "", 1)));
        assert_eq!(queue(&member, "n"), "n/2");
        assert_eq!(member.rejected(enqueue("n", 1)), Rejection::Detached(LeaseId(1)));
    }
}

#[test]
fn a_holder_without_its_lease_can_unlock() {
    let mut member = latest();
    member.ok(grant(1, 60));
    for by_token in [false, true] {
        assert!(lock(&mut member, "n", 1));
        let token = member.machine.queue_head(b"n").unwrap().create_revision();
        member.ok(Command::put(put("n/1", "an application's")));
        let outcome = member.apply(match by_token {
            true => Command::Release(Release::new(key("n"), token)),
            false => unlock(key("n/1")),
        });
        assert_eq!(outcome.reply, Ok(Reply::Left(true)));
    }
    member.ok(Command::put(put("n/1", "data")));
    assert_eq!(member.ok(unlock(key("n/1"))), Reply::Left(false));
}

#[test]
fn a_place_that_gets_its_lease_back_holds_its_lock_again() {
    let mut member = latest();
    member.ok(grant(1, 60));
    assert!(lock(&mut member, "n", 1));
    member.ok(Command::put(put("n/1", "")));
    member.ok(Command::put(put_on("n/1", "", 1)));
    assert_eq!(queue(&member, "n"), "n/1");
    member.ok(Command::revoke(LeaseId(1)));
    assert_eq!(member.pairs(), "");
}

#[test]
fn of_places_with_one_token_only_the_first_can_use_it() {
    let fenced = |token| {
        let fences = vec![Fence { name: key("n"), token }];
        Command::Write(Write { fences, ..Write::new(KvWrite::Put(put("x", "1"))) })
    };
    for order in [["n/1", "n/2", "n/3"], ["n/3", "n/1", "n/2"], ["n/2", "n/3", "n/1"]] {
        let mut member = latest();
        for id in [1, 2, 3] {
            member.ok(grant(id, 60));
        }
        let puts = order.map(|name| TxnOp::Put(put_on(name, "", name[2..].parse().unwrap())));
        member.ok(Command::txn(txn(vec![], puts.into(), vec![])));
        assert_eq!(member.apply(fenced(2)).revision, 3);
        for id in [1, 2] {
            member.ok(Command::revoke(LeaseId(id)));
            member.restart();
            assert_eq!(member.rejected(fenced(2)), Rejection::StaleFence { token: 2 }, "{order:?}");
        }
        // A place that was created alone has a valid token.
        member.ok(Command::revoke(LeaseId(3)));
        member.ok(grant(1, 60));
        assert!(lock(&mut member, "n", 1));
        let token = member.machine.queue_head(b"n").unwrap().create_revision();
        member.ok(fenced(token));
    }
}

#[test]
fn the_place_of_a_recipe_has_address_user_and_times() {
    let mut member = latest();
    member.ok(grant(1, 60));
    member.ok(grant(2, 60));
    let make = |name, lease| TxnOp::Put(put_on(name, "", lease));
    let both = txn(vec![], vec![make("n/1", 1), make("m/2", 2)], vec![]);
    let entry = CommandEntry {
        at: Timestamp(500),
        origin: Origin::default(),
        command: write_from("10.0.0.7:1", KvWrite::Txn(both)),
        principal: Some(Principal::User { name: "alice".to_owned(), auth_revision: 1 }),
    };
    member.apply_entry(&entry).reply.unwrap();
    for _ in 0..2 {
        for name in [b"n/1", b"m/2"] {
            let info = member.machine.place_info(name).unwrap();
            assert_eq!((info.client.as_str(), info.owner.as_str()), ("10.0.0.7:1", ""));
            assert_eq!((info.joined_at, info.granted_at), (Timestamp(500), Some(Timestamp(500))));
            assert_eq!(info.registration.as_ref().unwrap().user, "alice");
        }
        member.restart();
    }
}

fn release_from(lease: i64, client: &str, token: i64) -> Command {
    let release = Release::new(key("n"), token);
    Command::Release(Release { lease: LeaseId(lease), client: Some(client.to_owned()), ..release })
}

#[test]
fn a_release_by_another_client_is_recorded() {
    let mut member = latest();
    member.ok(grant(1, 60));
    let token = |member: &Member| member.machine.queue_head(b"n").unwrap().create_revision();
    // From the same address, or with the lease from another one.
    for (lease, client) in [(0, "10.0.0.1:5"), (1, "10.0.0.9:9")] {
        assert!(lock(&mut member, "n", 1));
        let release = release_from(lease, client, token(&member));
        assert_eq!(member.ok(release.clone()), Reply::Left(true));
        assert_eq!(member.ok(release), Reply::Left(false));
    }
    assert_eq!(member.machine.forced_releases().count(), 0);
    assert!(lock(&mut member, "n", 1));
    let held = token(&member);
    assert_eq!(member.ok(release_from(0, "10.0.0.9:9", held)), Reply::ReleasedByOther);
    // With the lease, but by another user.
    assert!(lock(&mut member, "n", 1));
    let command = release_from(1, "10.0.0.1:5", token(&member));
    let principal = Some(Principal::User { name: "bob".to_owned(), auth_revision: 1 });
    let entry = CommandEntry { at: Timestamp(0), origin: Origin::default(), command, principal };
    assert_eq!(member.apply_entry(&entry).reply, Ok(Reply::ReleasedByOther));
    for _ in 0..2 {
        let mut forced = member.machine.forced_releases();
        let by = |user: &str, client: &str| {
            Some(Releaser { user: user.into(), client: client.into(), by_force: false })
        };
        assert_eq!(forced.next().unwrap().releaser, by("bob", "10.0.0.1:5"));
        let first = forced.next().unwrap();
        assert_eq!((first.token, &first.releaser), (held, &by("", "10.0.0.9:9")));
        assert!(forced.next().is_none());
        drop(forced);
        member.restart();
    }
}

#[test]
fn places_of_version_0_are_registered_when_the_version_rises() {
    let mut member = Member::new();
    for id in [1, 2, 3, 0xbeef, NPM] {
        member.ok(grant(id, 60));
    }
    member.ok(Command::revoke(LeaseId(0xbeef)));
    member.ok(Command::put(put("n/beef", "data")));
    assert!(!lock(&mut member, "n", 1), "the behaviour of version 0");
    member.ok(Command::put(put_on("n/2", "", 2)));
    member.ok(Command::put(put("n/2", "an application's")));
    let npm = format!("m/{NPM}");
    member.ok(Command::put(put_on(&npm, "node", NPM)));
    assert!(lock(&mut member, "m", 3), "the behaviour of version 0");
    let raised = member.apply(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    assert_eq!(heads(&raised), [(key("n/1"), true)]);
    for _ in 0..2 {
        assert_eq!(queue(&member, "n"), "n/1 n/2*");
        assert_eq!(queue(&member, "m"), format!("{npm} m/3"));
        let info = member.machine.place_info(npm.as_bytes()).unwrap();
        assert!(info.registration.as_ref().unwrap().is_retroactive);
        assert_eq!(member.machine.place_info(b"m/3").unwrap().client, "10.0.0.1:5");
        member.restart();
    }
    member.ok(unlock(key("n/2")));
    assert_eq!(queue(&member, "n"), "n/1");
    let again = member.apply(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    assert_eq!((again.effects, queue(&member, "n")), (vec![], "n/1".to_owned()));
}

/// Checks the rules for queues after each random entry, by a scan of all keys.
#[test]
fn random_entries_never_leave_a_place_before_others_when_its_lease_has_ended() {
    for seed in 0..60 {
        let mut random = Random::new(seed);
        let mut member = latest();
        for step in 0..200 {
            let mut entry = random_entry(&mut random);
            entry.principal = None;
            model::bias_to_edge_cases(&mut random, &mut entry.command, &member.machine);
            if let Command::Auth(_) | Command::Alarm(_) = entry.command {
                continue;
            }
            member.apply_entry(&entry);
            if random.one_in(20) {
                member.restart();
            }
            for name in ["n", "n/x", "", "m"] {
                let (places, length) = member.machine.queue(name.as_bytes(), 100);
                assert_eq!(places.len(), length);
                let revisions = places.iter().map(|place| place.record.create_revision());
                assert!(revisions.is_sorted(), "seed {seed}, step {step}");
                for place in &places {
                    let registration = place.info.as_ref().unwrap().registration.as_ref().unwrap();
                    assert!(names_lease(place.record.key(), registration.lease));
                    let lives = member.machine.leases().contains(registration.lease);
                    assert!(lives || !place.attached, "seed {seed}, step {step}: {place:?}");
                    assert_eq!(place.attached, place.record.lease() == registration.lease);
                }
            }
        }
    }
}
