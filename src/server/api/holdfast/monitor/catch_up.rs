//! Finds the members that are behind.
//!
//! A lag in entries does not show that: members are asked at different times, and one entry can cost a million times as
//! much as another. So each member gets some time to apply what the cluster had committed when it was first asked.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout_at};

use super::verdict::{is_sound_voter, label};
use holdfast_messages::pb::holdfastpb::{MemberOverview, OverviewResponse};

/// Together with the wait for a member that hangs, this stays below the default timeout of `holdfast status`.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Adds a problem for each member with a leader that does not catch up in time, and lowers the failure tolerance for it.
///
/// A member must apply the entry `committed_index`, and all that another has applied. `applied_index_of` asks the member
/// with the given id again, and returns `None` if it does not answer.
pub async fn add_members_behind<F: Future<Output = Option<u64>>>(
    overview: &mut OverviewResponse,
    committed_index: u64,
    applied_index_of: impl Fn(u64) -> F,
) {
    let Some(newest) = overview.newest.as_ref().filter(|_| overview.leader_id != 0) else { return };
    let wanted = committed_index.max(newest.applied_index);
    let lags = overview.members.iter().map(|it| remaining_lag(it, wanted, &applied_index_of));
    for (member, lag) in overview.members.iter().zip(join_all(lags).await) {
        if lag > 0 {
            let name = label(member);
            overview.problems.push(format!("{name}: it is {lag} entries behind"));
            overview.failure_tolerance =
                overview.failure_tolerance.saturating_sub(is_sound_voter(member).into());
        }
    }
}

/// How many entries up to `wanted` the member has not applied in time. Zero without a report or a leader.
async fn remaining_lag<F: Future<Output = Option<u64>>>(
    member: &MemberOverview,
    wanted: u64,
    applied_index_of: &impl Fn(u64) -> F,
) -> u64 {
    let Some(report) = member.report.as_ref().filter(|it| it.leader_id != 0) else { return 0 };
    let (mut applied, deadline) = (report.applied_index, Instant::now() + CATCH_UP_TIMEOUT);
    while applied < wanted && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        let answer = timeout_at(deadline, applied_index_of(member.id)).await;
        applied = answer.ok().flatten().unwrap_or(applied);
    }
    wanted.saturating_sub(applied)
}

#[cfg(test)]
mod tests {
    use super::super::overview;
    use super::*;
    use holdfast_messages::pb::holdfastpb::MemberReport;

    /// The verdict on three voters that have applied `applied`, and then each apply `per_second` entries.
    async fn judge(applied: [u64; 3], committed: u64, per_second: u64) -> (u32, Vec<String>) {
        let members = (1..).zip(applied).map(|(id, applied_index)| MemberOverview {
            id,
            name: format!("m{id}"),
            is_voter: true,
            answers: true,
            report: Some(MemberReport { leader_id: 1, applied_index, ..Default::default() }),
            ..Default::default()
        });
        let (mut overview, began) = (overview(members.collect(), 0), Instant::now());
        let applied_index_of = |id| {
            let progress = per_second * began.elapsed().as_secs();
            std::future::ready(Some(applied[id as usize - 1] + progress))
        };
        add_members_behind(&mut overview, committed, applied_index_of).await;
        (overview.failure_tolerance, overview.problems)
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_is_behind_by_the_time_that_it_needs_and_not_by_its_entries() {
        assert_eq!(judge([90_000, 90_000, 10_000], 0, 80_000).await, (1, vec![]));
        let problem = "m3: it is 8 entries behind".to_owned();
        assert_eq!(judge([100, 100, 90], 0, 1).await, (0, vec![problem]));
    }

    #[tokio::test(start_paused = true)]
    async fn members_that_are_equally_far_behind_the_commit_index_are_all_named() {
        let (tolerance, problems) = judge([90; 3], 100, 0).await;
        assert_eq!((tolerance, problems.len()), (0, 3));
    }
}
