//! Collects an overview from etcd: the list of members, and the status of each.

use std::time::Duration;

use futures::future::join_all;
use tonic::Code;

use crate::cli::client::ClientError;
use crate::cli::client::endpoints::Endpoints;
use crate::cli::cluster::ClusterOptions;
use holdfast_grpc::status::is_disk_error;
use holdfast_messages::pb::etcdserverpb::{Member, MemberListResponse, StatusResponse};
use holdfast_messages::pb::holdfastpb::{
    MemberOverview, MemberReport, OverviewResponse, RaisedAlarm, SupportResponse,
};
use holdfast_server::api::holdfast::monitor::overview;

/// Asks `endpoints`, and then the other members at the URLs that they advertise.
pub(super) async fn collect(
    cluster: &ClusterOptions,
    endpoints: &[String],
    limit: Duration,
    now_unix_seconds: u64,
) -> Result<OverviewResponse, ClientError> {
    let open = |endpoint: &String| cluster.open_only(std::slice::from_ref(endpoint));
    let given = endpoints.iter().map(open).collect::<Result<Vec<_>, _>>()?;
    let answers = given.iter().map(async |it| (list(it, limit).await, ask(it, limit).await));
    let (mut members, mut reports, mut problems) = (Vec::new(), Vec::new(), Vec::new());
    for (endpoint, (listed, report)) in endpoints.iter().zip(join_all(answers).await) {
        match report {
            Ok(report) => reports.push(report),
            Err(why) => problems.push(format!("{endpoint}: {why}")),
        }
        members.push(listed.map_err(|why| format!("{endpoint}: {why}")));
    }
    let Some(listed) = members.iter().flatten().next() else {
        problems.extend(members.into_iter().filter_map(Result::err));
        problems.sort_unstable();
        problems.dedup();
        return Ok(OverviewResponse { problems, ..Default::default() });
    };
    // The password must not travel without TLS unless the user has chosen that.
    let (urls, _) = cluster.login.tls.open(endpoints)?;
    let needs_tls = urls.iter().all(|url| url.starts_with("https:"));
    let members = listed.iter().map(async |member| {
        let mut report = reports.iter().find(|(id, _)| *id == member.id).cloned();
        let urls = member.client_ur_ls.iter().filter(|url| !needs_tls || url.starts_with("https:"));
        for advertised in urls.filter_map(|url| open(url).ok()) {
            if report.is_none() {
                report = ask(&advertised, limit).await.ok().filter(|(id, _)| *id == member.id);
            }
        }
        let report = report.map(|(_, report)| report);
        MemberOverview {
            id: member.id,
            name: member.name.clone(),
            is_voter: !member.is_learner,
            answers: report.is_some(),
            release: report.as_ref().map(|it| it.release.clone()).unwrap_or_default(),
            lag_entries: None,
            report,
        }
    });
    let mut overview = overview(join_all(members).await, now_unix_seconds);
    overview.problems.extend(problems);
    Ok(overview)
}

pub(super) async fn list(member: &Endpoints, limit: Duration) -> Result<Vec<Member>, String> {
    let listed = member.ask::<MemberListResponse>(limit, "Cluster/MemberList", ());
    Ok(listed.await?.members)
}

/// The id of the member, and its report.
async fn ask(member: &Endpoints, limit: Duration) -> Result<(u64, MemberReport), String> {
    let status: StatusResponse = member.ask(limit, "Maintenance/Status", ()).await?;
    let header = status.header.as_ref().ok_or("it shows its status only to the role root")?;
    Ok((header.member_id, report(&status, release(member, &status, limit).await)))
}

/// Empty if it cannot be determined.
async fn release(member: &Endpoints, status: &StatusResponse, limit: Duration) -> String {
    match member.call_once::<SupportResponse>(limit, "/holdfast.v1.Upgrade/Support", ()).await {
        Ok(support) => support.release,
        Err(refused) if refused.code() == Code::Unimplemented => format!("etcd {}", status.version),
        Err(_) => String::new(),
    }
}

/// What etcd's status says, as a report.
pub(in crate::cli) fn report(status: &StatusResponse, release: String) -> MemberReport {
    let alarm = |error: &String| {
        let (member, name) = error.split_once("alarm:")?;
        // The id is left out if it is zero.
        let member_id = member.trim().trim_start_matches("memberID:").parse().unwrap_or(0);
        Some(RaisedAlarm { name: name.trim().to_owned(), member_id })
    };
    let bytes = |size: i64| u64::try_from(size).unwrap_or(0);
    MemberReport {
        release,
        leader_id: status.leader,
        applied_index: status.raft_applied_index,
        used_bytes: bytes(status.db_size_in_use),
        needed_bytes: bytes(status.db_size_in_use),
        limit_bytes: bytes(status.db_size_quota),
        is_disk_low: status.errors.iter().any(|it| is_disk_error(it)),
        alarms: status.errors.iter().filter_map(alarm).collect(),
        ..Default::default()
    }
}
