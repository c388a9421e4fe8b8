//! Short commands that would take far more time or memory than their size suggests.

use super::*;

fn at_version(number: u32) -> Member {
    let mut member = Member::new();
    member.ok(Command::RaiseVersion(ClusterVersion { number, ..ClusterVersion::SUPPORTED }));
    member
}

fn latest() -> Member {
    at_version(ClusterVersion::SUPPORTED.number)
}

fn writing(operations: impl IntoIterator<Item = TxnOp>) -> Txn {
    txn(Vec::new(), operations.into_iter().collect(), Vec::new())
}

fn puts(count: usize, value: &str) -> impl Iterator<Item = TxnOp> {
    (0..count).map(move |number| TxnOp::Put(put(&format!("k{number:05}"), value)))
}

fn scans(count: usize, query: Range) -> impl Iterator<Item = TxnOp> {
    std::iter::repeat_n(TxnOp::Range(query), count)
}

fn is_admitted(member: &Member, txn: &Txn) -> bool {
    member.view().check_txn_cost(member.view().max_txn_steps(), txn).is_some()
}

/// Checks that a member would not propose `txn`, and that it has no effect if it was proposed earlier.
#[track_caller]
fn assert_refused(member: &mut Member, txn: Txn) {
    assert!(!is_admitted(member, &txn));
    let outcome = member.apply(Command::txn(txn));
    assert!(outcome.reply == Ok(Reply::Busy) && outcome.events.is_empty());
}

#[test]
fn a_transaction_is_charged_for_scanning_its_own_puts() {
    let scanning = |count| writing(puts(2_000, "").chain(scans(count, Range::all(everything()))));
    assert!(is_admitted(&latest(), &scanning(500)));
    assert_refused(&mut latest(), scanning(502));
}

#[test]
fn a_transaction_has_no_effect_if_writes_in_flight_have_filled_its_ranges() {
    let (mut member, scanning) = (latest(), writing(scans(502, Range::all(everything()))));
    assert!(is_admitted(&member, &scanning));
    member.ok(Command::txn(writing(puts(2_000, ""))));
    assert_refused(&mut member, scanning);
}

#[test]
fn few_scans_of_a_future_revision_are_admitted() {
    let future = |count| writing(scans(count, Range { revision: 2, ..Range::all(everything()) }));
    assert!(is_admitted(&latest(), &future(128)) && !is_admitted(&latest(), &future(300)));
}

#[test]
fn comparing_large_values_and_keys_counts_against_the_limit_of_a_transaction() {
    let (mut member, value) = (latest(), "x".repeat(256 << 10));
    member.ok(Command::txn(writing(puts(16, &value))));
    let sorted =
        Range { order: SortOrder::Ascend, target: SortTarget::Value, ..Range::all(everything()) };
    assert!(is_admitted(&member, &writing(scans(2, sorted.clone()))));
    assert!(member.view().range_within(1_000, &sorted).is_none(), "a read leaves the runtime");
    assert_refused(&mut member, writing(scans(300, sorted)));

    let (range, target) = (everything(), CompareTarget::Value(key(&value)));
    let compares = vec![Compare { range, result: CompareResult::Equal, target }; 1_000];
    assert_refused(&mut member, txn(compares, Vec::new(), Vec::new()));

    let long_keys = (0..16).map(|number| TxnOp::Put(put(&format!("{value}{number:02}"), "")));
    member.ok(Command::txn(writing(long_keys)));
    assert!(!is_admitted(
        &member,
        &writing(scans(1_000, Range::all(KeyRange::prefix(value.as_bytes()))))
    ));
}

#[test]
fn a_transaction_copies_at_most_32_mib_from_cluster_version_6_on() {
    let copying = |count: usize| {
        writing(
            (0..count).map(|it| TxnOp::Put(Put { value: None, ..put(&format!("k{it:05}"), "") })),
        )
    };
    let mut member = at_version(5);
    member.ok(Command::txn(writing(puts(33, &"x".repeat(1 << 20)))));
    assert!(is_admitted(&member, &copying(32)) && !is_admitted(&member, &copying(33)));
    assert_eq!(member.apply(Command::txn(copying(33))).events.len(), 33);
    member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    assert_refused(&mut member, copying(33));
}

#[test]
fn forced_releases_keep_at_most_4_mib_of_names_from_cluster_version_6_on() {
    let (mut member, name) = (at_version(5), key(&"x".repeat(1 << 20)));
    member.ok(grant(1, 60));
    let force = |member: &mut Member| {
        let enqueue = Join::new(name.clone(), LeaseId(1));
        let token = member.apply(Command::Join(enqueue)).revision;
        let forced = Some(Force { by: String::new(), reason: String::new() });
        member.ok(Command::Release(Release { forced, ..Release::new(name.clone(), token) }));
        member.machine.forced_releases().count()
    };
    assert_eq!([(); 5].map(|()| force(&mut member)), [1, 2, 3, 4, 5]);
    member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    assert_eq!(force(&mut member), 4);
    member.restart();
    assert_eq!(member.machine.forced_releases().count(), 4);
}

#[test]
fn users_share_the_permissions_of_their_role() {
    let mut member = latest();
    let mut change = |change| member.ok(Command::Auth(change));
    change(AuthChange::RoleAdd { name: "r".into() });
    for number in 0..200 {
        let permission =
            Permission { range: one(&format!("k{number}")), kind: PermissionKind::ReadWrite };
        change(AuthChange::RoleGrantPermission { role: "r".into(), permission });
    }
    for user in (0..200).map(|number| format!("u{number}")) {
        change(AuthChange::UserAdd { name: user.clone(), password_hash: None });
        change(AuthChange::UserGrantRole { user, role: "r".into() });
    }
    let loaded_bytes = heap::bytes_of(Machine::load(&member.engine).unwrap());
    assert!(loaded_bytes < 1 << 20, "{loaded_bytes}");
}

#[test]
fn large_tables_of_roles_count_against_the_quota_until_they_are_deleted() {
    let (mut member, range) = (latest(), one(&"x".repeat(1_000_000)));
    let roles = || (0..8).map(|number| format!("r{number}"));
    for role in roles() {
        member.ok(Command::Auth(AuthChange::RoleAdd { name: role.clone() }));
        let permission = Permission { range: range.clone(), kind: PermissionKind::ReadWrite };
        let grant = Command::Auth(AuthChange::RoleGrantPermission { role, permission });
        let (used_bytes, cost) = (member.machine.used_bytes(), grant.cost(None, &member.machine));
        member.ok(grant);
        assert_eq!(member.machine.used_bytes(), used_bytes + cost.growth_bytes);
    }
    assert!(member.machine.used_bytes() > 7_000_000);
    roles().for_each(|name| _ = member.ok(Command::Auth(AuthChange::RoleDelete { name })));
    assert_eq!(member.machine.used_bytes(), 0);
}
