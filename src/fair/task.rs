//! Runs the tasks of clients in turns, and charges the time that each step has taken.
//!
//! The runtime runs tasks in the order in which they became ready. A heartbeat passes through several, and would wait
//! behind all clients at each. So clients get a limited time, the *turn*. The next one begins when the runtime has run
//! everything else and read its sockets. Time is measured, so it covers keys, bytes, and calls that are abandoned.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, ready};

use futures::FutureExt;
use futures::future::BoxFuture;
use rustix::time::{ClockId, clock_gettime};
use tokio_util::task::AbortOnDropHandle;

use super::permit::Supply;
use super::{Flow, Permit, Resource, Scheduler};
use crate::blocking::blocking;
use crate::mutant;

/// The least cost of a step. On a simulated clock every step costs this.
const MIN_STEP_NANOS: u64 = 2_000;
const FIRST_STEP_NANOS: u64 = 10_000;
/// During a longer step the thread may have been stopped, as under a container's limit. Then its processor time counts.
const LONG_STEP_NANOS: u64 = 500_000;
/// Other processes rarely keep a thread from running for this long, but a container's limit does.
const STOP_NANOS: u64 = 40_000_000;
/// A task goes first for one part in this many of the time, and saves that up for [`SAVED_NANOS`]. A renewal takes far less.
const KEEPING_DIVISOR: u64 = 200;
const SAVED_NANOS: u64 = 1_000_000_000;
/// A connection may begin one such task in this time. Further ones have to earn their priority first.
const START_NANOS: u64 = 10_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A connection, or a call that may renew, attach or release.
    Keeping,
    Other,
}

tokio::task_local! {
    /// The flow of the running task, and the purpose of those that it starts.
    static CURRENT: (Arc<Flow>, Cell<Purpose>);
}

thread_local! {
    /// When this thread's processor time was last read, and its value. Reading it takes a system call.
    static LAST_READING: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
}

/// `None` in the member's own tasks.
pub fn current() -> Option<Arc<Flow>> {
    CURRENT.try_with(|(flow, _)| flow.clone()).ok()
}

/// Whether the current task should keep its steps short, because each takes many times as long as usual.
pub fn is_starved() -> bool {
    CURRENT.try_with(|(flow, _)| flow.scheduler.was_stopped()).unwrap_or(false)
}

/// Counts the current flow, if there is one, for this user.
pub fn set_user(name: &str) {
    _ = CURRENT.try_with(|(flow, _)| flow.set_user(name));
}

/// Sets the purpose that further tasks [`inherit`].
pub fn set_purpose(purpose: Purpose) {
    _ = CURRENT.try_with(|(_, inherited)| inherited.set(purpose));
}

/// Makes `work` a task of the current flow, if there is one.
pub fn inherit(work: BoxFuture<'static, ()>) -> impl Future<Output = ()> + Send {
    match CURRENT.try_with(|(flow, purpose)| (flow.clone(), purpose.get())) {
        Ok((flow, purpose)) => flow.run(purpose, work).left_future(),
        Err(_) => work.right_future(),
    }
}

/// Runs `work` on a thread of `resource`, when the current flow has its turn. Once it has begun, it keeps that thread and
/// is charged even if this future is dropped.
///
/// # Errors
///
/// As [`blocking`].
pub async fn on_thread<T: Send + 'static>(
    resource: Resource,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let Some(flow) = current() else { return blocking(false, move || Ok(work())).await };
    let permit = flow.request(resource, 1, false);
    let run = async move {
        let permit = permit.granted().await;
        let charged = move || {
            let (mut permit, began, done) = (permit, thread_nanos(), work());
            permit.cost = Some(thread_nanos() - began);
            Ok(done)
        };
        blocking(false, charged).await
    };
    // Not a task of the flow, or the thread would be idle until that has its turn on the runtime.
    AbortOnDropHandle::new(tokio::spawn(run.boxed())).await?
}

/// Lets other tasks have their turns. Unlike the runtime's `yield_now`, this reads no sockets.
pub async fn end_step() {
    let mut has_paused = false;
    let pause = std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_paused, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    });
    pause.await;
}

fn thread_nanos() -> u64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

impl Flow {
    /// Makes `work` a task of this flow. The caller spawns it.
    pub fn run(
        self: Arc<Self>,
        purpose: Purpose,
        work: BoxFuture<'static, ()>,
    ) -> impl Future<Output = ()> + Send {
        let mut paid_at = 0;
        if purpose == Purpose::Keeping {
            let now = self.scheduler.now();
            paid_at = (self.starts_paid_at.load(Relaxed).max(now) + START_NANOS)
                .min(now + 2 * SAVED_NANOS);
            self.starts_paid_at.store(paid_at, Relaxed);
        }
        let task = Task {
            flow: self.clone(),
            purpose,
            work,
            permit: None,
            paid_at,
            step_nanos: AtomicU64::new(FIRST_STEP_NANOS),
        };
        CURRENT.scope((self, Cell::new(purpose)), task)
    }
}

struct Task {
    flow: Arc<Flow>,
    purpose: Purpose,
    work: BoxFuture<'static, ()>,
    /// For the next step, if that had to wait.
    permit: Option<Permit>,
    /// When it will have earned the time in which it went first.
    paid_at: u64,
    step_nanos: AtomicU64,
}

impl Task {
    /// What such a step has lately taken. The long steps of a connection say nothing about those of its calls.
    fn step_nanos(&self) -> &AtomicU64 {
        if self.purpose == Purpose::Keeping { &self.step_nanos } else { &self.flow.step_nanos }
    }

    /// The resource for the next step, when that may run.
    fn poll_turn(&mut self, context: &mut Context<'_>, now: u64) -> Poll<Resource> {
        let expected = self.step_nanos().load(Relaxed).max(MIN_STEP_NANOS);
        let Task { flow, permit, .. } = self;
        let mut is_keeping = self.purpose == Purpose::Keeping;
        if mutant::is("keeping-waits") {
            is_keeping = false;
        }
        if permit.is_none() {
            let goes_first = is_keeping && self.paid_at <= now + SAVED_NANOS;
            let resource = if goes_first { Resource::Keeping } else { Resource::Runtime };
            if mutant::is("calls-at-once") {
                return Poll::Ready(resource);
            }
            if flow.scheduler.supply(resource).has_room() {
                return Poll::Ready(resource);
            }
            *permit = Some(flow.request(resource, expected, is_keeping));
        }
        let permit = permit.as_mut().expect("it was just set");
        loop {
            ready!(permit.poll_granted(context));
            let supply = flow.scheduler.supply(permit.resource);
            if supply.spent < 2 * supply.offered() {
                return Poll::Ready(permit.resource);
            }
            drop(supply);
            // The steps before it took far longer than expected.
            *permit = flow.request(permit.resource, expected, true);
        }
    }
}

impl Future for Task {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let task = &mut *self;
        let began = task.flow.scheduler.now();
        let resource = ready!(task.poll_turn(context, began));
        if began.abs_diff(LAST_READING.get().0) > LONG_STEP_NANOS {
            LAST_READING.set((began, thread_nanos()));
        }
        let polled = task.work.poll_unpin(context);
        let (scheduler, step_nanos) = (&task.flow.scheduler, task.step_nanos());
        let mut cost = scheduler.now().saturating_sub(began).max(MIN_STEP_NANOS);
        if cost > LONG_STEP_NANOS {
            let used = thread_nanos() - LAST_READING.get().1;
            if cost > used + STOP_NANOS {
                scheduler.note_stop();
            }
            cost = cost.min(used);
        }
        step_nanos.store((3 * step_nanos.load(Relaxed) + cost) / 4, Relaxed);
        if resource == Resource::Keeping {
            task.paid_at = task.paid_at.max(began) + cost * KEEPING_DIVISOR;
        }
        match task.permit.take() {
            Some(mut permit) => permit.cost = Some(cost),
            None => {
                task.flow.count(cost);
                scheduler.spend(resource, scheduler.supply(resource), 0, cost);
            }
        }
        polled
    }
}

impl Scheduler {
    /// Counts a step that has `reserved` some time in the present turn. Ends the turn if half of it is used, or a step waits.
    pub(super) fn spend(
        self: &Arc<Self>,
        resource: Resource,
        mut supply: MutexGuard<'_, Supply>,
        reserved: u64,
        cost: u64,
    ) {
        supply.spent += cost;
        supply.add(reserved.cast_signed() - cost.cast_signed());
        let is_over = supply.spent >= supply.least / 2 || supply.waiting > 0;
        if cost == 0 || !is_over || std::mem::replace(&mut supply.is_turn_ending, true) {
            return;
        }
        drop(supply);
        let scheduler = self.clone();
        tokio::spawn(async move {
            tokio::task::yield_now().await;
            let mut supply = scheduler.supply(resource);
            let spent = std::mem::take(&mut supply.spent);
            supply.is_turn_ending = false;
            supply.grow_if_due(&scheduler);
            supply.add(spent.cast_signed());
        });
    }
}
