//! Runs the tasks of clients in turns, and charges the time that each *step*, or poll, has taken.
//!
//! The runtime runs tasks in the order in which they became ready. A heartbeat passes through several, and would wait
//! behind all clients at each. So clients get a time slice, the *turn*. The next one begins when the runtime has run
//! everything else and read its sockets. Time is measured, so it covers keys, bytes, and calls that are abandoned.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, ready};

use futures::FutureExt;
use futures::future::BoxFuture;
use rustix::time::{ClockId, clock_gettime};
use tokio_util::task::AbortOnDropHandle;

use super::pool::Pool;
use super::priority::Priority;
use super::units::{Atomic, Moment, Nanos, Units};
use super::{Flow, Permit, Resource, Scheduler};
use crate::payer::Standing;
use holdfast_base::blocking::blocking;
use holdfast_base::mutant;
use holdfast_base::sync::locked;

/// The least cost of a step, so that every turn ends. On a simulated clock every step costs this.
const MIN_STEP: Nanos = Nanos::from_micros(2);
/// The estimate for the first step of a task that keeps locks. It is above the least, so that fewer new tasks enter one turn.
const FIRST_STEP: Nanos = Nanos::from_micros(10);
/// During a longer step the thread may have been stopped, as under a container's limit. Then its processor time counts.
/// Shorter steps are not worth that system call.
const LONG_STEP: Nanos = Nanos::from_micros(500);
/// Other processes rarely keep a thread from running for this long, but a container's limit does.
const THROTTLING_GAP: Nanos = Nanos::from_millis(40);
/// The latest step is one part in this many of the moving average, which so follows a change soon but damps an outlier.
const SMOOTHING: u64 = 4;
/// A turn that has spent this multiple of its limit runs no more granted steps. Low estimates would otherwise delay
/// consensus without a bound.
const MAX_OVERRUN: u64 = 2;
/// A turn ends when this fraction of it is used. A light load then begins its next turn before any step has to queue.
const EARLY_END_DIVISOR: u64 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A connection, or a call that may renew, attach or release.
    Keeping,
    Other,
}

#[derive(Clone)]
struct Current {
    flow: Arc<Flow>,
    /// The purpose of the tasks that the running one starts.
    purpose: Cell<Purpose>,
}

#[derive(Clone, Copy)]
struct Reading {
    at: Moment,
    thread_time: Nanos,
}

tokio::task_local! {
    static CURRENT: Current;
}

thread_local! {
    /// Kept, because reading this thread's processor time takes a system call.
    static LAST_READING: Cell<Reading> = const { Cell::new(Reading { at: Moment(0), thread_time: Nanos::ZERO }) };
}

/// `None` in the member's own tasks.
pub fn current() -> Option<Arc<Flow>> {
    CURRENT.try_with(|it| it.flow.clone()).ok()
}

/// Charges the current flow, if there is one, and its account to this payer. Allocates only if that is a change.
pub fn set_payer(name: &str, standing: Standing) {
    _ = CURRENT.try_with(|it| it.flow.set_payer(name, standing));
}

/// Sets the purpose that further tasks [`inherit`].
pub fn set_purpose(purpose: Purpose) {
    _ = CURRENT.try_with(|it| it.purpose.set(purpose));
}

/// Makes `work` a task of the current flow, if there is one.
pub fn inherit(work: BoxFuture<'static, ()>) -> impl Future<Output = ()> + Send {
    match CURRENT.try_with(Current::clone) {
        Ok(Current { flow, purpose }) => flow.run(purpose.get(), work).left_future(),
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
    let permit = flow.request(resource, Units(1), false);
    let run = async move {
        let permit = permit.granted().await;
        let charged = move || {
            // Moves the whole permit into the closure, which would otherwise capture only its cost.
            let mut permit = permit;
            let began = thread_time();
            let done = work();
            permit.cost = Some(thread_time() - began);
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

/// The processor time that this thread has used.
fn thread_time() -> Nanos {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Nanos::from_secs(time.tv_sec as u64) + Nanos(time.tv_nsec as u64)
}

impl Flow {
    /// Makes `work` a task of this flow. The caller spawns it.
    pub fn run(
        self: Arc<Self>,
        purpose: Purpose,
        work: BoxFuture<'static, ()>,
    ) -> impl Future<Output = ()> + Send {
        let priority = match purpose {
            Purpose::Keeping => locked(&self.priority).start_task(self.scheduler.now()),
            Purpose::Other => Priority::default(),
        };
        let task = Task {
            flow: self.clone(),
            purpose,
            work,
            permit: None,
            priority,
            step_cost: Atomic::new(FIRST_STEP),
        };
        CURRENT.scope(Current { flow: self, purpose: Cell::new(purpose) }, task)
    }
}

struct Task {
    flow: Arc<Flow>,
    purpose: Purpose,
    work: BoxFuture<'static, ()>,
    /// For the next step, if that had to wait.
    permit: Option<Permit>,
    /// While it has tokens, a task that keeps locks uses [`Resource::Keeping`].
    priority: Priority,
    step_cost: Atomic<Nanos>,
}

impl Task {
    /// The moving average of such a step. The long steps of a connection say nothing about those of its calls.
    fn step_cost(&self) -> &Atomic<Nanos> {
        if self.purpose == Purpose::Keeping { &self.step_cost } else { &self.flow.step_cost }
    }

    /// The resource for the next step, when that may run.
    fn poll_turn(&mut self, context: &mut Context<'_>, now: Moment) -> Poll<Resource> {
        let expected = self.step_cost().get().max(MIN_STEP).of_runtime();
        let Task { flow, permit, .. } = self;
        let mut is_keeping = self.purpose == Purpose::Keeping;
        if mutant::is("keeping-waits") {
            is_keeping = false;
        }
        if permit.is_none() {
            let has_priority = is_keeping && self.priority.has_tokens(now);
            let resource = if has_priority { Resource::Keeping } else { Resource::Runtime };
            if mutant::is("calls-at-once") {
                return Poll::Ready(resource);
            }
            if flow.scheduler.pool(resource).has_room() {
                return Poll::Ready(resource);
            }
            *permit = Some(flow.request(resource, expected, is_keeping));
        }
        let permit = permit.as_mut().expect("it was just set");
        loop {
            ready!(permit.poll_granted(context));
            let pool = flow.scheduler.pool(permit.resource);
            if pool.spent < pool.capacity * MAX_OVERRUN {
                return Poll::Ready(permit.resource);
            }
            drop(pool);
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
        if began.abs_diff(LAST_READING.get().at) > LONG_STEP {
            LAST_READING.set(Reading { at: began, thread_time: thread_time() });
        }
        let polled = task.work.poll_unpin(context);
        let scheduler = &task.flow.scheduler;
        let mut cost = scheduler.now().since(began).max(MIN_STEP);
        if cost > LONG_STEP {
            let used = thread_time() - LAST_READING.get().thread_time;
            if cost > used + THROTTLING_GAP {
                scheduler.note_throttling();
            }
            cost = cost.min(used);
        }
        let average = task.step_cost();
        average.set((average.get() * (SMOOTHING - 1) + cost) / SMOOTHING);
        if resource == Resource::Keeping {
            task.priority.take(cost, began);
        }
        match task.permit.take() {
            Some(mut permit) => permit.cost = Some(cost),
            None => {
                task.flow.record_usage(cost);
                scheduler.spend(resource, scheduler.pool(resource), Units::ZERO, cost);
            }
        }
        polled
    }
}

impl Scheduler {
    /// Counts a step that has `reserved` some time in the present turn. Ends the turn early, or when a step waits.
    pub(super) fn spend(
        self: &Arc<Self>,
        resource: Resource,
        mut pool: MutexGuard<'_, Pool>,
        reserved: Units,
        cost: Nanos,
    ) {
        pool.spent += cost.of_runtime();
        pool.in_use += cost.of_runtime();
        pool.release(reserved);
        let is_over = pool.spent >= pool.capacity / EARLY_END_DIVISOR || pool.waiting > 0;
        if cost == Nanos::ZERO || !is_over || std::mem::replace(&mut pool.is_turn_ending, true) {
            return;
        }
        drop(pool);
        let scheduler = self.clone();
        tokio::spawn(async move {
            tokio::task::yield_now().await;
            let mut pool = scheduler.pool(resource);
            let spent = std::mem::take(&mut pool.spent);
            pool.is_turn_ending = false;
            pool.release(spent);
        });
    }
}
