//! What keeps users apart: the users of leases, idle sessions, and the shares of the reserve and of the history.

use super::sessions::{WRITE, command, enter, leave, open, request};
use super::*;

const DENIED: Result<Reply, Rejection> = Err(Rejection::Auth(AuthRejection::PermissionDenied));
const NO_SPACE: Result<Reply, Rejection> = Err(Rejection::NoSpace);
/// The sessions of [`full`].
const RED: i64 = 1;
const BLUE: i64 = 2;

/// A member with logins at cluster version `number`. Red and blue may write all keys.
pub(super) fn teams(number: u32) -> Member {
    let mut member = Member::new();
    member.ok(Command::RaiseVersion(ClusterVersion { number, ..ClusterVersion::SUPPORTED }));
    let mut change = |change| member.ok(Command::Auth(change));
    let permission =
        Permission { range: KeyRange::From(key("\0")), kind: PermissionKind::ReadWrite };
    change(AuthChange::RoleAdd { name: "all".into() });
    change(AuthChange::RoleGrantPermission { role: "all".into(), permission });
    for (user, role) in [(ROOT, ROOT), ("red", "all"), ("blue", "all")] {
        change(AuthChange::UserAdd { name: user.into(), password_hash: None });
        change(AuthChange::UserGrantRole { user: user.into(), role: role.into() });
    }
    change(AuthChange::Enable);
    member
}

/// The same with a session of each team, and a full store.
fn full(number: u32) -> Member {
    let mut member = teams(number);
    member.by("red", open(RED)).unwrap();
    member.by("blue", open(BLUE)).unwrap();
    member.by_server(alarms::raise(1, AlarmKind::NoSpace));
    member
}

impl Member {
    pub(super) fn by(&mut self, user: &str, command: Command) -> Result<Reply, Rejection> {
        self.by_principal(Principal::User { name: user.into(), auth_revision: u64::MAX }, command)
    }

    fn by_server(&mut self, command: Command) {
        self.by_principal(Principal::Server, command).unwrap();
    }

    fn by_principal(&mut self, by: Principal, command: Command) -> Result<Reply, Rejection> {
        let (at, origin) = (Timestamp(self.at), Origin::default());
        self.apply_entry(&CommandEntry { at, origin, command, principal: Some(by) }).reply
    }

    /// Restarts, and checks that neither this nor a snapshot changes the state.
    pub(super) fn reload(&mut self) {
        let (hash, mut copy) = (self.machine.hash(), Member::new());
        copy.install(self.machine.image());
        self.restart();
        assert_eq!([self.machine.hash(), copy.machine.hash()], [hash; 2]);
    }

    fn compact_for_reserve(&mut self) {
        if let Some(revision) = self.machine.compaction_for_reserve() {
            self.by_server(Command::Compact { revision });
        }
    }

    /// Red takes large locks until it is refused. Returns their number.
    fn leak(&mut self, first_id: u64) -> usize {
        let is_granted = |id: &u64| {
            self.compact_for_reserve();
            self.by("red", large(RED, *id)).is_ok()
        };
        (first_id..first_id + 100).take_while(is_granted).count()
    }
}

fn with_value(lease: i64, id: u64, value: Bytes) -> Command {
    let mut request = request(id, &[("n", WRITE)]);
    request.wants[0].value = value;
    command(lease, 1, SessionAction::Enter(request))
}

/// 14 of these fit into seven eighths of the reserve.
fn large(lease: i64, id: u64) -> Command {
    with_value(lease, id, vec![0; 500_000].into())
}

fn campaign(lease: i64, value: &str) -> Command {
    let enqueue = Join { value: key(value), rewrite: true, ..Join::new(key("e"), LeaseId(lease)) };
    let claim = Claim::new(String::new(), 7);
    Command::Join(Join { claim: Some(claim), ..enqueue })
}

fn revoke(lease: i64) -> Command {
    Command::revoke(LeaseId(lease))
}

#[test]
fn a_lease_keeps_the_user_that_was_granted_it_from_cluster_version_4_on() {
    let mut member = teams(3);
    member.by("red", grant(1, 60)).unwrap();
    member.by("red", open(2)).unwrap();
    member.by_server(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    member.by("blue", grant(3, 60)).unwrap();
    member.by("red", Command::LeaseRenew { ids: vec![LeaseId(1), LeaseId(3)] }).unwrap();
    member.by_server(Command::Auth(AuthChange::UserDelete { name: "blue".into() }));
    member.reload();
    let users = [1, 2, 3, 4].map(|id| member.machine.lease_user(LeaseId(id)));
    assert_eq!(users, [Some(""), Some("red"), Some("blue"), None]);
}

#[test]
fn a_backup_has_the_users_of_leases_but_no_reserve() {
    let (mut member, mut copy) = (full(4), Member::new());
    member.by("red", open(3)).unwrap();
    copy.install_backup_of(&member);
    assert_eq!(copy.machine.lease_user(LeaseId(3)), Some("red"));
    assert_eq!([&member, &copy].map(|it| it.machine.reserve.pairs().count()), [1, 0]);
}

/// The previous release verifies the file that it saves.
#[test]
fn a_backup_names_no_version_above_the_floor() {
    let mut copy = Member::new();
    copy.install_backup_of(&teams(ClusterVersion::SUPPORTED.number));
    assert_eq!(copy.machine.version(), ClusterVersion::FLOOR);
}

#[test]
fn only_its_user_and_administrators_use_the_lease_of_a_session_without_a_place() {
    let attach = || put_on("k", "", BLUE);
    let nested = TxnOp::Txn(txn(vec![], vec![TxnOp::Put(attach())], vec![]));
    for attempt in [
        revoke(BLUE),
        Command::put(attach()),
        Command::txn(txn(vec![], vec![nested], vec![])),
        Command::Write(Write::new(KvWrite::Put(attach()))),
        campaign(BLUE, ""),
    ] {
        let answer = |version, of_blue: &[Command], user| {
            let mut member = teams(version);
            for command in of_blue {
                member.by("blue", command.clone()).unwrap();
            }
            member.by(user, attempt.clone())
        };
        let life =
            [open(BLUE), enter(BLUE, 1, &[("n", WRITE)]), leave(BLUE, 1), Command::put(attach())];
        for steps in [1, 3, 4] {
            assert_eq!(answer(4, &life[..steps], "red"), DENIED, "{attempt:?}");
        }
        answer(4, &life, "blue").expect("its user");
        answer(4, &life, ROOT).expect("an administrator");
        answer(4, &life[..2], "red").expect("the right to its lock decides");
        answer(4, &[grant(BLUE, 60)], "red").expect("a plain lease");
        answer(3, &life, "red").expect("an earlier cluster version");
    }
}

#[test]
fn a_full_store_grants_locks_and_refuses_other_writes() {
    let mut member = full(4);
    member
        .by("red", Command::LeaseGrant { id: LeaseId(3), ttl_seconds: 60, is_for_lock: true })
        .unwrap();
    member.by("red", campaign(3, "a")).unwrap();
    let create_revision = member.view().revision();
    let proclaim =
        Proclaim { key: key("e/3"), create_revision, value: key("bb"), lease: LeaseId(3) };
    assert_eq!(member.by(ROOT, Command::Proclaim(proclaim)), Ok(Reply::Proclaimed(true)));
    member.by("blue", open(4)).unwrap();
    member.by("blue", enter(4, 1, &[("m", WRITE), ("n", WRITE)])).unwrap();
    let once = with_value(RED, 1, key("holdfast:once"));
    for other in [grant(5, 60), Command::put(put_on("n/3", "", 3)), once] {
        assert_eq!(member.by("red", other), NO_SPACE);
    }
    member.reload();

    member.by_server(Command::Compact { revision: member.view().revision() });
    for (lease, charged_users) in [(3, 1), (4, 0)] {
        member.by_server(revoke(lease));
        assert_eq!(member.machine.reserve.pairs().count(), charged_users);
    }
}

#[test]
fn the_reserve_is_closed_in_earlier_versions_and_beside_other_alarms() {
    assert_eq!(full(3).by("red", open(3)), NO_SPACE);
    for (kind, refusal) in
        [(AlarmKind::NoSpace, NO_SPACE), (AlarmKind::Corrupt, Err(Rejection::Corrupt))]
    {
        let mut member = full(4);
        member.by(ROOT, alarms::raise(2, kind)).unwrap();
        assert_eq!(member.by("red", open(3)), refusal);
    }
}

#[test]
fn beside_a_user_that_leaks_locks_another_takes_any_number_in_bounded_space() {
    let mut member = full(4);
    assert_eq!(member.leak(1), 14);
    member.reload();
    for id in 1..100 {
        member.compact_for_reserve();
        member.by("blue", large(BLUE, id)).unwrap();
        member.by("blue", leave(BLUE, id)).unwrap();
        assert!(member.machine.used_bytes() < 16 << 20);
    }
    assert_eq!(member.leak(100), 0);
    member.by("red", leave(RED, 1)).unwrap();
    assert_eq!(member.leak(100), 1);
}

#[test]
fn without_compactions_a_user_fills_only_its_share_of_the_reserve_with_history() {
    let mut member = full(4);
    for id in 1..=14 {
        member.by("red", large(RED, id)).unwrap();
        member.by("red", leave(RED, id)).unwrap();
    }
    assert_eq!(member.by("red", large(RED, 15)), NO_SPACE);
    member.by("blue", large(BLUE, 1)).unwrap();
    member.by(ROOT, Command::Compact { revision: member.view().revision() }).unwrap();
    member.by("red", large(RED, 15)).unwrap();
}

#[test]
fn room_in_the_store_renews_the_reserve_and_a_disarm_does_not() {
    let mut member = full(4);
    member.leak(1);
    member.by(ROOT, alarms::clear(1, AlarmKind::NoSpace)).unwrap();
    member.by_server(alarms::raise(1, AlarmKind::NoSpace));
    assert_eq!(member.leak(100), 0);
    member.by_server(alarms::clear(1, AlarmKind::NoSpace));
    member.by_server(alarms::raise(1, AlarmKind::NoSpace));
    assert_eq!(member.leak(100), 14);
}

/// Adds a row of at least `size_bytes` to the history of the lock `name`.
fn hold_once(member: &mut Member, user: &str, name: &str, size_bytes: usize) {
    let (owner, client) = ("x".repeat(size_bytes), String::new());
    let open = command(1, 1, SessionAction::Open { ttl_seconds: 9, owner, client });
    for step in [open, enter(1, 1, &[(name, WRITE)]), revoke(1)] {
        member.by(user, step).unwrap();
    }
}

#[test]
fn the_largest_user_makes_room_in_the_history_from_cluster_version_4_on() {
    for (version, rows_of_blue) in [(3, 0), (4, 1)] {
        let mut member = teams(version);
        hold_once(&mut member, "blue", "nightly", 0);
        for number in 0..70 {
            hold_once(&mut member, "red", &number.to_string(), 64 << 10);
        }
        member.reload();
        let rows = ["nightly", "0", "69"].map(|it| member.machine.past_places(it.as_bytes()).len());
        assert_eq!(rows, [rows_of_blue, 0, 1]);
    }
}

#[test]
fn a_restart_brings_back_no_row_of_a_lock_that_users_share() {
    let (mut random, mut member) = (Random::new(1), teams(4));
    for round in 0..1_600 {
        // Small rows exceed the limit of one lock, and then large ones that of all locks.
        let is_large = round % 200 >= 190;
        let name = if random.one_in(3) { round.to_string() } else { "busy".to_owned() };
        let user = random.pick(&["red", "blue", ROOT]);
        hold_once(&mut member, user, &name, if is_large { 300 << 10 } else { 0 });
        if is_large && round % 3 == 0 {
            member.reload();
        }
    }
}
