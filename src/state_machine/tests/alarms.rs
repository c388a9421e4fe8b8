//! Alarms and the count of used space.

use super::*;

pub fn raise(member: u64, kind: AlarmKind) -> Command {
    Command::Alarm(AlarmAction::Raise(Alarm { member: MemberId(member), kind }))
}

pub fn clear(member: u64, kind: AlarmKind) -> Command {
    Command::Alarm(AlarmAction::Clear(Alarm { member: MemberId(member), kind }))
}

fn enqueue(name: &str, lease: i64) -> Join {
    Join::new(key(name), LeaseId(lease))
}

/// A store with a pair, two leases, and a place in the queue `m`.
fn prepared() -> Member {
    let mut member = Member::new();
    member.ok(Command::put(put("k", "v")));
    member.ok(grant(1, 10));
    member.ok(grant(2, 10));
    member.ok(Command::Join(enqueue("m", 1)));
    member
}

/// Every kind of command that makes the store larger.
fn growing() -> Vec<Command> {
    let puts = || vec![TxnOp::Put(put("k", "w"))];
    let fence = || vec![Fence { name: key("m"), token: 3 }];
    let nested = txn(vec![], vec![TxnOp::Txn(txn(vec![], puts(), vec![]))], vec![]);
    let join = Join { owner: Some(String::new()), client: Some(String::new()), ..enqueue("m", 2) };
    let proclaim =
        Proclaim { key: key("m/1"), create_revision: 3, value: key("x"), lease: LeaseId::NONE };
    let fenced = |write| Command::Write(Write { fences: fence(), ..Write::new(write) });
    vec![
        Command::put(put("k", "w")),
        Command::txn(txn(vec![], puts(), vec![])),
        // The branch is not taken, but this is not known before.
        Command::txn(txn(vec![], vec![], puts())),
        Command::txn(nested.clone()),
        fenced(KvWrite::Put(put("k", "w"))),
        fenced(KvWrite::Txn(nested)),
        grant(3, 10),
        // Also if the key exists already: etcd checks the request, not the queue.
        Command::Join(enqueue("m", 1)),
        Command::Join(join),
        Command::Proclaim(proclaim),
    ]
}

/// Commands that change the store and do not make it larger.
fn shrinking() -> Vec<Command> {
    vec![
        Command::delete(delete(one("k"))),
        Command::txn(txn(vec![], vec![TxnOp::DeleteRange(delete(one("k")))], vec![])),
        Command::Compact { revision: 2 },
        Command::revoke(LeaseId(2)),
        Command::LeaseExpire {
            term: 1,
            leases: vec![ExpiredLease { id: LeaseId(2), renewed_at_index: 3 }],
        },
        resign(key("m/1"), 3),
        unlock(key("m/1")),
        Command::Release(Release::new(key("m"), 3)),
    ]
}

#[test]
fn without_space_only_commands_that_add_data_are_refused() {
    for command in growing() {
        let mut member = prepared();
        member.ok(raise(7, AlarmKind::NoSpace));
        assert_eq!(member.rejected(command.clone()), Rejection::NoSpace, "{command:?}");
        member.restart();
        assert_eq!(member.rejected(command.clone()), Rejection::NoSpace, "after a restart");
        member.ok(clear(7, AlarmKind::NoSpace));
        member.ok(command);
    }
    for command in shrinking() {
        let mut member = prepared();
        member.ok(raise(7, AlarmKind::NoSpace));
        let before = member.machine.hash();
        member.apply_at(10_001, command.clone()).reply.unwrap();
        assert_ne!(member.machine.hash(), before, "{command:?}");
    }
}

#[test]
fn a_corrupt_cluster_only_renews_leases() {
    for command in growing().into_iter().chain(shrinking()) {
        let mut member = prepared();
        member.ok(raise(7, AlarmKind::NoSpace));
        member.ok(raise(7, AlarmKind::Corrupt));
        assert_eq!(member.rejected(command.clone()), Rejection::Corrupt, "{command:?}");
    }
    let mut member = prepared();
    member.ok(raise(7, AlarmKind::Corrupt));
    let renewed = member.ok(Command::LeaseRenew { ids: vec![LeaseId(1)] });
    assert_eq!(renewed, Reply::LeaseRenewed(vec![Some(10)]));
    member.ok(clear(7, AlarmKind::Corrupt));
    member.ok(Command::put(put("k", "w")));
}

#[test]
fn an_alarm_for_a_member_that_differs_from_the_majority_refuses_nothing() {
    let (diverged, corrupt) = (AlarmKind::Diverged, AlarmKind::Corrupt);
    let listed = |member: &Member| -> Vec<_> {
        member.machine.alarms().map(|alarm| (alarm.member.0, alarm.kind)).collect()
    };
    for command in growing().into_iter().chain(shrinking()) {
        let mut member = prepared();
        member.ok(raise(7, diverged));
        member.apply_at(10_001, command).reply.expect("the majority is right");
    }
    let mut member = prepared();
    member.ok(raise(7, diverged));
    member.restart();
    assert_eq!(listed(&member), [(7, diverged)]);
    member.ok(raise(7, corrupt));
    assert_eq!(listed(&member), [(7, corrupt)], "one alarm of both kinds");
    member.ok(raise(7, diverged));
    assert_eq!(listed(&member), [(7, corrupt)]);
    assert_eq!(member.rejected(Command::put(put("k", "w"))), Rejection::Corrupt);
    for kind in [corrupt, diverged] {
        member.ok(raise(7, kind));
        let cleared = Alarm { member: MemberId(7), kind: corrupt };
        assert_eq!(member.ok(clear(7, corrupt)), Reply::Alarm(Some(cleared)), "as clients know it");
        assert_eq!(listed(&member), []);
        member.restart();
        assert_eq!(listed(&member), []);
    }
    assert_eq!(raise(7, diverged).since(), 1);
}

#[test]
fn an_alarm_is_active_until_it_is_cleared_for_each_member() {
    let mut member = prepared();
    let (no_space, corrupt) = (AlarmKind::NoSpace, AlarmKind::Corrupt);
    let alarm = |member, kind| Alarm { member: MemberId(member), kind };
    let raised = Reply::Alarm(Some(alarm(7, no_space)));
    assert_eq!(member.ok(raise(7, no_space)), raised);
    assert_eq!(member.ok(raise(7, no_space)), raised, "a repetition has no effect");
    member.ok(raise(3, no_space));
    member.ok(raise(3, corrupt));
    let image = member.machine.image();
    member.install(image);
    let listed: Vec<_> = member.machine.alarms().collect();
    assert_eq!(listed, [alarm(3, no_space), alarm(3, corrupt), alarm(7, no_space)]);
    assert_eq!(member.ok(clear(5, no_space)), Reply::Alarm(None));
    assert_eq!(member.ok(clear(3, corrupt)), Reply::Alarm(Some(alarm(3, corrupt))));
    member.ok(clear(7, no_space));
    assert_eq!(member.rejected(Command::put(put("k", "w"))), Rejection::NoSpace);
    member.ok(clear(3, no_space));
    member.ok(Command::put(put("k", "w")));
}

#[test]
fn the_number_of_alarms_is_limited() {
    let mut member = Member::new();
    (0..1_000).for_each(|id| drop(member.ok(raise(id, AlarmKind::NoSpace))));
    let refused = member.rejected(raise(1_000, AlarmKind::NoSpace));
    assert_eq!(refused, Rejection::TooManyAlarms(1_000));
    member.ok(raise(999, AlarmKind::NoSpace));
    member.ok(clear(0, AlarmKind::NoSpace));
    member.ok(raise(1_000, AlarmKind::NoSpace));
}

#[test]
fn a_compaction_frees_space_before_records_are_removed() {
    let mut member = Member::new();
    let empty = member.machine.used_bytes();
    let big = Put { value: Some(vec![7; 10_000].into()), ..put("k", "") };
    for _ in 0..10 {
        member.ok(Command::put(big.clone()));
    }
    let one = (member.machine.used_bytes() - empty) / 10;
    assert!((10_000..11_000).contains(&one));
    member.ok(Command::Compact { revision: 9 });
    assert_eq!(member.machine.used_bytes(), empty + 3 * one);
    assert_eq!(member.stored_records(), 10, "no record is removed yet");
    member.ok(Command::delete(delete(everything())));
    member.ok(Command::put(put("other", "")));
    member.ok(Command::Compact { revision: 13 });
    member.scrub_all();
    assert!(member.machine.used_bytes() < empty + 1_000, "the tombstone is not counted either");
    assert_eq!(member.stored_records(), 1);
}

#[test]
fn a_compaction_at_a_revision_without_records_counts_earlier_tombstones() {
    // A restored backup with a raised revision has such a state.
    let mut member = Member::new();
    member.ok(Command::put(put("a", "1")));
    member.ok(Command::put(put("b", "1")));
    member.ok(Command::delete(delete(one("b"))));
    let meta = codec::decode_meta(&member.engine.get(&schema::META_KEY).unwrap().unwrap()).unwrap();
    let mut batch = Batch::default();
    let meta = super::super::state::Meta { revision: 1_000, ..meta };
    batch.put(schema::META_KEY, codec::encode_meta(&meta));
    member.engine.apply(batch).unwrap();
    member.restart();
    for revision in [3, 4, 500, 1_000] {
        member.ok(Command::Compact { revision });
        assert_eq!(member.machine.used_bytes(), member.machine.recount_bytes(), "{revision}");
        member.scrub_all();
    }
    assert_eq!(member.stored_records(), 1);
}

#[test]
fn a_member_that_once_diverged_has_another_digest_from_then_on() {
    fn agree(members: &mut [Member; 2], command: Command) -> bool {
        let [first, second] = members;
        first.apply(command.clone());
        second.apply(command);
        first.machine.digest().unwrap() == second.machine.digest().unwrap()
    }
    let both = &mut [Member::new(), Member::new()];
    agree(both, Command::put(put("k", "1")));
    assert!(agree(both, Command::put(put("l", "1"))));
    both[1].machine.lose(b"k");
    assert!(agree(both, Command::put(put("l", "2"))), "the difference is not visible yet");
    assert!(!agree(both, Command::put(put("k", "2"))), "one has made it, the other changed it");
    assert!(!agree(both, Command::Tick));
    both[1].restart();
    assert!(!agree(both, Command::Tick), "also after a restart");
    assert!(agree(both, Command::Alarm(AlarmAction::BeginDigest)));
    assert!(agree(both, Command::Tick));
    assert!(both[1].machine.digest().unwrap().since > 0);
}

#[test]
fn only_commands_that_add_data_grow_the_store() {
    let txn = |success, failure| Txn { compares: Vec::new(), success, failure };
    let range = TxnOp::Range(Range::all(KeyRange::prefix(b"k")));
    let nested = TxnOp::Txn(txn(Vec::new(), vec![TxnOp::Put(put("k", "1"))]));
    assert_ne!(Command::txn(txn(vec![range.clone()], vec![nested])).growth_bytes(), 0);
    assert_eq!(Command::txn(txn(vec![range], Vec::new())).growth_bytes(), 0);
}

#[test]
fn from_cluster_version_2_on_a_full_store_serves_a_lock_call_that_adds_no_key_and_no_value() {
    let call = |enqueue| {
        let claim = Claim::new(String::new(), 7);
        Command::Join(Join { claim: Some(claim), ..enqueue })
    };
    let campaign = |value| Join { value: key(value), rewrite: true, ..enqueue("m", 1) };
    let mut member = prepared();
    member.ok(raise(1, AlarmKind::NoSpace));
    let version = ClusterVersion { number: 1, ..ClusterVersion::SUPPORTED };
    member.ok(Command::RaiseVersion(version));
    assert_eq!(member.apply(call(enqueue("m", 1))).reply, Err(Rejection::NoSpace));

    member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    for repeated in [enqueue("m", 1), campaign("")] {
        let reply = member.apply(call(repeated)).reply;
        assert!(matches!(reply, Ok(Reply::Enqueued(Enqueued { first: true, created: false, .. }))));
    }
    for growing in [enqueue("m", 2), enqueue("other", 1), campaign("new")] {
        assert_eq!(member.apply(call(growing)).reply, Err(Rejection::NoSpace));
    }
    member.ok(raise(1, AlarmKind::Corrupt));
    assert_eq!(member.apply(call(enqueue("m", 1))).reply, Err(Rejection::Corrupt));
}

fn by_server(member: &mut Member, command: Command) -> Reply {
    let (at, principal) = (member.machine.now(), Some(Principal::Server));
    member
        .apply_entry(&CommandEntry { at, origin: Origin::default(), command, principal })
        .reply
        .unwrap()
}

#[test]
fn members_clear_only_the_alarms_that_members_raised_from_cluster_version_2_on() {
    let no_space = AlarmKind::NoSpace;
    let mut member = Member::new();
    by_server(&mut member, raise(1, no_space));
    member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    member.ok(raise(2, no_space));
    for id in 1..=5 {
        by_server(&mut member, raise(id, no_space));
    }
    member.ok(raise(3, no_space));
    member.ok(clear(4, no_space));
    member.ok(raise(4, no_space));
    member.restart();
    let mut copy = Member::new();
    copy.install(member.machine.image());
    assert_eq!(copy.machine.hash(), member.machine.hash());
    for id in 1..=5 {
        by_server(&mut copy, clear(id, no_space));
    }
    assert_eq!(Vec::from_iter(copy.machine.alarms().map(|it| it.member.0)), [1, 2, 3, 4]);
}

#[test]
fn the_chosen_compaction_is_the_smallest_that_reaches_a_size() {
    let written = || {
        let (mut member, mut random) = (Member::new(), Random::new(7));
        for round in 0..60 {
            let name = format!("k{}", random.below(5));
            member.ok(match random.one_in(3) {
                true => Command::delete(delete(one(&name))),
                false => Command::put(put(&name, &"v".repeat(random.below(900) as usize))),
            });
            if round == 20 {
                member.ok(Command::Compact { revision: 9 });
                member.scrub_all();
            }
        }
        member.ok(Command::put(put("last", "")));
        member
    };
    let left_by = |revision| {
        let mut member = written();
        member.apply(Command::Compact { revision });
        member.machine.used_bytes()
    };
    let machine = written().machine;
    let newest = machine.store().revision();
    assert_eq!(machine.live_bytes(), left_by(newest));
    assert_eq!(machine.compaction_leaving(machine.used_bytes()), None);
    assert_eq!(machine.compaction_leaving(0), Some(newest));
    for target in (machine.live_bytes()..machine.used_bytes()).step_by(500) {
        let revision = machine.compaction_leaving(target).expect("there is history");
        assert!(left_by(revision) <= target && left_by(revision - 1) > target, "{target}");
    }
}

#[test]
fn the_tombstones_of_the_newest_revision_are_dropped_only_after_its_compaction() {
    let mut member = Member::new();
    member.ok(Command::put(put("a", "")));
    member.ok(Command::put(put("b", "")));
    let revision = member.apply(Command::delete(delete(one("a")))).revision;
    assert_eq!(member.apply(Command::DropTombstones).revision, revision);
    member.ok(Command::Compact { revision });
    assert!(member.machine.used_bytes() > member.machine.live_bytes());
    for _ in 0..2 {
        assert_eq!(member.apply(Command::DropTombstones).revision, revision + 1);
        assert_eq!(member.machine.used_bytes(), member.machine.live_bytes());
        member.restart();
    }
    member.scrub_all();
    assert_eq!((member.stored_records(), member.pairs()), (1, "b=".to_owned()));
}
