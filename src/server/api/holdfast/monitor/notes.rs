//! The risks of a cluster that works. `holdfast status` and the page show them, and they change no exit code.

use std::collections::BTreeMap;

use super::verdict::{label, nearly_full};
use holdfast_messages::pb::holdfastpb::{MemberOverview, OverviewResponse};

pub(super) const SEE_USAGE: &str = "`holdfast usage` shows what fills the store";

/// The notes that follow from the other fields of `overview`. `now` is in seconds since 1970.
pub fn of(overview: &OverviewResponse, now: u64) -> Vec<String> {
    /// As in the alert.
    const MAX_BACKUP_AGE_SECONDS: u64 = 25 * 3600;
    let reports_backups = overview.newest.as_ref().is_some_and(|it| it.locks_held.is_some());
    let lacks_backup =
        last_backup(overview).is_none_or(|at| now.saturating_sub(at) > MAX_BACKUP_AGE_SECONDS);
    let voters = overview.members.iter().filter(|member| member.is_voter).count();
    let notes = [
        is_store_filling(overview).then_some(SEE_USAGE),
        (reports_backups && lacks_backup)
            .then_some("no backup was saved in the last day: run `holdfast snapshot save`"),
        (voters == 2).then_some("a cluster of two stops when either member fails: add a third"),
    ];
    let overloads = overview.members.iter().filter_map(overload);
    let overdue = overview.members.iter().filter_map(overdue_storage_check);
    let outdated = overview.members.iter().filter_map(outdated_settings);
    let warnings = overview.warnings.iter().cloned().chain(drift(&overview.members));
    let ttls = differing_ttls(&overview.members);
    let general = notes.into_iter().flatten().map(str::to_owned);
    restore_pause(overview)
        .into_iter()
        .chain(warnings)
        .chain(ttls)
        .chain(overloads)
        .chain(outdated)
        .chain(overdue)
        .chain(general)
        .collect()
}

fn restore_pause(overview: &OverviewResponse) -> Option<String> {
    let seconds = overview.newest.as_ref()?.restore_pause_seconds;
    (seconds > 0).then(|| {
        format!(
            "the cluster was restored, and grants no lock for another {seconds}s, until the holders of the old \
             cluster must have stopped"
        )
    })
}

fn is_store_filling(overview: &OverviewResponse) -> bool {
    let reports = overview.members.iter().filter_map(|member| member.report.as_ref());
    let mut alarms = overview.newest.iter().flat_map(|newest| &newest.alarms);
    nearly_full(reports).is_some() || alarms.any(|alarm| alarm.name == "NOSPACE")
}

fn outdated_settings(member: &MemberOverview) -> Option<String> {
    member.report.as_ref()?.could_found_second_cluster.then(|| {
        format!(
            "{} could bootstrap a second cluster if it lost its data, because its initial-cluster is outdated: set its \
             initial-cluster-state to existing, or run `holdfast init --update`, and restart it",
            label(member)
        )
    })
}

fn overdue_storage_check(member: &MemberOverview) -> Option<String> {
    /// As in the alert.
    const MAX_AGE_SECONDS: u64 = 25 * 3600;
    (member.report.as_ref()?.storage_check_age_seconds? > MAX_AGE_SECONDS).then(|| {
        format!(
            "{} has not verified its files in the last day: run `holdfast verify`",
            label(member)
        )
    })
}

fn overload(member: &MemberOverview) -> Option<String> {
    let largest = member.report.as_ref()?.overload.as_ref()?;
    let client = if largest.client.is_empty() { "a Unix socket" } else { &largest.client };
    let connection =
        format!("connection from {client} causes {} % of its work", largest.client_percent);
    let cause = match largest.user.as_str() {
        _ if largest.is_hidden => "authenticate as an administrator to see by whom".to_owned(),
        "" => format!("the {connection}"),
        user => format!(
            "the {connection}, and all of the user {user} together {} %",
            largest.user_percent
        ),
    };
    Some(format!("{} is overloaded: {cause}", label(member)))
}

/// One note for each finding, with all members that report it.
fn drift(members: &[MemberOverview]) -> Vec<String> {
    let mut reporters = BTreeMap::<&String, Vec<String>>::new();
    for member in members {
        for finding in member.report.iter().flat_map(|report| &report.drift) {
            reporters.entry(finding).or_default().push(label(member));
        }
    }
    reporters.iter().map(|(finding, names)| format!("{}: {finding}", names.join(", "))).collect()
}

fn differing_ttls(members: &[MemberOverview]) -> Option<String> {
    let mut names = BTreeMap::<i64, Vec<String>>::new();
    for member in members {
        let seconds = member.report.as_ref().and_then(|it| it.default_session_ttl_seconds);
        let Some(seconds) = seconds else { continue };
        names.entry(seconds).or_default().push(label(member));
    }
    let groups = names.iter().map(|(seconds, names)| format!("{seconds}s at {}", names.join(", ")));
    (names.len() > 1).then(|| {
        format!(
            "the default TTL of sessions differs ({}): all members need the same release and \
             holdfast-default-session-ttl",
            Vec::from_iter(groups).join("; ")
        )
    })
}

/// In seconds since 1970.
pub fn last_backup(overview: &OverviewResponse) -> Option<u64> {
    let reports = overview.members.iter().filter_map(|member| member.report.as_ref());
    reports.map(|report| report.last_backup_unix_seconds).max().filter(|at| *at > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_messages::pb::holdfastpb::MemberReport;

    #[test]
    fn only_a_storage_check_that_is_overdue_is_noted() {
        let is_noted = |storage_check_age_seconds| {
            let report = Some(MemberReport { storage_check_age_seconds, ..Default::default() });
            overdue_storage_check(&MemberOverview { report, ..Default::default() }).is_some()
        };
        assert_eq!([None, Some(24 * 3600), Some(26 * 3600)].map(is_noted), [false, false, true]);
    }

    #[test]
    fn differing_default_ttls_are_noted_and_a_silent_member_does_not_count() {
        let member = |name: &str, default_session_ttl_seconds| MemberOverview {
            name: name.to_owned(),
            report: Some(MemberReport { default_session_ttl_seconds, ..Default::default() }),
            ..Default::default()
        };
        assert_eq!(differing_ttls(&[member("a", Some(30)), MemberOverview::default()]), None);
        let mixed = [member("a", Some(30)), member("b", Some(10)), member("c", Some(30))];
        let note = differing_ttls(&mixed).unwrap();
        assert!(note.contains("(10s at b; 30s at a, c)"), "{note}");
    }
}
