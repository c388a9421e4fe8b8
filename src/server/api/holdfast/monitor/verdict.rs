//! Derives the condition of a cluster from the reports of its members.

use holdfast_base::memory::store_size::NEARLY_FULL_PERCENT;
use holdfast_base::types::text::{byte_size, time_span};
use holdfast_messages::pb::holdfastpb::{MemberOverview, MemberReport, OverviewResponse};

pub(super) const NO_LEADER: &str =
    "it has no leader: a majority of the members must run and reach each other";
pub(super) const DISK_LOW: &str = "its disk is nearly full, so it refuses writes";
const FOLLOWER_DISK_LOW: &str =
    "its disk is nearly full: free up space, because a full member serves no client";
/// A report does not distinguish a full disk from a low one, but a full member never has a leader.
const LEADERLESS_DISK_LOW: &str =
    "its disk is full, or close to it: free up space, because a full member serves no client";
const MAJORITY_DISK_LOW: &str =
    "no majority of the voters has free disk space, so writes that grow the store are refused";
const COMMITS_NOTHING: &str = "it leads, but commits nothing: unless another member is catching up or has a failing \
     disk, stop it and check its network";

/// The name, or the id of a member that has none yet.
pub fn label(member: &MemberOverview) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() }
}

/// Whether the cluster can count on its vote and its disk.
pub fn is_sound_voter(member: &MemberOverview) -> bool {
    let is_sound = |report: &MemberReport| report.leader_id != 0 && !report.is_disk_low;
    member.is_voter && member.answers && member.report.as_ref().is_none_or(is_sound)
}

/// Whether it answers, and does not deny that it leads.
fn may_lead(member: &MemberOverview) -> bool {
    member.answers && member.report.as_ref().is_none_or(|report| report.leader_id == member.id)
}

fn problems_of(member: &MemberOverview, has_quorum: bool, now_unix_seconds: u64) -> Vec<String> {
    let Some(report) = &member.report else {
        let problem = match member.name.is_empty() {
            true => {
                "it does not respond, and has never started: start it at its URL in `holdfast member list`, or \
                 remove it"
            }
            false => "it does not respond",
        };
        return Vec::from_iter((!member.answers).then(|| problem.to_owned()));
    };
    let disk_low = match report.leader_id {
        0 => LEADERLESS_DISK_LOW,
        leader if leader == member.id => DISK_LOW,
        _ => FOLLOWER_DISK_LOW,
    };
    let conditions = [
        (has_quorum && report.leader_id == 0).then(|| "it has no leader".to_owned()),
        report.commits_nothing.then(|| COMMITS_NOTHING.to_owned()),
        report.is_disk_low.then(|| disk_low.to_owned()),
        Some(report.storage_problem.clone()).filter(|problem| !problem.is_empty()),
        report.has_refused_files.then(|| "its new TLS files have faults, which its log names: correct them before it restarts".to_owned()),
    ];
    let ending = report.certificates.iter().filter(|it| it.warn_unix_seconds <= now_unix_seconds);
    let ending = ending.map(|it| match it.expires_unix_seconds.checked_sub(now_unix_seconds) {
        Some(left) => format!("its certificate {} expires in {}", it.file, time_span(left)),
        None => format!("its certificate {} has expired", it.file),
    });
    conditions.into_iter().flatten().chain(ending).collect()
}

/// The size of a store for people. A limit of zero means none.
pub fn usage(bytes: u64, limit_bytes: u64) -> String {
    match (u128::from(bytes) * 100).checked_div(u128::from(limit_bytes)) {
        Some(share) => format!("{} of {} ({share} %)", byte_size(bytes), byte_size(limit_bytes)),
        None => byte_size(bytes),
    }
}

/// Sorts `members` by name, sets their lag, and judges them. Whether a lag is a problem takes time to find out:
/// see [`add_members_behind`](super::add_members_behind).
pub fn overview(mut members: Vec<MemberOverview>, now_unix_seconds: u64) -> OverviewResponse {
    members.sort_by_key(label);
    let reports = || members.iter().filter_map(|member| member.report.as_ref());
    let newest = reports().max_by_key(|report| report.applied_index).cloned();
    let voters = members.iter().filter(|member| member.is_voter).count();
    let answering = members.iter().filter(|member| member.is_voter && member.answers).count();
    let quorum = voters / 2 + 1;
    let is_leader = |id| members.iter().any(|member| member.id == id && may_lead(member));
    // For an election timeout, members still name a leader that has died, resigned or lost its quorum.
    let led = reports().filter(|report| answering >= quorum && is_leader(report.leader_id));
    let leader_id = led.max_by_key(|report| report.applied_index).map_or(0, |it| it.leader_id);

    let mut problems = Vec::new();
    if answering < quorum {
        problems.push(format!(
            "no quorum: {answering} of {voters} voters respond, and {quorum} are needed"
        ));
    } else if leader_id == 0 {
        problems.push("no member leads".to_owned());
    }
    let is_low = |it: &MemberOverview| it.report.as_ref().is_some_and(|report| report.is_disk_low);
    let low = members.iter().filter(|it| it.is_voter && it.answers && is_low(it)).count();
    if leader_id != 0 && voters > 1 && answering - low < quorum {
        problems.push(MAJORITY_DISK_LOW.to_owned());
    }
    for alarm in newest.iter().flat_map(|newest| &newest.alarms) {
        let member = members.iter().find(|member| member.id == alarm.member_id);
        let member = member.map_or_else(|| format!("{:x}", alarm.member_id), label);
        problems.push(format!("alarm {} is raised for member {member}", alarm.name));
    }
    problems.extend(nearly_full(reports()));
    for member in &mut members {
        let indexes = newest.as_ref().zip(member.report.as_ref());
        member.lag_entries = indexes.map(|(newest, own)| newest.applied_index - own.applied_index);
        let own = problems_of(member, leader_id != 0, now_unix_seconds);
        problems.extend(own.iter().map(|problem| format!("{}: {problem}", label(member))));
    }
    let sound = members.iter().filter(|member| is_sound_voter(member)).count();
    let failure_tolerance = sound.saturating_sub(quorum) as u32;
    let warnings = Vec::from_iter(super::capacity::warning(&members));
    let notes = Vec::new();
    let judged = OverviewResponse {
        auth_enabled: None,
        members,
        leader_id,
        failure_tolerance,
        problems,
        newest,
        warnings,
        notes,
    };
    OverviewResponse { notes: super::notes::of(&judged, now_unix_seconds), ..judged }
}

/// The problem of the member whose limit is nearest, if it is near.
pub(super) fn nearly_full<'a>(reports: impl Iterator<Item = &'a MemberReport>) -> Option<String> {
    let shares = reports.filter_map(|it| {
        Some(((u128::from(it.needed_bytes) * 100).checked_div(u128::from(it.limit_bytes))?, it))
    });
    let (share, report) = shares.max_by_key(|(share, _)| *share)?;
    let what = if report.compacts_when_full { "live data" } else { "data and history" };
    let usage = usage(report.needed_bytes, report.limit_bytes);
    (share >= u128::from(NEARLY_FULL_PERCENT))
        .then(|| format!("the store is nearly full: {what} take {usage}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_messages::pb::holdfastpb::{CertificateExpiry, RaisedAlarm};

    const NOW: u64 = 1_000_000;

    /// The verdict on the voters `m1` to `m3` and the learner `m4`, all well before `change`.
    fn judge(change: impl FnOnce(&mut [MemberOverview])) -> (u32, Vec<String>) {
        let report = MemberReport {
            leader_id: 1,
            applied_index: 9_000,
            used_bytes: 990,
            needed_bytes: 799,
            limit_bytes: 1_000,
            compacts_when_full: true,
            certificates: vec![CertificateExpiry {
                file: "peer.pem".to_owned(),
                expires_unix_seconds: NOW + 3 * 86_400,
                warn_unix_seconds: NOW + 1,
            }],
            ..Default::default()
        };
        let mut members = Vec::from_iter((1..=4).map(|id| MemberOverview {
            id,
            name: format!("m{id}"),
            is_voter: id < 4,
            answers: true,
            report: Some(report.clone()),
            ..Default::default()
        }));
        change(&mut members);
        let overview = overview(members, NOW);
        (overview.failure_tolerance, overview.problems)
    }

    fn kill(member: &mut MemberOverview) {
        (member.answers, member.report) = (false, None);
    }

    #[test]
    fn only_voters_that_work_add_to_the_tolerance() {
        assert_eq!(judge(|_| {}), (1, vec![]));
        assert_eq!(judge(|all| all[1].report = None), (1, vec![]), "an earlier release");
        assert_eq!(judge(|all| kill(&mut all[3])), (1, vec!["m4: it does not respond".into()]));
        assert_eq!(judge(|all| kill(&mut all[2])), (0, vec!["m3: it does not respond".into()]));
        let (tolerance, problems) = judge(|all| all[1..3].iter_mut().for_each(kill));
        assert_eq!(tolerance, 0);
        assert_eq!(problems[0], "no quorum: 1 of 3 voters respond, and 2 are needed");
    }

    #[test]
    fn a_full_store_has_a_note_that_leads_to_its_cause() {
        let has_note = |needed_bytes, alarm: &str| {
            let alarms = vec![RaisedAlarm { name: alarm.to_owned(), member_id: 1 }];
            let report =
                MemberReport { needed_bytes, limit_bytes: 100, alarms, ..Default::default() };
            let member = MemberOverview { report: Some(report), ..Default::default() };
            overview(vec![member], NOW).notes.iter().any(|it| it.contains("holdfast usage"))
        };
        assert!(has_note(90, "CORRUPT") && has_note(10, "NOSPACE") && !has_note(10, "CORRUPT"));
    }

    #[test]
    fn a_leader_counts_only_if_it_confirms_that_it_leads() {
        assert_eq!(
            judge(|all| kill(&mut all[0])).1,
            ["no member leads", "m1: it does not respond"]
        );
        let resigned = judge(|all| all[0].report.as_mut().unwrap().leader_id = 0);
        assert_eq!(resigned.1, ["no member leads"]);
        assert_eq!(judge(|all| all[0].report = None), (1, vec![]), "an earlier release");
    }

    #[test]
    fn low_disks_are_named_by_their_effect() {
        let (_, problems) = judge(|all| {
            all[1..3].iter_mut().for_each(|it| it.report.as_mut().unwrap().is_disk_low = true);
            all[2].report.as_mut().unwrap().leader_id = 0;
        });
        let of_members = [format!("m2: {FOLLOWER_DISK_LOW}"), format!("m3: {LEADERLESS_DISK_LOW}")];
        assert_eq!(
            problems,
            [MAJORITY_DISK_LOW, &of_members[0], "m3: it has no leader", &of_members[1]]
        );
    }

    #[test]
    fn each_trouble_of_a_member_is_a_problem() {
        let check = |change: fn(&mut MemberReport), tolerance, problem: &str| {
            let judged = judge(|all| change(all[2].report.as_mut().unwrap()));
            assert_eq!(judged, (tolerance, vec![problem.to_owned()]));
        };
        check(|it| it.leader_id = 0, 0, "m3: it has no leader");
        check(|it| it.is_disk_low = true, 0, &format!("m3: {FOLLOWER_DISK_LOW}"));
        check(|it| it.commits_nothing = true, 1, &format!("m3: {COMMITS_NOTHING}"));
        let full = "the store is nearly full: live data take 799 B of 900 B (88 %)";
        check(|it| it.limit_bytes = 900, 1, full);
        let soon = "m3: its certificate peer.pem expires in 3 days";
        check(|it| it.certificates[0].warn_unix_seconds = NOW, 1, soon);
        let expire = |it: &mut MemberReport| {
            it.certificates[0].warn_unix_seconds = 0;
            it.certificates[0].expires_unix_seconds = NOW - 1;
        };
        check(expire, 1, "m3: its certificate peer.pem has expired");
        let raise = |it: &mut MemberReport| {
            it.applied_index += 1;
            it.alarms = vec![RaisedAlarm { name: "NOSPACE".to_owned(), member_id: 2 }];
        };
        check(raise, 1, "alarm NOSPACE is raised for member m2");
    }
}
