//! The scheduler on a clock that stands still, so that each step costs the same.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures::FutureExt;

use super::*;
use crate::payer::Standing;
use holdfast_base::clock::ManualClock;

fn scheduler() -> (Arc<Scheduler>, Arc<ManualClock>) {
    let clock = Arc::new(ManualClock::default());
    (Scheduler::new(clock.clone()), clock)
}

fn flow(scheduler: &Arc<Scheduler>, user: &str, address: &str) -> Arc<Flow> {
    let flow = scheduler.flow(address);
    flow.set_payer(user, Standing::User);
    flow
}

/// Each flow asks for many permits of its size while the log is full. Returns the units that each gets of a free log.
fn shares<const N: usize>(scheduler: &Arc<Scheduler>, flows: [(Arc<Flow>, u64); N]) -> [u64; N] {
    let full = scheduler.flow("full").try_take(Resource::Log, WRITE_UNITS, false);
    let mut asked = flows.map(|(flow, units)| {
        (
            units,
            Vec::from_iter((0..2_000).map(|_| flow.request(Resource::Log, Units(units), false))),
        )
    });
    drop(full);
    let is_granted = |permit: &mut Permit| {
        std::future::poll_fn(|it| permit.poll_granted(it)).now_or_never().is_some()
    };
    asked.each_mut().map(|(units, permits)| {
        permits.iter_mut().map(|it| *units * u64::from(is_granted(it))).sum()
    })
}

#[test]
fn users_share_by_cost_and_then_their_connections() {
    let (scheduler, _) = scheduler();
    let flows = [("many", "a", 1), ("many", "b", 8), ("one", "c", 4)];
    assert_eq!(
        shares(
            &scheduler,
            flows.map(|(user, address, units)| (flow(&scheduler, user, address), units))
        ),
        [256, 256, 512]
    );
    assert_eq!(scheduler.waiting(Resource::Log), 0);
    assert_eq!(shares(&scheduler, [(scheduler.flow("alone"), 1)]), [WRITE_UNITS.0]);
}

#[test]
fn a_new_connection_soon_gets_its_share_of_the_log_beside_older_ones() {
    let (scheduler, clock) = scheduler();
    let mut flows: [_; 16] = std::array::from_fn(|it| (scheduler.flow(&it.to_string()), 1));
    clock.advance(Duration::from_secs(10));
    flows[0].0 = scheduler.flow("new");
    let [new, old, ..] = shares(&scheduler, flows);
    assert!(new + 10 >= old, "{new} against {old}");
}

#[test]
fn one_slow_step_delays_a_renewal_by_one_round_of_a_crowd() {
    let (scheduler, _) = scheduler();
    let paths = Vec::from_iter((0..100).map(|it| scheduler.flow(&it.to_string()).path()));
    let mut queue = queue::FairQueue::new(Resource::Keeping);
    for (value, path) in paths.iter().enumerate().cycle().take(10_000) {
        queue.push(path, true, Moment(0), queue::Item { cost: Nanos(20_000), value });
    }
    let slow = queue.pop().unwrap();
    queue.correct(&paths[slow], Nanos(20_000), Nanos(4_020_000));
    assert_eq!(std::iter::from_fn(|| queue.pop()).position(|it| it == slow), Some(99));
}

#[test]
fn connections_that_come_for_one_call_do_not_starve_a_lasting_one() {
    let (scheduler, _) = scheduler();
    let lasting = scheduler.flow("lasting");
    let ask = |slot, call: usize| {
        let flow = if slot == 0 { lasting.clone() } else { scheduler.flow(&call.to_string()) };
        flow.request(Resource::Log, WRITE_UNITS, false).granted().boxed()
    };
    let mut asked = [0, 1, 2, 3].map(|slot| ask(slot, slot));
    let mut served = 0;
    for call in 4..104 {
        let (slot, _permit) =
            (0..4).find_map(|slot| Some((slot, (&mut asked[slot]).now_or_never()?))).unwrap();
        asked[slot] = ask(slot, call);
        served += usize::from(slot == 0);
    }
    assert!(served >= 8, "{served}");
}

#[test]
fn a_connection_passes_a_full_log_with_only_a_few_releases() {
    let (scheduler, _) = scheduler();
    let flow = scheduler.flow("a");
    let _full = flow.try_take(Resource::Log, WRITE_UNITS, false);
    assert!(flow.try_take(Resource::Log, Units(1), false).is_none());
    for _ in 0..2 {
        let passed =
            Vec::from_iter((0..100).filter_map(|_| flow.try_take(Resource::Log, Units(1), true)));
        assert_eq!(passed.len(), 16);
        assert!(
            scheduler.flow("b").try_take(Resource::Log, Units(1), false).is_some(),
            "its only write"
        );
    }
}

#[test]
fn a_few_writes_pass_a_full_log_and_leave_room_for_releases_and_other_connections() {
    let (scheduler, _) = scheduler();
    let _full = scheduler.flow("greedy").try_take(Resource::Log, WRITE_UNITS, false);
    let take = |flow: usize, units, is_urgent| {
        scheduler.flow(&flow.to_string()).try_take(Resource::Log, units, is_urgent)
    };
    let all = |flow| Vec::from_iter((0..100).filter_map(|_| take(flow, Units(1), false)));
    let passed = Vec::from_iter((0..8).map(all));
    assert_eq!(passed[0].len(), 8);
    assert!(take(0, MAX_OVERDRAFTS, true).is_some());
    assert!(take(8, Units(1), false).is_some());
}

/// Starts 20,000 calls on `flows`, then `task`. Returns how many of the calls have run when the task has taken three steps.
async fn calls_before(flows: &[Arc<Flow>], task: Option<(Arc<Flow>, Purpose)>) -> usize {
    let ran = Arc::new(AtomicUsize::new(0));
    let (done, seen) = tokio::sync::oneshot::channel();
    let calls = Vec::from_iter(flows.iter().cycle().take(20_000).map(|flow| {
        let ran = ran.clone();
        tokio::spawn(
            flow.clone().run(Purpose::Other, async move { _ = ran.fetch_add(1, Relaxed) }.boxed()),
        )
    }));
    let work = async move {
        for _ in 0..2 {
            tokio::spawn(async {}).await.unwrap();
        }
        done.send(ran.load(Relaxed)).unwrap();
    };
    match task {
        Some((flow, purpose)) => tokio::spawn(flow.run(purpose, work.boxed())),
        None => tokio::spawn(work),
    };
    futures::future::try_join_all(calls).await.unwrap();
    seen.await.unwrap()
}

#[tokio::test]
async fn consensus_renewals_and_modest_clients_pass_a_flood() {
    let (scheduler, clock) = scheduler();
    let greedy = [scheduler.flow("greedy")];
    let modest = scheduler.flow("modest");
    clock.advance(Duration::from_secs(10));
    assert!(calls_before(&greedy, None).await < 4_000);
    assert!(calls_before(&greedy, Some((greedy[0].clone(), Purpose::Keeping))).await < 4_000);
    assert!(calls_before(&greedy, Some((modest.clone(), Purpose::Other))).await < 8_000);
    let crowd = Vec::from_iter((0..20_000).map(|it| scheduler.flow(&it.to_string())));
    assert!(calls_before(&crowd, Some((modest, Purpose::Other))).await < 8_000);
}

#[tokio::test]
async fn on_a_member_that_is_stopped_a_renewal_waits_for_few_new_connections() {
    let (scheduler, clock) = scheduler();
    for (seconds_since_stop, expected) in [(0, 70..=90), (1, 4..=6), (3, 70..=90)] {
        clock.advance(Duration::from_secs(seconds_since_stop));
        let mut accepted = 0;
        let accept = async {
            loop {
                accepted += scheduler.turn_of_newcomers().await;
            }
        };
        let renewal = async {
            for _ in 0..20 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            biased;
            () = accept => {}
            () = renewal => {}
        }
        assert!(expected.contains(&accepted), "{accepted}");
        scheduler.note_throttling();
    }
}

#[tokio::test]
async fn work_keeps_its_thread_after_its_caller_has_given_up() {
    let (scheduler, _) = scheduler();
    let flow = scheduler.flow("a");
    let threads = scheduler.pool(Resource::Passwords).capacity;
    let _others = flow.try_take(Resource::Passwords, threads - Units(1), false);
    let (began, begins) = tokio::sync::oneshot::channel();
    let (end, ends) = std::sync::mpsc::channel::<()>();
    let work = on_thread(Resource::Passwords, move || (began.send(()), ends.recv()));
    let caller = tokio::spawn(flow.clone().run(Purpose::Other, work.map(drop).boxed()));
    begins.await.unwrap();
    caller.abort();
    caller.await.unwrap_err();
    assert!(flow.try_take(Resource::Passwords, Units(1), false).is_none());
    drop(end);
    flow.request(Resource::Passwords, Units(1), false).granted().await;
}

#[test]
fn the_largest_consumer_is_named_while_long_waits_last() {
    let (scheduler, clock) = scheduler();
    let flows = [("many", "a", 250), ("many", "b", 350), ("one", "c", 400)];
    let flows = flows.map(|(user, address, cost)| (flow(&scheduler, user, address), cost));
    for _ in 0..3 {
        assert_eq!(scheduler.largest_consumer(), None);
        flows.iter().for_each(|(flow, cost)| flow.record_usage(Nanos(*cost)));
        clock.advance(Duration::from_secs(1));
        scheduler.note_wait(Moment(0));
    }
    let largest = scheduler.largest_consumer().unwrap();
    assert_eq!(
        (&*largest.user, largest.user_percent, &*largest.client, largest.client_percent),
        ("many", 60, "b", 35)
    );
    clock.advance(Duration::from_secs(2));
    assert_eq!(scheduler.largest_consumer(), None);
}
