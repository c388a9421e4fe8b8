//! The rules of the budget, without sockets and with a paused clock.

use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures::poll;
use tokio::time::Instant;

use super::*;
use holdfast_base::sync::locked;

const MIB: usize = 1 << 20;
const PLAIN: CallKind = CallKind {
    is_lasting: false,
    is_never_refused: false,
    uses_locks: false,
    is_new_work: false,
    is_lock_stream: false,
    is_holding: false,
};

fn connect(budget: &Arc<Budget>) -> Arc<Account> {
    Account::open(budget, None, Arc::default())
}

fn call(account: &Arc<Account>) -> CallMemory {
    CallMemory::begin(account, 0)
}

fn closed(account: &Arc<Account>) -> impl Future<Output = ()> + use<> {
    let account = account.clone();
    std::future::poll_fn(move |context| account.poll_closed(context))
}

fn charged(account: &Arc<Account>, bytes: usize) -> Charge {
    let mut charge = account.charge();
    charge.resize(bytes);
    charge
}

/// An answer of `bytes` that the client has not read yet.
async fn unread(account: &Arc<Account>, bytes: usize) -> Vec<Bytes> {
    let call = call(account);
    call.reserve_answer(bytes, 0).await.expect("it fits");
    let (first, rest) = call.send(vec![0; bytes].into()).expect("it is paid for");
    [first].into_iter().chain(rest).collect()
}

#[tokio::test(start_paused = true)]
async fn everything_is_returned_when_its_owner_is_dropped() {
    let budget = Budget::fixed(16 * MIB);
    let account = connect(&budget);
    let stream = call(&account);
    stream.admit(CallKind { is_lasting: true, ..PLAIN }).unwrap();
    stream.reserve_request(MIB, MIB).await.unwrap();
    stream.on_processed(MIB / 2);
    stream.on_delivered(3, 100, true);
    let small = stream.send(vec![0; 1_000].into()).unwrap().0;
    let pieces = unread(&account, 3 * MIB).await;
    assert_eq!(pieces.concat().len(), 3 * MIB);
    assert!(budget.used_bytes() > 3 * MIB + MIB / 2);
    drop((stream, small, pieces, account));
    assert_eq!((budget.used_bytes(), locked(&budget.accounts).open.len()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn large_answers_wait_in_order_and_small_ones_do_not_wait() {
    let budget = Budget::fixed(16 * MIB);
    let account = connect(&budget);
    let answer = unread(&account, 7 * MIB).await;
    let (first, second) = (call(&account), call(&account));
    let mut first = pin!(first.reserve_answer(2 * MIB, 0));
    let mut second = pin!(second.reserve_answer(MIB / 2, 0));
    assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
    drop(unread(&account, 100_000).await);
    drop(answer);
    assert_eq!((first.await, second.await), (Ok(()), Ok(())));
}

#[tokio::test(start_paused = true)]
async fn a_stalled_reader_is_closed_only_when_a_call_waits_and_a_steady_one_is_not() {
    let budget = Budget::fixed(16 * MIB);
    let (stalled, steady) = (connect(&budget), connect(&budget));
    let mut reading = unread(&steady, 4 * MIB).await;
    let kept = unread(&stalled, 4 * MIB).await;
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert!(!stalled.is_closed());
    tokio::spawn(async move {
        while reading.pop().is_some() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    let closed = closed(&stalled);
    tokio::spawn(async move {
        closed.await;
        drop(kept);
    });
    let began = Instant::now();
    call(&connect(&budget)).reserve_answer(9 * MIB, 0).await.unwrap();
    assert!(began.elapsed() < Duration::from_secs(3));
    assert!(stalled.is_closed() && !steady.is_closed());
}

#[tokio::test(start_paused = true)]
async fn a_trickling_sender_cannot_keep_its_reservation() {
    let budget = Budget::fixed(16 * MIB);
    let slow = connect(&budget);
    let (upload, closed) = (call(&slow), closed(&slow));
    upload.reserve_request(8 * MIB, 4 * MIB).await.unwrap();
    tokio::spawn(async move {
        let mut closed = pin!(closed);
        while tokio::time::timeout(Duration::from_millis(100), &mut closed).await.is_err() {
            upload.on_received(10_000);
        }
    });
    call(&connect(&budget)).reserve_request(MIB, MIB).await.unwrap();
    assert!(slow.is_closed());
}

#[tokio::test(start_paused = true)]
async fn calls_that_hold_the_whole_budget_do_not_wait_for_each_other() {
    let budget = Budget::fixed(16 * MIB);
    let account = connect(&budget);
    let (first, second) = (call(&account), call(&account));
    first.reserve_request(4 * MIB, 0).await.unwrap();
    second.reserve_request(4 * MIB, 0).await.unwrap();
    let began = Instant::now();
    let answer = async |call: CallMemory| call.wait_for_answer(4 * MIB, 0).await;
    assert_eq!(tokio::join!(answer(first), answer(second)), (Ok(()), Ok(())));

    let (first, second) = (call(&account), call(&account));
    first.reserve_request(MIB, 0).await.unwrap();
    second.reserve_request(7 * MIB, 0).await.unwrap();
    let work = async |call: CallMemory| call.reserve_work(2 * MIB).await;
    assert_eq!(tokio::join!(work(first), work(second)), (Ok(()), Ok(())));
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn one_message_may_exceed_the_budget_if_the_process_has_the_memory() {
    let budget = Budget::new(16 * MIB, Box::new(|bytes| bytes <= 100 * MIB));
    let account = connect(&budget);
    let too_large = Exhausted::TooLarge { bytes: 101 * MIB };
    assert_eq!(call(&account).reserve_answer(101 * MIB, 0).await, Err(too_large));
    let lone = call(&account);
    assert_eq!(lone.reserve_answer(100 * MIB, 0).await, Ok(()));
    assert_eq!(call(&account).reserve_answer(100 * MIB, 0).await, Err(Exhausted::Busy));
    assert_eq!((budget.refused_calls.get(), budget.waiting_calls()), (2, 0));
}

#[test]
fn only_heavy_connections_are_refused_and_never_a_release() {
    let budget = Budget::fixed(16 * MIB);
    let (heavy, light) = (connect(&budget), connect(&budget));
    let lasting = CallKind { is_lasting: true, ..PLAIN };
    let mut charge = charged(&heavy, 6 * MIB + 1);
    assert_eq!(call(&heavy).admit(lasting), Err(Exhausted::Busy));
    assert!(!heavy.charge().grow_lasting(1));
    assert_eq!(call(&heavy).admit(PLAIN), Ok(()));
    charge.resize(7 * MIB + 1);
    assert_eq!(call(&heavy).admit(PLAIN), Err(Exhausted::Busy));
    assert_eq!(call(&heavy).admit(CallKind { is_never_refused: true, ..PLAIN }), Ok(()));
    assert_eq!(call(&light).admit(lasting), Ok(()));
}

#[test]
fn the_heaviest_connection_is_closed_and_users_of_locks_last() {
    let budget = Budget::fixed(16 * MIB);
    let accounts = [(); 3].map(|()| connect(&budget));
    let closed = || accounts.each_ref().map(|it| it.is_closed());
    call(&accounts[0]).admit(CallKind { uses_locks: true, ..PLAIN }).unwrap();
    let _kept = [charged(&accounts[0], 4 * MIB), charged(&accounts[1], 3 * MIB)];
    let mut last = charged(&accounts[2], MIB);
    assert_eq!(closed(), [false; 3]);
    last.resize(2 * MIB);
    assert_eq!(closed(), [false, true, false]);
    // What the closed one is about to free is not demanded from another.
    last.resize(3 * MIB);
    assert_eq!(closed(), [false, true, false]);
    budget.set_limit_bytes(10 * MIB);
    assert_eq!(closed(), [false, true, true]);
}

#[test]
fn a_stream_waits_for_its_unsent_frames_while_memory_is_short() {
    let budget = Budget::fixed(16 * MIB);
    let (account, context) = (connect(&budget), Context::from_waker(Waker::noop()));
    let stream = call(&account);
    let frame = stream.send(vec![0; 1_000].into()).unwrap().0;
    assert!(stream.poll_ready(&context).is_ready());
    let _others = charged(&connect(&budget), 6 * MIB);
    assert!(stream.poll_ready(&context).is_pending());
    drop(frame);
    assert!(stream.poll_ready(&context).is_ready());
}

#[test]
fn discarded_frames_stop_counting_when_no_body_can_have_any() {
    let backlog = Backlog::default();
    backlog.on_body_pending();
    backlog.on_read(MIB, 64);
    backlog.before_reads(false);
    assert!(backlog.bytes() > MIB);
    backlog.on_body_drained();
    backlog.before_reads(false);
    assert!(backlog.bytes() < MIB / 16);
}
