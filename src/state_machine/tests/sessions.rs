//! Sessions, and the rule for places with weights and limits.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
pub use crate::testing::sessions::{random_command, *};

/// The keys that hold `name`.
fn holders(member: &Member, name: &str) -> Vec<String> {
    let (queue, _) = member.machine.queue(name.as_bytes(), usize::MAX);
    let holders = queue.iter().filter(|place| place.holds);
    holders.map(|place| place.record.key().escape_ascii().to_string()).collect()
}

fn standing(member: &Member, lease: i64, id: u64) -> Option<RequestStanding> {
    member.machine.request(LeaseId(lease), id).map(|state| state.standing)
}

fn rejection(rejection: SessionRejection) -> Rejection {
    rejection.into()
}

/// Checks a queue against the definition of the rule. Returns the slots of the places that have their turn.
fn check_queue(machine: &Machine, name: &str) -> BTreeMap<(i64, Bytes), u32> {
    let (queue, _) = machine.queue(name.as_bytes(), usize::MAX);
    let terms = |place: &QueueKey| place.share().map_or(WRITE, |it| (it.weight, it.limit));
    let fits = |length: &usize| {
        let prefix = queue[..*length].iter().map(terms);
        let weight: u64 = prefix.clone().map(|(weight, _)| u64::from(weight)).sum();
        prefix.into_iter().all(|(_, limit)| weight <= u64::from(limit))
    };
    let turns = (0..=queue.len()).take_while(fits).last().unwrap();
    assert_eq!(machine.turns_taken(name.as_bytes()).0, turns, "{queue:?}");
    let mut slots = BTreeMap::new();
    for (ahead, place) in queue.iter().enumerate() {
        assert_eq!(place.holds, ahead < turns && place.attached, "{ahead} of {queue:?}");
        assert_eq!(place.info.as_ref().unwrap().granted_at.is_some(), ahead < turns);
        let slot = place.share().map_or((ahead < turns).then_some(0), |it| it.slot);
        assert_eq!(slot.is_some(), ahead < turns, "{ahead} of {queue:?}");
        if let Some(slot) = slot {
            assert!(slot < terms(place).1 && !slots.values().any(|it| *it == slot), "{queue:?}");
            let key = Bytes::copy_from_slice(place.record.key());
            slots.insert((place.record.create_revision(), key), slot);
        }
    }
    slots
}

#[test]
fn places_are_stored_in_few_cells_before_and_after_a_restart_and_an_image() {
    let stored = |member: &Member| {
        let mut keys = Vec::new();
        for prefix in [b"h", b"i"] {
            let mut add = |key: &[u8], _: &[u8]| {
                keys.push(key.escape_ascii().to_string());
                true
            };
            member.engine.scan(prefix, &mut add).unwrap();
        }
        assert_eq!(Machine::load(&member.engine).unwrap().hash(), member.machine.hash());
        keys
    };
    let cell = |number| format!("i\\x00\\x00\\x00\\x0{number}");
    let mut member = with_sessions();
    (1..=3).for_each(|id| _ = member.ok(enter(1, id, &[("a", WRITE)])));
    member.ok(leave(1, 1));
    member.restart();
    for id in 4..100 {
        member.ok(enter(2, id, &[("b", WRITE)]));
        assert_eq!(stored(&member), [1, 2, 3].map(cell));
        member.ok(leave(2, id));
    }
    member.install(member.machine.image());
    member.ok(leave(1, 2));
    member.ok(enter(2, 1, &[("a", WRITE)]));
    assert_eq!(stored(&member), ["ha/1.3".to_owned(), cell(1)]);
    assert_eq!(holders(&member, "a"), ["a/1.3"]);
}

#[test]
#[ignore = "long"]
fn the_holders_are_the_longest_prefix_that_fits_on_every_replica() {
    let mut most_holders = 0;
    for seed in 0..20 {
        let (mut random, mut member, mut replica) =
            (Random::new(seed), with_sessions(), with_sessions());
        let mut before = BTreeMap::<&str, BTreeMap<(i64, Bytes), u32>>::new();
        let mut newest_of_slot = BTreeMap::new();
        for id in 1..300 {
            let command = random_command(&mut random, &member.machine, id);
            let (outcome, replicated) = (member.apply(command.clone()), replica.apply(command));
            assert_eq!(
                (&outcome.reply, &outcome.effects),
                (&replicated.reply, &replicated.effects)
            );
            match random.below(20) {
                0 => replica.restart(),
                1 => replica.install(member.machine.image()),
                _ => {}
            }
            for name in ["a", "b"] {
                let slots = check_queue(&member.machine, name);
                let before = before.insert(name, slots.clone()).unwrap_or_default();
                for (place @ (token, key), slot) in &before {
                    let exists = member.machine.place_at(name.as_bytes(), *token).is_some();
                    assert!(
                        !exists || slots.get(place) == Some(slot),
                        "{key:?} lost its turn, seed {seed}"
                    );
                }
                for ((token, key), slot) in
                    slots.iter().filter(|(place, _)| !before.contains_key(place))
                {
                    assert!(
                        newest_of_slot.insert((name, *slot), *token) < Some(*token),
                        "seed {seed}"
                    );
                    let is_reported = |it: &Effect| matches!(it, Effect::QueueHead { key: head, .. } if head == key);
                    assert!(outcome.effects.iter().any(is_reported) || *token == outcome.revision);
                }
                most_holders = most_holders.max(slots.len());
            }
        }
        assert_eq!(member.machine.hash(), replica.machine.hash(), "seed {seed}");
    }
    assert!(most_holders >= 4, "{most_holders}");
}

#[test]
fn readers_and_recipes_exclude_each_other_and_no_reader_overtakes() {
    let mut member = with_sessions();
    member.ok(grant(9, 60));
    member.ok(enter(1, 1, &[("n", READ)]));
    member.ok(enter(1, 2, &[("n", READ)]));
    member.ok(Command::put(put_on("n/9", "", 9)));
    member.ok(enter(2, 1, &[("n", READ)]));
    member.ok(enter(3, 1, &[("n", READ)]));
    assert_eq!(holders(&member, "n"), ["n/1.1", "n/1.2"]);
    let Some(RequestStanding::Granted { places, .. }) = standing(&member, 1, 2) else { panic!() };
    assert_eq!((places[0].slot, places[0].floor), (1, 2), "the floor is the first reader's token");
    member.ok(leave(1, 2));
    member.ok(leave(1, 1));
    assert_eq!(holders(&member, "n"), ["n/9"]);
    member.ok(Command::revoke(LeaseId(9)));
    assert_eq!(holders(&member, "n"), ["n/2.1", "n/3.1"]);
}

#[test]
fn a_request_for_several_names_is_granted_when_all_hold_and_lost_with_one() {
    let mut member = with_sessions();
    member.ok(enter(1, 1, &[("b", WRITE)]));
    let try_both = Enter { only_if_free: true, ..request(1, &[("a", WRITE), ("b", WRITE)]) };
    assert_eq!(member.ok(command(2, 1, SessionAction::Enter(try_both))), Reply::Busy);
    assert_eq!(member.pairs(), "b/1.1=v");
    member.ok(enter(2, 2, &[("b", WRITE), ("a", WRITE)]));
    assert_eq!(standing(&member, 2, 2), Some(RequestStanding::Waiting));
    member.ok(leave(1, 1));
    let Some(RequestStanding::Granted { places, .. }) = standing(&member, 2, 2) else { panic!() };
    assert_eq!(places.iter().map(HeldPlace::name).collect::<Vec<_>>(), ["a", "b"]);
    member.ok(Command::delete(delete(one("a/2.2"))));
    assert_eq!(standing(&member, 2, 2), Some(RequestStanding::Incomplete));
    assert_eq!(holders(&member, "b"), ["b/2.2"], "until the client has stopped its work");
}

#[test]
fn commands_of_an_older_epoch_have_no_effect() {
    let mut member = with_sessions();
    member.ok(enter(1, 1, &[("n", WRITE)]));
    member.ok(attach(1, 3));
    let [detach, close] = [SessionAction::DETACH, SessionAction::Close].map(|it| command(1, 1, it));
    for late in [
        enter(1, 2, &[("m", WRITE)]),
        leave(1, 1),
        relax(1, 1, "n", READ),
        detach,
        close,
        attach(1, 2),
        attach(1, 3),
    ] {
        assert_eq!(member.rejected(late), rejection(SessionRejection::Superseded));
    }
    member.ok(Command::revoke(LeaseId(1)));
    member.ok(grant(1, 60));
    assert_eq!(member.rejected(attach(1, 4)), rejection(SessionRejection::Ended));
}

#[test]
fn bad_commands_are_refused_and_change_nothing() {
    let mut member = with_sessions();
    member.ok(enter(1, 1, &[("n", (2, 3))]));
    member.ok(Command::put(put("m/1.2", "data")));
    let plain = Enter { plain_keys: true, ..request(3, &[("p", WRITE)]) };
    member.ok(command(1, 1, SessionAction::Enter(plain)));
    assert_eq!(holders(&member, "p"), ["p/1"]);
    for (command, expected) in [
        (enter(1, 1, &[("other", WRITE)]), SessionRejection::IdInUse),
        (enter(1, 2, &[("free", WRITE), ("m", WRITE)]), SessionRejection::IdInUse),
        (leave(1, 7), SessionRejection::UnknownId),
        (leave(2, 1), SessionRejection::UnknownId),
        (relax(1, 1, "other", READ), SessionRejection::UnknownId),
        (relax(1, 1, "n", (3, 4)), SessionRejection::NotRelaxed),
        (relax(1, 1, "n", (1, 2)), SessionRejection::NotRelaxed),
        (relax(1, 3, "p", READ), SessionRejection::NotRelaxed),
    ] {
        assert_eq!(member.rejected(command), rejection(expected));
    }
}

#[test]
fn a_session_cannot_enter_beside_a_user_of_rw_mutex() {
    let mut member = with_sessions();
    // The place of another lock, which names its lease in decimal.
    let lease = 1_800_000_000_000_000_000;
    member.ok(grant(lease, 60));
    member.ok(Command::put(put_on(&format!("n/read/{lease}"), "", lease)));
    member.ok(enter(1, 1, &[("n", READ)]));
    member.ok(Command::put(put_on("n/write/1800000000000000001", "", lease)));
    let refused = member.rejected(enter(2, 1, &[("m", READ), ("n", READ)]));
    assert_eq!(refused, rejection(SessionRejection::BesideRwMutex));
    member.ok(Command::revoke(LeaseId(lease)));
    member.ok(enter(2, 1, &[("m", READ), ("n", READ)]));
}

#[test]
fn a_delete_of_data_is_refused_whole_for_a_place_or_a_record() {
    let mut member = with_sessions();
    member.ok(enter(1, 1, &[("a/lock", READ)]));
    member.ok(Command::put(put_on("d/write/1800000000000000001", "", 2)));
    for name in ["a/config", "b/config", "b/job.once/monday", "c/config", "c/job.once"] {
        member.ok(Command::put(put(name, "")));
    }
    let clear = |prefix: &[u8]| {
        let write = KvWrite::DeleteData(delete(KeyRange::prefix(prefix)));
        Command::Write(Write::new(write))
    };
    for prefix in [b"a/", b"b/", b"d/"] {
        assert_eq!(member.rejected(clear(prefix)), Rejection::NotOnlyData);
    }
    assert_eq!(member.machine.live_keys(), 7);
    member.ok(clear(b"c/"));
    assert_eq!((member.machine.live_keys(), clear(b"c/").since()), (5, 6));
}

#[test]
fn a_session_and_the_holders_of_a_queue_are_limited() {
    let mut member = with_sessions();
    (1..=10_000).for_each(|id| _ = member.ok(enter(1, id, &[("n", READ)])));
    let refused = member.apply(enter(1, 10_001, &[("m", READ)])).reply;
    assert_eq!(refused, Err(rejection(SessionRejection::TooManyPlaces)));
    member.ok(enter(2, 1, &[("n", READ)]));
    assert_eq!(standing(&member, 2, 1), Some(RequestStanding::Waiting));
    member.ok(leave(1, 700));
    let Some(RequestStanding::Granted { places, .. }) = standing(&member, 2, 1) else { panic!() };
    assert_eq!(places[0].slot, 699);
}

#[test]
fn an_absent_session_keeps_what_it_holds_and_its_waiters_until_their_turn() {
    let mut member = with_sessions();
    member.ok(enter(1, 1, &[("m", WRITE), ("n", WRITE)]));
    member.ok(enter(2, 1, &[("held", WRITE)]));
    member.ok(enter(2, 2, &[("m", WRITE), ("n", WRITE)]));
    member.ok(enter(3, 1, &[("m", WRITE)]));
    member.ok(enter(3, 2, &[("n", WRITE)]));
    member.ok(command(2, 1, SessionAction::DETACH));
    member.ok(command(3, 1, SessionAction::DETACH));
    assert_eq!(member.rejected(leave(3, 1)), rejection(SessionRejection::Superseded));
    member.ok(attach(3, 2));
    assert_eq!(standing(&member, 2, 2), Some(RequestStanding::Waiting));
    member.ok(leave(1, 1));
    assert_eq!(member.pairs(), "held/2.1=v m/3.1=v n/3.2=v");
    assert_eq!([holders(&member, "m"), holders(&member, "n")], [["m/3.1"], ["n/3.2"]]);
}

#[test]
fn a_detach_frees_only_the_grants_that_were_never_reported_and_only_in_its_epoch() {
    let mut member = with_sessions();
    member.ok(enter(1, 1, &[("taken", WRITE)]));
    for (id, name) in [(1, "reported"), (2, "unreported"), (3, "taken")] {
        member.ok(enter(2, id, &[(name, WRITE)]));
    }
    member.ok(enter(3, 1, &[("unreported", WRITE)]));
    let detach = |epoch| command(2, epoch, SessionAction::Detach { unreported: vec![2, 3, 9] });
    member.ok(attach(2, 2));
    assert_eq!(member.rejected(detach(1)), rejection(SessionRejection::Superseded));
    member.ok(detach(2));
    assert_eq!(holders(&member, "reported"), ["reported/2.1"]);
    assert_eq!(holders(&member, "unreported"), ["unreported/3.1"]);
    assert_eq!(standing(&member, 2, 3), Some(RequestStanding::Waiting));
}

#[test]
fn a_forced_release_names_its_request_except_in_a_backup() {
    let mut member = with_sessions();
    member.ok(enter(1, 1, &[("n", WRITE)]));
    let token = member.apply(enter(2, 5, &[("n", WRITE)])).revision;
    let forced = Some(Force { by: "ops".to_owned(), reason: "cancelled".to_owned() });
    member.ok(Command::Release(Release { forced, ..Release::new(key("n"), token) }));
    member.restart();
    let forced =
        |member: &Member, lease| Vec::from_iter(member.machine.forced_requests(LeaseId(lease)));
    assert_eq!([forced(&member, 1), forced(&member, 2)], [vec![], vec![(5, token)]]);
    let mut restored = Member::new();
    restored.install_backup_of(&member);
    assert_eq!((restored.machine.forced_releases().count(), forced(&restored, 2)), (1, vec![]));
}

#[test]
fn an_absent_waiter_keeps_no_other_waiting_in_any_mode() {
    for (held, waited, wanted) in [
        (READ, &[("n", WRITE)][..], ("n", READ)),
        ((1, 5), &[("n", (5, 5))], ("n", (1, 5))),
        (WRITE, &[("n", WRITE), ("free", WRITE)], ("free", WRITE)),
    ] {
        for is_wanted_first in [false, true] {
            let mut member = with_sessions();
            member.ok(enter(1, 1, &[("n", held)]));
            member.ok(enter(2, 1, waited));
            let mut commands = [command(2, 1, SessionAction::DETACH), enter(3, 1, &[wanted])];
            commands.rotate_left(usize::from(is_wanted_first));
            commands.into_iter().for_each(|it| _ = member.ok(it));
            assert!(
                matches!(standing(&member, 3, 1), Some(RequestStanding::Granted { .. })),
                "{waited:?}"
            );
        }
    }
}

#[test]
fn only_an_exclusive_holder_passes_the_plain_fence_or_proclaims() {
    let mut member = with_sessions();
    let token = member.apply(enter(1, 1, &[("n", WRITE)])).revision;
    let waiter = member.apply(enter(2, 1, &[("n", READ)])).revision;
    let passes = |member: &mut Member, token| {
        let (fences, write) = (vec![Fence { name: key("n"), token }], KvWrite::Put(put("k", "")));
        let exclusive =
            Command::Write(Write { fences: fences.clone(), ..Write::new(write.clone()) });
        let write = Write::new(write);
        [exclusive, Command::Write(Write { shared_fences: fences, ..write })]
            .map(|it| member.apply(it).reply.is_ok())
    };
    let proclaim = Proclaim {
        key: key("n/1.1"),
        create_revision: token,
        value: key("w"),
        lease: LeaseId::NONE,
    };
    assert_eq!([passes(&mut member, token), passes(&mut member, waiter)], [[true; 2], [false; 2]]);
    assert_eq!(member.ok(Command::Proclaim(proclaim.clone())), Reply::Proclaimed(true));
    member.ok(relax(1, 1, "n", READ));
    assert_eq!([passes(&mut member, token), passes(&mut member, waiter)], [[false, true]; 2]);
    assert_eq!(member.ok(Command::Proclaim(proclaim)), Reply::Proclaimed(false));
    member.ok(leave(1, 1));
    assert_eq!(passes(&mut member, token), [false; 2]);
}

#[test]
fn the_role_of_a_deleted_key_is_remembered_or_reported_as_forgotten() {
    for number in [SESSIONS_SINCE, LASTING_SESSIONS_SINCE] {
        let mut member = Member::new();
        member.ok(Command::RaiseVersion(ClusterVersion { number, ..ClusterVersion::SUPPORTED }));
        member.ok(open(1));
        let commands = [
            enter(1, 1, &[("n", WRITE)]),
            relax(1, 1, "n", READ),
            Command::put(put_on("n/1.2", "", 1)),
        ];
        let records = commands.map(|command| member.apply(command).events[0].record.clone());
        let roles =
            |member: &Member| records.each_ref().map(|record| member.machine.candidacy(record));
        let expected = [Candidacy::Exclusive, Candidacy::Shared, Candidacy::Data].map(Some);
        assert_eq!(roles(&member), expected);
        member.ok(command(1, 1, SessionAction::Close));
        assert_eq!(roles(&member), expected);
        member.ok(Command::put(put("n/1.1", "a later life")));
        member.restart();
        member.install(member.machine.image());
        assert_eq!(roles(&member), if number == SESSIONS_SINCE { [None; 3] } else { expected });
    }
}

#[test]
fn a_request_to_release_reaches_all_holders_or_one_waiter() {
    let mut member = with_sessions();
    let wants = [READ, READ, WRITE].into_iter().zip(1..);
    let tokens: Vec<i64> =
        wants.map(|(terms, id)| member.apply(enter(1, id, &[("n", terms)])).revision).collect();
    let mut ask = |token| {
        let request =
            RequestRelease { name: key("n"), token, by: String::new(), reason: String::new() };
        let effects = member.apply(Command::RequestRelease(request)).effects.into_iter();
        let ids = effects.filter_map(|it| {
            if let Effect::RequestChanged { id, .. } = it { Some(id) } else { None }
        });
        ids.collect::<BTreeSet<u64>>()
    };
    assert_eq!(ask(0), [1, 2].into());
    assert_eq!(ask(tokens[2]), [3].into());
}

#[test]
fn a_full_store_lets_a_session_attach_downgrade_and_leave() {
    let mut member = with_sessions();
    member.ok(enter(1, 1, &[("n", WRITE)]));
    member.ok(Command::Alarm(AlarmAction::Raise(Alarm {
        member: MemberId(1),
        kind: AlarmKind::NoSpace,
    })));
    assert_eq!(member.rejected(enter(1, 2, &[("m", WRITE)])), Rejection::NoSpace);
    (2..10).for_each(|limit| _ = member.ok(relax(1, 1, "n", (1, limit))));
    assert_eq!(member.rejected(relax(1, 1, "n", READ)), Rejection::NoSpace);
    member.ok(leave(1, 1));
    member.ok(attach(1, 2));
}
