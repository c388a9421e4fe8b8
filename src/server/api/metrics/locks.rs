//! The metrics of locks and elections.

use holdfast_base::metrics::{Histogram, Kind, Page};
use holdfast_node::{LockCounts, LockMeters, Node};

pub(super) fn write(page: &mut Page, node: &Node) {
    let groups = node.locks_by_prefix();
    let mut gauge = |name, help, value: fn(&LockCounts) -> f64| {
        let mut family = page.family(name, Kind::GAUGE, help);
        for (meters, counts) in &groups {
            family.sample(&[("prefix", &meters.prefix)], value(counts));
        }
    };
    gauge("holdfast_locks_held", "Locks that are held in the cluster.", |it| it.held as f64);
    gauge("holdfast_lock_waiters", "Waiters for locks in the cluster.", |it| it.waiters as f64);
    let help = "How long the oldest holder in the cluster has held its lock.";
    gauge("holdfast_lock_oldest_hold_seconds", help, |it| it.oldest_hold.as_secs_f64());
    let help = "How long the oldest waiter in the cluster has waited.";
    gauge("holdfast_lock_oldest_wait_seconds", help, |it| it.oldest_wait.as_secs_f64());
    let help =
        "How long the oldest waiter has waited, except election candidates, which have a value.";
    let mut family = page.family("holdfast_lock_oldest_blocked_seconds", Kind::GAUGE, help);
    for ((meters, _), wait) in groups.iter().zip(node.longest_blocked()) {
        family.sample(&[("prefix", &meters.prefix)], wait.as_secs_f64());
    }

    let mut histogram = |name, help, value: fn(&LockMeters) -> &Histogram| {
        let mut family = page.family(name, Kind::HISTOGRAM, help);
        for (meters, _) in &groups {
            family.histogram(&[("prefix", &meters.prefix)], value(meters));
        }
    };
    let help = "Time until a lock was granted. One member counts each grant.";
    histogram("holdfast_lock_wait_seconds", help, |it| &it.waits);
    let help = "Time for which a lock was held. One member counts each hold.";
    histogram("holdfast_lock_hold_seconds", help, |it| &it.holds);

    let help = "Locks that their holders lost without releasing them. One member counts each.";
    let mut family = page.family("holdfast_locks_lost_total", Kind::COUNTER, help);
    for (meters, _) in &groups {
        for (cause, count) in meters.losses() {
            family.sample(&[("prefix", &meters.prefix), ("cause", cause)], count);
        }
    }
    let help = "Writes through this member that were refused because of a stale fencing token.";
    page.counter("holdfast_fences_refused_total", help, node.refused_fences());
    let help = "Session streams that are open on this member.";
    page.gauge("holdfast_sessions", help, node.replica.meters().sessions.get());
    let help =
        "Sessions for which this member has memory and file descriptors, with the open ones.";
    page.gauge("holdfast_session_capacity", help, node.intake.session_capacity());
    let help =
        "Memory that sessions and their connections are charged outside the budget for clients.";
    page.gauge(
        "holdfast_session_memory_bytes",
        help,
        node.memory_guard.client_budget().pooled_bytes(),
    );
    let help = "Requests to move to another member that this one has sent to sessions.";
    page.counter("holdfast_session_move_requests_total", help, node.intake.move_requests.get());
}
