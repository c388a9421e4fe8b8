//! The data of places in queues, and locks that are released by others than their holders.

use super::*;

fn join(name: &str, lease: i64, owner: &str) -> Join {
    Join {
        owner: Some(owner.to_owned()),
        client: Some("c:1".to_owned()),
        ..Join::new(key(name), LeaseId(lease))
    }
}

fn owners(member: &Member, name: &str) -> String {
    let (queue, _) = member.machine.queue(name.as_bytes(), 10);
    let owners = queue.iter().map(|place| match &place.info {
        Some(info) => format!(
            "{}:{}-{}",
            info.owner,
            info.joined_at.0,
            info.granted_at.map_or("".to_owned(), |at| at.0.to_string())
        ),
        None => "?".to_owned(),
    });
    owners.collect::<Vec<_>>().join(" ")
}

fn release(name: &str, token: i64) -> Command {
    Command::Release(Release::new(key(name), token))
}

fn force(name: &str, token: i64) -> Command {
    let force = Force { by: "op".into(), reason: "stuck".into() };
    Command::Release(Release { forced: Some(force), ..Release::new(key(name), token) })
}

#[test]
fn a_place_has_its_owner_and_times_until_its_key_is_deleted() {
    let mut member = Member::new();
    for id in 1..=4 {
        member.ok(grant(id, 60));
    }
    member.apply_at(100, Command::Join(join("n", 1, "alice"))).reply.unwrap();
    member.apply_at(200, Command::Join(join("n", 2, "bob"))).reply.unwrap();
    // A place that was not created by our own API has no owner.
    member.ok(Command::put(put_on("n/3", "", 3)));
    assert_eq!(owners(&member, "n"), "alice:100-100 bob:200- ?");
    // The call is repeated, perhaps through another member: place and times stay.
    let again = member.apply_at(300, Command::Join(join("n", 2, "bobby")));
    assert_eq!(again.revision, 4);
    assert_eq!(again.effects, [Effect::PlaceChanged { key: key("n/2") }]);
    member.restart();
    assert_eq!(owners(&member, "n"), "alice:100-100 bobby:200- ?");
    member.apply_at(400, release("n", 2)).reply.unwrap();
    assert_eq!(owners(&member, "n"), "bobby:200-400 ?");
    member.ok(Command::revoke(LeaseId(2)));
    assert_eq!(owners(&member, "n"), "?");
    assert!(member.machine.place_info(b"n/2").is_none());
    member.restart();
    assert_eq!(owners(&member, "n"), "?");
}

/// Joins a queue like etcd's services.
fn enqueue_from(client: &str, name: &str, lease: i64) -> Command {
    let (claim, client) = (Some(Claim::new(String::new(), 7)), Some(client.to_owned()));
    Command::Join(Join { claim, client, ..Join::new(key(name), LeaseId(lease)) })
}

#[test]
fn a_caller_of_etcds_services_has_address_and_times_and_keeps_its_lease() {
    let mut member = Member::new();
    member.ok(grant(1, 60));
    member.ok(grant(2, 60));
    member.apply_at(100, enqueue_from("c:1", "n", 1)).reply.unwrap();
    member.apply_at(200, enqueue_from("c:2", "n", 2)).reply.unwrap();
    assert_eq!(owners(&member, "n"), ":100-100 :200-");
    // The call is repeated, perhaps through another member. Waiting calls need no notification.
    let again = member.apply_at(300, enqueue_from("c:3", "n", 2));
    assert_eq!((again.revision, again.effects), (3, vec![]));
    let clients = |member: &Member| {
        let (queue, _) = member.machine.queue(b"n", 10);
        queue.into_iter().map(|place| place.info.unwrap().client).collect::<Vec<_>>()
    };
    assert_eq!(clients(&member), ["c:1", "c:3"]);
    member.restart();
    assert_eq!(clients(&member), ["c:1", "c:3"]);
    member.apply_at(400, release("n", 2)).reply.unwrap();
    assert!(member.machine.leases().contains(LeaseId(1)));
    assert_eq!(owners(&member, "n"), ":200-400");
    // An owner that was set by our own API stays.
    member.ok(Command::Join(join("n", 2, "bob")));
    member.ok(enqueue_from("c:4", "n", 2));
    assert_eq!(
        (owners(&member, "n"), clients(&member)),
        ("bob:200-400".into(), vec!["c:4".into()])
    );
}

#[test]
fn a_call_that_does_not_wait_leaves_a_held_lock_unchanged() {
    let mut member = Member::new();
    member.ok(grant(1, 60));
    member.ok(grant(2, 60));
    let try_lock = |lease| Command::Join(Join { only_if_free: true, ..join("n", lease, "") });
    assert!(matches!(member.ok(try_lock(1)), Reply::Enqueued(Enqueued { first: true, .. })));
    assert!(matches!(member.ok(try_lock(1)), Reply::Enqueued(Enqueued { created: false, .. })));
    let tried = member.apply(try_lock(2));
    assert_eq!((tried.reply, tried.revision, tried.effects), (Ok(Reply::Busy), 2, vec![]));
    assert_eq!(member.rejected(try_lock(3)), Rejection::LeaseNotFound(LeaseId(3)));
}

#[test]
fn a_release_ends_the_lease_that_was_created_for_the_place_and_no_other() {
    let mut member = Member::new();
    member.ok(grant(1, 60));
    member.ok(grant(2, 60));
    member.ok(Command::Join(Join { owns_lease: true, ..join("n", 1, "") }));
    member.ok(Command::Join(join("n", 2, "")));
    assert_eq!(member.ok(release("n", 7)), Reply::Left(false));
    assert_eq!(member.ok(release("m", 2)), Reply::Left(false));
    assert_eq!(member.ok(release("n", 2)), Reply::Left(true));
    assert_eq!(member.ok(release("n", 2)), Reply::Left(false));
    assert!(!member.machine.leases().contains(LeaseId(1)));
    assert_eq!(member.ok(release("n", 3)), Reply::Left(true));
    assert!(member.machine.leases().contains(LeaseId(2)));
    // Only a forced release deletes the key of an application.
    member.ok(Command::put(put("n/5", "data")));
    assert_eq!(member.ok(release("n", 6)), Reply::Left(false));
    assert_eq!(member.ok(force("n", 6)), Reply::Left(true));
    assert_eq!(member.pairs(), "");
}

#[test]
fn a_release_takes_no_other_lock_from_the_lease_that_was_created_for_its_place() {
    let by_claim = |member: &mut Member| {
        let (claim, join) = (Claim::new(String::new(), 7), join("n", 1, ""));
        let again = Command::Join(Join { claim: Some(claim.clone()), ..join });
        assert!(matches!(member.ok(again), Reply::Enqueued(Enqueued { created: false, .. })));
        let creator = Claim::new(String::new(), 1).on_key(true);
        for (claim, left) in [(claim, Reply::StillClaimed), (creator, Reply::Left(true))] {
            let key = key("n/1");
            assert_eq!(member.ok(Command::Withdraw { key, create_revision: 2, claim }), left);
        }
    };
    let by = |command: Command| {
        move |member: &mut Member| assert_eq!(member.ok(command.clone()), Reply::Left(true))
    };
    let ways: [&dyn Fn(&mut Member); 3] = [&by(release("n", 2)), &by(force("n", 2)), &by_claim];
    for release in ways {
        let mut member = Member::new();
        member.ok(grant(1, 60));
        member.ok(grant(2, 60));
        member.ok(Command::Join(Join { owns_lease: true, ..join("n", 1, "") }));
        member.ok(Command::Join(join("m", 1, "")));
        member.ok(Command::Join(join("m", 2, "")));
        release(&mut member);
        assert!(member.machine.queue_head(b"n").is_none());
        assert_eq!(member.machine.queue_head(b"m").unwrap().key(), b"m/1");
    }
}

#[test]
fn the_number_of_recorded_forced_releases_is_limited() {
    let mut member = Member::new();
    member.ok(grant(1, 60));
    for turn in 0..1_003 {
        let name = format!("n{turn}");
        let Reply::Enqueued(queued) = member.ok(Command::Join(join(&name, 1, "alice"))) else {
            panic!("it is free")
        };
        assert_eq!(member.ok(force(&name, queued.create_revision)), Reply::Left(true));
    }
    assert_eq!(member.ok(force("n1", 2)), Reply::Left(false));
    for _ in 0..2 {
        let forced: Vec<_> = member.machine.forced_releases().collect();
        assert_eq!((forced.len(), &forced[0].name[..]), (1_000, &b"n1002"[..]));
        assert_eq!((forced[999].name.as_ref(), forced[999].owner.as_str()), (&b"n3"[..], "alice"));
        member.restart();
    }
}

#[test]
fn a_release_request_is_stored_for_the_holder_until_it_leaves() {
    let mut member = Member::new();
    member.ok(grant(1, 60));
    member.ok(grant(2, 60));
    let ask = |token| {
        let (by, reason) = ("op".to_owned(), "please".to_owned());
        Command::RequestRelease(RequestRelease { name: key("n"), token, by, reason })
    };
    assert_eq!(member.ok(ask(0)), Reply::ReleaseRequested(None));
    member.ok(Command::Join(join("n", 1, "")));
    member.ok(Command::Join(join("n", 2, "")));
    assert_eq!(member.ok(ask(3)), Reply::ReleaseRequested(None), "it waits");
    let is_delivered = |member: &Member| {
        member
            .machine
            .place_info(b"n/1")
            .and_then(|info| info.release_request.clone())
            .map(|request| request.delivered)
    };
    assert_eq!(is_delivered(&member), None);
    for token in [0, 2] {
        let asked = member.apply(ask(token));
        assert_eq!(asked.reply, Ok(Reply::ReleaseRequested(Some((key("n/1"), 2)))));
        assert_eq!(asked.effects, [Effect::PlaceChanged { key: key("n/1") }]);
        assert_eq!(is_delivered(&member), Some(false));
        member.ok(Command::AckReleaseRequest { key: key("n/1"), create_revision: 3 });
        assert_eq!(is_delivered(&member), Some(false), "another key's");
        member.ok(Command::AckReleaseRequest { key: key("n/1"), create_revision: 2 });
        assert_eq!(is_delivered(&member), Some(true));
    }
    member.ok(release("n", 2));
    assert!(member.machine.place_info(b"n/2").is_some_and(|info| info.release_request.is_none()));
}

#[test]
fn names_of_locks_are_returned_in_pages() {
    let mut member = Member::new();
    member.ok(grant(1, 60));
    for name in ["a", "b/1", "b/2", "b/3", "c"] {
        member.ok(Command::Join(join(name, 1, "")));
    }
    // These keys look like queues and are not.
    member.ok(Command::put(put("b/2x/abc", "")));
    let page = |prefix: &str, after: Option<&str>, limit, max_checked| {
        let after = after.map(str::as_bytes);
        let (names, next) =
            member.machine.queue_names(prefix.as_bytes(), after, limit, max_checked);
        let names: Vec<_> = names.iter().map(|name| name.escape_ascii().to_string()).collect();
        (names.join(" "), next.map(|next| next.escape_ascii().to_string()))
    };
    assert_eq!(page("", None, 10, 10), ("a b/1 b/2 b/3 c".into(), None));
    assert_eq!(page("b/", None, 2, 10), ("b/1 b/2".into(), Some("b/2".into())));
    assert_eq!(page("b/", Some("b/2"), 2, 10), ("b/3".into(), None));
    assert_eq!(page("b/", Some("a"), 1, 10), ("b/1".into(), Some("b/1".into())));
    assert_eq!(page("b/", Some("b/2"), 9, 1), ("".into(), Some("b/2x".into())));
    assert_eq!(page("d", None, 9, 9), ("".into(), None));
}
