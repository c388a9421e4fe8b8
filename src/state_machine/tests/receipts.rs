//! Numbered writes.

use super::*;
use holdfast_base::random::Random;

const LEASE: i64 = 7;

pub fn number(lease: i64, number: u64, slot: u16, op: &KvWrite) -> WriteNumber {
    let (lease, checksum) = (LeaseId(lease), op.checksum());
    WriteNumber { lease, number, slot, abandoned: 0, checksum, has_room: true }
}

pub fn with_number(number: WriteNumber, op: KvWrite) -> Command {
    Command::Write(Write { number: Some(number), ..Write::new(op) })
}

pub fn numbered(lease: i64, value: u64, slot: u16, op: KvWrite) -> Command {
    with_number(number(lease, value, slot, &op), op)
}

fn set(value: &str) -> KvWrite {
    KvWrite::Put(put("k", value))
}

fn swap(value: &str) -> KvWrite {
    KvWrite::Put(Put { prev_kv: true, ..put("k", value) })
}

fn member() -> Member {
    let mut member = Member::new();
    member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    member.ok(grant(LEASE, 60));
    member
}

/// Applies a repetition, which must change nothing, and returns the first response.
fn repeated(member: &mut Member, command: Command) -> (i64, Result<Reply, Rejection>) {
    let hash = member.machine.hash();
    let Reply::Repeated(receipt) = member.ok(command) else { panic!("it was applied again") };
    assert_eq!(member.machine.hash(), hash);
    receipt.response()
}

#[test]
fn a_repetition_gets_the_first_response_after_any_write_restart_or_state_transfer() {
    let (mut random, mut member, mut kinds) = (Random::new(1), member(), Vec::new());
    let mut latest = std::collections::BTreeMap::new();
    for value in 1..600 {
        let range = random.pick(&[one("a"), one("b"), everything()]);
        let put = Put { prev_kv: random.one_in(2), ..random_put(&mut random) };
        let delete = DeleteRange { range: range.clone(), prev_kv: random.one_in(2) };
        let read = Range { revision: random.pick(&[0, 0, 0, 0, 1, 9_999]), ..Range::all(range) };
        let nested = TxnOp::Txn(txn(vec![], vec![TxnOp::Range(read.clone())], vec![]));
        let change = random.pick(&[TxnOp::Put(put.clone()), TxnOp::DeleteRange(delete.clone())]);
        let op = random.pick(&[
            KvWrite::Put(put),
            KvWrite::DeleteRange(delete),
            KvWrite::Txn(txn(vec![], vec![TxnOp::Range(read), change, nested], vec![])),
        ]);
        let slot = random.below(4) as u16;
        let fences = Vec::from_iter(random.one_in(9).then(|| Fence { name: key("n"), token: 1 }));
        let number = Some(number(LEASE, value, slot, &op));
        let command = Command::Write(Write { number, fences, ..Write::new(op) });
        let Outcome { revision, reply, .. } = member.apply(command.clone());
        kinds.push(
            reply.as_ref().map_or_else(applied::coverage::rejection, applied::coverage::reply),
        );
        latest.insert(slot, (command, (revision, reply)));
        match random.below(20) {
            0 => member.restart(),
            1 => member.install(member.machine.image()),
            2 => _ = member.apply(Command::Compact { revision }),
            _ => {}
        }
        for (command, first) in latest.values() {
            assert_eq!(repeated(&mut member, command.clone()), *first);
        }
        assert_eq!(member.machine.used_bytes(), member.machine.recount_bytes());
    }
    kinds.sort_unstable();
    kinds.dedup();
    assert!(kinds.len() >= 7, "{kinds:?}");
}

#[test]
fn a_late_copy_never_lands_after_a_later_write() {
    let mut member = member();
    member.ok(numbered(LEASE, 1, 0, set("1")));
    member.ok(numbered(LEASE, 2, 0, set("2")));
    assert_eq!(member.rejected(numbered(LEASE, 1, 0, set("1"))), NumberRejection::Forgotten.into());

    // Write 3 is still in flight when its caller gives up write 4, and continues with write 5.
    let later = WriteNumber { abandoned: 4, ..number(LEASE, 5, 0, &set("5")) };
    member.ok(with_number(later, set("5")));
    member.ok(numbered(LEASE, 6, 0, set("6")));
    member.restart();
    for (value, slot) in [(3, 1), (4, 2)] {
        let late = numbered(LEASE, value, slot, set("late"));
        assert_eq!(member.rejected(late), NumberRejection::Overtaken.into());
    }
    assert_eq!(member.pairs(), "k=6");
    member.ok(numbered(LEASE, 7, 1, set("3 again")));
}

#[test]
fn writes_in_flight_are_applied_in_any_order_but_a_number_has_only_one() {
    let mut member = member();
    member.ok(numbered(LEASE, 2, u16::MAX, set("2")));
    member.ok(numbered(LEASE, 1, 0, set("1")));
    assert_eq!(
        member.rejected(numbered(LEASE, 1, 0, set("other"))),
        NumberRejection::Reused.into()
    );
}

#[test]
fn receipts_count_against_the_quota_and_end_with_their_lease() {
    let mut member = member();
    member.ok(Command::put(put("k", &"x".repeat(10_000))));
    let before = member.machine.rows_bytes();
    member.ok(numbered(LEASE, 1, 0, swap("1")));
    member.ok(numbered(LEASE, 2, 1, swap("2")));
    assert!(member.machine.rows_bytes() > before + 10_000);

    let mut restored = Member::new();
    restored.install_backup_of(&member);
    assert_eq!(restored.machine.rows_bytes(), before);

    member.ok(Command::revoke(LeaseId(LEASE)));
    assert_eq!(member.machine.rows_bytes(), 0);
    member.restart();
    assert_eq!(
        member.rejected(numbered(LEASE, 2, 1, swap("2"))),
        NumberRejection::Forgotten.into()
    );
}

#[test]
fn a_write_without_room_for_its_receipt_is_applied_once_and_takes_no_more_space() {
    let mut member = member();
    member.ok(numbered(LEASE, 1, 0, set("1")));
    let cramped = |value, slot| {
        let op = KvWrite::DeleteRange(delete(one("k")));
        with_number(WriteNumber { has_room: false, ..number(LEASE, value, slot, &op) }, op)
    };
    member.ok(cramped(2, 1));
    let rows_bytes = member.machine.rows_bytes();
    for value in 3..100 {
        member.ok(cramped(value, value as u16));
    }
    assert_eq!((member.machine.rows_bytes(), member.pairs()), (rows_bytes, String::new()));
    member.restart();
    assert_eq!(member.rejected(cramped(50, 50)), NumberRejection::Forgotten.into());
    // A slot that exists needs no room.
    member.ok(cramped(100, 0));
    assert!(repeated(&mut member, cramped(100, 0)).1.is_ok());
}

#[test]
fn large_responses_are_kept_up_to_the_limits_of_one_of_a_lease_and_of_all() {
    let (mut member, value) = (member(), "x".repeat(1_500_000));
    member.ok(Command::put(put("k", &value)));
    let read =
        |count| KvWrite::Txn(txn(vec![], vec![TxnOp::Range(Range::all(one("k"))); count], vec![]));
    let is_kept = |member: &mut Member, command: Command| {
        assert!(matches!(member.ok(command.clone()), Reply::Txn(_)));
        match member.apply(command).reply {
            Ok(Reply::Repeated(_)) => true,
            other => {
                assert_eq!(other, Err(NumberRejection::Forgotten.into()));
                false
            }
        }
    };
    assert!(!is_kept(&mut member, numbered(LEASE, 1, 0, read(2))));
    let kept = (10..20).map(|lease| {
        member.ok(grant(lease, 60));
        (1..=6).filter(|it| is_kept(&mut member, numbered(lease, *it, *it as u16, read(1)))).count()
    });
    assert_eq!(Vec::from_iter(kept), [5, 5, 5, 5, 5, 5, 5, 5, 4, 0]);
    assert!(is_kept(&mut member, numbered(19, 7, 7, read(0))), "small ones always are");
}
