//! Asks all sessions to move to other members before this one stops. They are asked a few at a time, so that they
//! cause no reconnect storm. No stream is ended or refused for that.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::MovableStreams;
use holdfast_messages::pb::holdfastpb::MemberOverview;
use holdfast_node::{Node, report};

/// Sessions are asked in groups, at least this far apart.
const STEP: Duration = Duration::from_millis(50);
/// A stopping member asks one session in this time. Each needs a handshake, so a faster pace leaves members with a
/// tenth of a core seconds behind.
const TIME_PER_SESSION: Duration = Duration::from_millis(20);
/// But it asks all within this time, and then waits [`LAST_MOVES`] for them. With the other steps of a shutdown, that stays
/// below the 30 s that the files in `deploy/` allow.
const MAX_ASKING: Duration = Duration::from_secs(15);
const LAST_MOVES: Duration = Duration::from_secs(2);
/// How often a stopping member checks that another one still takes sessions. All may be stopping.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Asks all sessions to leave, and waits a limited time for that. Returns false, without asking, if none can move or
/// no other member can take them.
pub async fn dismiss(node: &Node, streams: &MovableStreams) -> bool {
    if streams.count() == 0 || !has_successor(node).await {
        return false;
    }
    let keys = streams.begin_leaving();
    tracing::info!(sessions = keys.len(), "asking sessions to move to other members");
    let span = asking_time(keys.len());
    let moved = async {
        let began = Instant::now();
        for (offset, group) in schedule(&keys, span) {
            sleep_until(began + offset).await;
            streams.ask(group);
        }
        while streams.count() > 0 {
            sleep(STEP).await;
        }
    };
    let stranded = async {
        sleep(RECHECK_INTERVAL).await;
        // Asks twice, because members that are taking many sessions may answer late.
        while has_successor(node).await || has_successor(node).await {
            sleep(RECHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        _ = timeout(span + LAST_MOVES, moved) => {}
        () = stranded => {}
    }
    if let sessions @ 1.. = streams.count() {
        tracing::info!(
            sessions,
            "some sessions have not moved; their clients reconnect as after a failure"
        );
    }
    true
}

fn asking_time(sessions: usize) -> Duration {
    MAX_ASKING.min(TIME_PER_SESSION * sessions as u32)
}

/// Spreads `keys` evenly over `span`.
fn schedule(keys: &[u64], span: Duration) -> impl Iterator<Item = (Duration, &[u64])> {
    let steps = (span.as_millis() / STEP.as_millis()).max(1) as usize;
    let groups = keys.chunks(keys.len().div_ceil(steps).max(1));
    let count = groups.len() as u32;
    (0..count).map(move |index| span * index / count).zip(groups)
}

async fn has_successor(node: &Node) -> bool {
    let is_leaderless = *node.replica.watch_leaderless().borrow();
    let others =
        node.replica.voters_in_log().into_iter().filter(|id| *id != node.identity().member_id);
    let reports: FuturesUnordered<_> = others.map(|id| report::ask(node, id)).collect();
    !is_leaderless && reports.any(|it| std::future::ready(has_room(&it))).await
}

/// A member of a release that does not report its capacity is assumed to have room.
fn has_room(member: &MemberOverview) -> bool {
    let load = member.report.as_ref().and_then(|it| it.sessions.zip(it.session_capacity));
    member.answers && load.is_none_or(|(sessions, capacity)| sessions < capacity)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stopping_member_asks_each_session_once_in_small_groups_and_a_bounded_time() {
        for (sessions, group, last_ms) in
            [(0, 0, 0), (3, 3, 0), (600, 3, 11_940), (60_000, 200, 14_950)]
        {
            let keys = Vec::from_iter(0..sessions);
            let (times, groups): (Vec<_>, Vec<_>) =
                schedule(&keys, asking_time(keys.len())).unzip();
            assert_eq!(groups.concat(), keys);
            assert!(groups.iter().all(|it| it.len() == group), "{sessions}");
            assert_eq!(times.last().map_or(0, Duration::as_millis), last_ms);
        }
    }
}
