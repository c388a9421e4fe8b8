//! One user leaks, and the others go on. Without sockets and with a paused clock.

use std::time::Duration;

use super::*;
use crate::payer::{Payer, Standing};
use holdfast_base::sync::locked;

const MIB: usize = 1 << 20;
const CONNECTION_BYTES: usize = 84 << 10;
/// A connection with one stream takes 100 KiB, so 1,024 fit into the charges.
const BUDGET_BYTES: usize = 200 * MIB;

fn payer(name: &str) -> Payer {
    Payer::new(name, if name == "root" { Standing::Administrator } else { Standing::User })
}

struct Client {
    account: Arc<Account>,
    _connection: Charge,
    call: CallMemory,
}

impl Drop for Client {
    fn drop(&mut self) {
        self.account.set_connection_bytes(0);
    }
}

fn idle(budget: &Arc<Budget>, user: &str) -> Client {
    let account = Account::open(budget, None, Arc::default());
    account.set_connection_bytes(CONNECTION_BYTES);
    let mut connection = account.charge();
    connection.resize(CONNECTION_BYTES);
    account.set_payer(payer(user));
    Client { account, _connection: connection, call: CallMemory::default() }
}

fn stream(account: &Arc<Account>, is_holding: bool) -> Result<CallMemory, Exhausted> {
    let call = CallMemory::begin(account, 0);
    call.admit(CallKind {
        is_lasting: true,
        uses_locks: true,
        is_lock_stream: true,
        is_holding,
        ..CallKind::default()
    })?;
    Ok(call)
}

fn waiter(budget: &Arc<Budget>, user: &str) -> Client {
    let mut client = idle(budget, user);
    client.call = stream(&client.account, false).unwrap();
    client
}

fn holder(budget: &Arc<Budget>, user: &str) -> Client {
    let mut client = idle(budget, user);
    client.call = stream(&client.account, true).unwrap();
    client
}

/// All clients before the first refusal.
fn leak(open: impl Fn() -> Client) -> Vec<Client> {
    (0..2_000).map(|_| open()).take_while(|it| it.call.check_share().is_ok()).collect()
}

fn closed(clients: &[Client]) -> usize {
    clients.iter().filter(|it| it.account.is_closed()).count()
}

#[test]
fn a_lone_user_gets_nearly_all_and_leaves_room_for_others_and_for_root() {
    for limit in [Limit::LastingBytes, Limit::SessionBytes, Limit::Connections] {
        let budget = Budget::fixed(BUDGET_BYTES * if limit == Limit::Connections { 10 } else { 1 });
        match limit {
            Limit::SessionBytes => budget.set_session_pool(100 * MIB, 0),
            Limit::Connections => budget.set_max_connections(1_024),
            _ => {}
        }
        let open = |user| {
            let client = holder(&budget, user);
            if limit == Limit::SessionBytes {
                client.call.count_as_session();
            }
            client
        };
        let clients = ["red", "blue", "green", "root"].map(|user| leak(|| open(user)));
        assert_eq!(clients.each_ref().map(Vec::len), [948, 56, 3, 16], "{limit:?}");
        assert_eq!(open("red").call.check_share(), Err(Exhausted::OverShare(limit)));
        assert_eq!(budget.closed_connections.get(), 0);
        drop(clients);
        assert_eq!(locked(&budget.ledger).total, ledger::Amounts::ZERO);
    }
}

#[test]
fn polls_and_streams_have_shares_too() {
    let budget = Budget::fixed(1 << 40);
    let polls = |user| {
        let all = (0..20_000).map(|_| budget.begin_poll(payer(user)));
        Vec::from_iter(all.take_while(|it| it.check_share().is_ok()))
    };
    assert_eq!(["red", "blue"].map(polls).map(|it| it.len()), [9_264, 544]);
    assert_eq!(budget.polls(), 0);

    let streams = |user| {
        let client = idle(&budget, user);
        let all = (0..MAX_LOCK_STREAMS).map(|_| stream(&client.account, true).unwrap());
        Vec::from_iter(all.take_while(|it| it.check_share().is_ok()))
    };
    assert_eq!(["red", "blue"].map(streams).map(|it| it.len()), [92_646, 5_450]);
}

#[test]
fn a_later_user_displaces_the_newest_waiters_of_a_far_larger_one() {
    let budget = Budget::fixed(BUDGET_BYTES);
    let job = holder(&budget, "red");
    let red = leak(|| waiter(&budget, "red"));
    let blue = leak(|| waiter(&budget, "blue"));
    assert!((300..400).contains(&blue.len()), "{}", blue.len());
    assert_eq!(closed(&[job]) + closed(&red[..600]) + closed(&blue), 0);
}

#[test]
fn the_largest_user_loses_its_connections_and_those_of_holders_last() {
    let budget = Budget::fixed(BUDGET_BYTES);
    let blue = Vec::from_iter((0..100).map(|_| idle(&budget, "blue")));
    let holders = Vec::from_iter((0..500).map(|_| holder(&budget, "red")));
    let waiters = Vec::from_iter((0..600).map(|_| waiter(&budget, "red")));
    assert_eq!([&blue, &holders, &waiters].map(|it| closed(it)), [0, 0, 160]);
}

#[test]
fn root_gets_in_although_returning_holders_have_taken_all_memory() {
    let budget = Budget::fixed(BUDGET_BYTES);
    let job = holder(&budget, "blue");
    let red = Vec::from_iter((0..1_023).map(|_| holder(&budget, "red")));
    let root = idle(&budget, "root");
    assert_eq!([closed(&[job, root]), closed(&red)], [0, 1]);
}

#[test]
fn sessions_that_have_come_from_a_lost_member_leave_room_for_other_users() {
    let budget = Budget::fixed(BUDGET_BYTES);
    budget.set_session_pool(100 * MIB, 0);
    let session = |user| {
        let client = holder(&budget, user);
        client.call.count_as_session();
        client
    };
    let red = Vec::from_iter((0..1_400).map(|_| session("red")));
    assert_eq!(leak(|| session("red")).len(), 0);
    assert_eq!(leak(|| session("blue")).len(), 55);
    assert_eq!(closed(&red), 0);
}

#[test]
fn forgotten_connections_do_not_cost_their_user_its_share() {
    let budget = Budget::fixed(BUDGET_BYTES);
    let forgotten = Vec::from_iter((0..1_300).map(|_| idle(&budget, "")));
    assert!(forgotten[0].account.is_closed());
    assert_eq!(waiter(&budget, "").call.check_share(), Ok(()));
}

#[test]
fn a_heavy_connection_is_not_refused_for_the_watches_of_another_user() {
    let budget = Budget::fixed(BUDGET_BYTES);
    let [red, blue] = ["red", "blue"].map(|user| waiter(&budget, user));
    let mut leaked = red.account.charge();
    while leaked.grow_lasting(MIB) {}
    assert_eq!(leaked.bytes(), 75 * MIB);
    let mut watches = blue.account.charge();
    assert!((0..20).all(|_| watches.grow_lasting(MIB)));
    drop((leaked, watches));
    assert_eq!(locked(&budget.ledger).total[Limit::LastingBytes], 200 << 10);
}

#[tokio::test(start_paused = true)]
async fn descriptors_come_from_the_idle_connections_of_the_largest_user() {
    let budget = Budget::fixed(BUDGET_BYTES);
    budget.set_max_connections(100);
    tokio::spawn(budget.clone().keep_descriptors_free());
    let kept = [idle(&budget, "blue"), holder(&budget, "red")];
    tokio::time::sleep(Duration::from_secs(60)).await;
    let waiting = waiter(&budget, "red");
    let red = Vec::from_iter((0..97).map(|_| idle(&budget, "red")));
    let began = Instant::now();
    let closing = std::future::poll_fn(|context| red[0].account.poll_closed(context));
    tokio::time::timeout(Duration::from_secs(2), closing).await.unwrap();
    assert!(began.elapsed() >= Duration::from_secs(1));
    assert_eq!([closed(&kept), closed(&[waiting]), closed(&red)], [0, 0, 5]);
}

#[tokio::test]
async fn a_users_watchers_do_not_keep_it_from_a_lease() {
    let budget = Budget::fixed(16 << 20);
    let _watchers = leak(|| waiter(&budget, ""));
    let client = idle(&budget, "");
    let refusal = Err(Exhausted::OverShare(Limit::LastingBytes));
    assert_eq!(stream(&client.account, false).unwrap().check_share(), refusal);
    assert_eq!(CallMemory::begin(&client.account, 0).check_share(), Ok(()));
}

#[tokio::test]
async fn a_leak_of_leases_with_their_streams_ends_at_its_share() {
    let budget = Budget::fixed(16 << 20);
    let grants = |user| CallMemory::begin(&idle(&budget, user).account, 0).check_share().is_ok();
    let leaked =
        Vec::from_iter((0..2_000).map_while(|_| grants("red").then(|| holder(&budget, "red"))));
    assert!((50..2_000).contains(&leaked.len()), "{}", leaked.len());
    assert_eq!(closed(&leaked), 0);
    assert!(grants("blue"));
    assert_eq!(waiter(&budget, "blue").call.check_share(), Ok(()));
}
