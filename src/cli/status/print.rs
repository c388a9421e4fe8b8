//! Formats an overview for people and for programs.

use serde_json::{Value, json};

use crate::cli::table::aligned;
use holdfast_base::types::text::{byte_size, printable, time_span};
use holdfast_messages::pb::holdfastpb::{MemberOverview, MemberReport, OverviewResponse};
use holdfast_server::api::holdfast::monitor::notes::{self, last_backup};
use holdfast_server::api::holdfast::monitor::{label, usage};

fn role(overview: &OverviewResponse, member: &MemberOverview) -> &'static str {
    match member {
        _ if !member.is_voter => "learner",
        _ if !member.answers || overview.leader_id == 0 => "voter",
        _ if member.id == overview.leader_id => "leader",
        _ => "follower",
    }
}

fn reports(overview: &OverviewResponse) -> impl Iterator<Item = &MemberReport> {
    overview.members.iter().filter_map(|member| member.report.as_ref())
}

/// The smallest limit of any member.
fn limit_bytes(overview: &OverviewResponse) -> Option<u64> {
    reports(overview).map(|report| report.limit_bytes).filter(|bytes| *bytes > 0).min()
}

pub(super) fn text(overview: &OverviewResponse, now_unix_seconds: u64) -> String {
    let mut text = String::new();
    if let Some(newest) = &overview.newest {
        let rows = overview.members.iter().map(|member| row(overview, member, now_unix_seconds));
        text +=
            &aligned(&["NAME", "ROLE", "STATE", "LAG", "RELEASE", "CERTIFICATES"], rows.collect());
        text += "\n";
        for (title, value) in summary(overview, newest, now_unix_seconds) {
            text += &format!("{title:<13}{}\n", printable(&value));
        }
        text += "\n";
    }
    let notes = notes(overview, now_unix_seconds);
    text.extend(notes.iter().map(|note| format!("note: {note}\n")));
    if overview.problems.is_empty() {
        text += if notes.is_empty() { "all is well\n" } else { "otherwise all is well\n" };
    }
    text.extend(overview.problems.iter().map(|it| format!("problem: {}\n", printable(it))));
    text
}

fn notes(overview: &OverviewResponse, now: u64) -> Vec<String> {
    // etcd's overview is collected here, without notes.
    let all = if overview.notes.is_empty() { &notes::of(overview, now) } else { &overview.notes };
    all.iter().map(|note| printable(note)).collect()
}

fn row(overview: &OverviewResponse, member: &MemberOverview, now: u64) -> Vec<String> {
    let certificates = member.report.iter().flat_map(|report| &report.certificates);
    let first_end = certificates.map(|it| it.expires_unix_seconds).min();
    let certificates = first_end.map(|end| match end.checked_sub(now) {
        Some(left) => format!("{} left", time_span(left)),
        None => "expired".to_owned(),
    });
    let cells = [
        label(member),
        role(overview, member).to_owned(),
        if member.answers { "up" } else { "down" }.to_owned(),
        member.lag_entries.map(|lag| lag.to_string()).unwrap_or_default(),
        member.release.clone(),
        certificates.unwrap_or_default(),
    ];
    cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { cell }).into()
}

fn summary(
    overview: &OverviewResponse,
    newest: &MemberReport,
    now: u64,
) -> Vec<(&'static str, String)> {
    let tolerance = match overview.failure_tolerance {
        _ if overview.leader_id == 0 => "none".to_owned(),
        0 => "yes, but tolerates no failure".to_owned(),
        1 => "yes, tolerates 1 more failure".to_owned(),
        more => format!("yes, tolerates {more} more failures"),
    };
    let mut store = usage(newest.used_bytes, limit_bytes(overview).unwrap_or(0));
    if newest.compacts_when_full {
        store += &format!(", {} live; compacts when full", byte_size(newest.needed_bytes));
    }
    let mut alarms = Vec::from_iter(newest.alarms.iter().map(|alarm| alarm.name.as_str()));
    alarms.sort_unstable();
    alarms.dedup();
    let alarms = if alarms.is_empty() { "none".to_owned() } else { alarms.join(", ") };
    let mut lines = vec![("quorum", tolerance), ("store", store), ("alarms", alarms)];
    if overview.auth_enabled == Some(false) {
        lines.push(("auth", "off: every client has full access".to_owned()));
    }
    // etcd reports neither locks nor backups.
    if let Some((held, waiters)) = newest.locks_held.zip(newest.lock_waiters) {
        let ago = |at| format!("{} ago", time_span(now.saturating_sub(at)));
        lines.push(("last backup", last_backup(overview).map_or("none known".to_owned(), ago)));
        lines.push(("locks", format!("{held} held, {waiters} waiting")));
    }
    // The oldest check is the one that matters.
    if let Some(age) = reports(overview).filter_map(|it| it.storage_check_age_seconds).max() {
        lines.push(("verified", format!("{} ago", time_span(age))));
    }
    lines
}

/// What is not known is `null`. Ids are hexadecimal, and times are seconds since 1970.
pub(super) fn json(overview: &OverviewResponse, now_unix_seconds: u64) -> Value {
    let members = overview.members.iter().map(|member| {
        let certificates = member.report.iter().flat_map(|report| &report.certificates);
        let certificates =
            certificates.map(|it| json!({ "file": it.file, "expiresAt": it.expires_unix_seconds }));
        json!({
            "id": format!("{:x}", member.id),
            "name": member.name,
            "role": role(overview, member),
            "answers": member.answers,
            "lag": member.lag_entries,
            "release": Some(&member.release).filter(|release| !release.is_empty()),
            "certificates": Vec::from_iter(certificates),
            "storageCheckAgeSeconds": member.report.as_ref().and_then(|it| it.storage_check_age_seconds),
            "sessions": member.report.as_ref().and_then(|it| it.sessions),
            "sessionCapacity": member.report.as_ref().and_then(|it| it.session_capacity),
        })
    });
    let newest = overview.newest.as_ref();
    let alarms = newest.iter().flat_map(|newest| &newest.alarms);
    let alarms =
        alarms.map(|it| json!({ "name": it.name, "member": format!("{:x}", it.member_id) }));
    json!({
        "healthy": overview.problems.is_empty(),
        "problems": overview.problems,
        "notes": notes(overview, now_unix_seconds),
        "members": Vec::from_iter(members),
        "hasQuorum": overview.leader_id != 0,
        "failureTolerance": overview.failure_tolerance,
        "usedBytes": newest.map(|it| it.used_bytes),
        "neededBytes": newest.map(|it| it.needed_bytes),
        "limitBytes": limit_bytes(overview),
        "compactsWhenFull": newest.map(|it| it.compacts_when_full),
        "alarms": Vec::from_iter(alarms),
        "authEnabled": overview.auth_enabled,
        "lastBackupAt": last_backup(overview),
        "locksHeld": newest.and_then(|it| it.locks_held),
        "lockWaiters": newest.and_then(|it| it.lock_waiters),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_a_note_and_leaves_the_cluster_healthy() {
        let overview = OverviewResponse { warnings: vec!["no room".into()], ..Default::default() };
        assert_eq!(text(&overview, 0), "note: no room\notherwise all is well\n");
        let json = json(&overview, 0);
        assert_eq!((&json["healthy"], &json["notes"]), (&json!(true), &json!(["no room"])));
    }
}
