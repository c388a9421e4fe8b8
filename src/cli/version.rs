//! `version`: prints the release of this program. With endpoints, prints the release of each member, and
//! whether the next member of a rolling upgrade can be replaced.
//!
//! It can if every member answers, knows the leader, reports no error, and has applied all entries that any
//! member had applied when the command started. Then the cluster can continue without one of them.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use serde::Serialize;
use tokio::time::Instant;
use tonic::Code;

use super::cluster::ClusterOptions;
use super::output::{OutputOptions, json_line, print_report};
use super::table::aligned;
use super::{duration, notice};
use crate::cli::client::ClientError;
use crate::cli::client::endpoints::Endpoints;
use holdfast_base::types::Release;
use holdfast_base::types::text::printable;
use holdfast_messages::pb::etcdserverpb::{MemberListResponse, StatusResponse};
use holdfast_messages::pb::holdfastpb::SupportResponse;
use holdfast_state_machine::ClusterVersion;

/// A member that needs longer to answer and to catch up is not ready.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between status requests to a member that is catching up.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The command line of `version`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Queries members only if --endpoints or ETCDCTL_ENDPOINTS is set. List every member \
        there.\n\nExit codes, with endpoints: 0 when the next member of an upgrade may be replaced, 1 \
        when it must wait, 2 wrong usage."
)]
pub struct Options {
    #[command(flatten)]
    cluster: ClusterOptions,

    /// Maximum time for a member to respond and to catch up, as in 500ms, 30s [default: 5s, or
    /// --command-timeout]
    #[arg(long, value_parser = duration::parse)]
    timeout: Option<Duration>,

    #[command(flatten)]
    output: OutputOptions,
}

/// The status of one member.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    name: String,
    endpoint: String,
    release: Option<String>,
    supported_version: Option<u32>,
    is_leader: bool,
    holds_version: bool,
    /// Why the next member cannot be replaced yet. `None` if this member is ready.
    problem: Option<String>,
}

impl Row {
    fn unready(endpoint: &str, why: &str) -> Row {
        Row { endpoint: endpoint.to_owned(), problem: Some(why.to_owned()), ..Row::default() }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    release: String,
    supported_version: u32,
    cluster_version: Option<u32>,
    earliest_release: Option<String>,
    members: Vec<Row>,
    ready: bool,
}

/// The responses of one endpoint.
struct MemberStatus {
    status: StatusResponse,
    /// `None` for etcd.
    support: Option<SupportResponse>,
}

pub async fn run(options: Options) -> ExitCode {
    let cluster = &options.cluster;
    let opened = cluster.given().into_iter().map(|endpoint| {
        let member = cluster.open_only(std::slice::from_ref(&endpoint))?;
        Ok((endpoint, member))
    });
    let members = match opened.collect::<Result<Vec<_>, ClientError>>() {
        Ok(members) => members,
        Err(error) => {
            notice::print(error);
            return ExitCode::from(2);
        }
    };
    let limit = options.timeout.or(cluster.command_timeout).unwrap_or(DEFAULT_TIMEOUT);
    let report = build_report(&members, limit).await;
    let text = if options.output.is_json() { json_line(&report) } else { table(&report) };
    print_report(&text);
    if report.ready || members.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

async fn build_report(members: &[(String, Endpoints)], limit: Duration) -> Report {
    let deadline = Instant::now() + limit;
    let responses = join_all(members.iter().map(|(_, member)| fetch_status(member, limit))).await;
    let applied = responses.iter().flatten().map(|it| it.status.raft_applied_index).max();
    let names = fetch_member_names(members, limit).await;
    let rows = members.iter().zip(&responses).map(async |((endpoint, member), responses)| {
        let responses = match responses {
            Ok(responses) => responses,
            Err(why) => return Row::unready(endpoint, why),
        };
        let problem = readiness_problem(member, responses, applied.unwrap_or(0), deadline).await;
        row(endpoint, responses, &names, problem)
    });
    let mut rows = join_all(rows).await;
    let queried_ids: Vec<u64> =
        responses.iter().flatten().map(|it| member_id(&it.status)).collect();
    let missing = names.iter().filter(|(id, _)| !queried_ids.contains(id));
    // If an endpoint did not answer, it may belong to the missing member.
    if responses.iter().all(Result::is_ok) {
        let unasked = Row::unready("-", "not asked: add its client URL to --endpoints");
        rows.extend(missing.map(|(_, name)| Row { name: name.clone(), ..unasked.clone() }));
    }
    // Members that lag behind report an older version.
    let cluster = responses.iter().flatten().filter_map(|it| it.support.as_ref());
    let cluster = cluster.max_by_key(|support| support.cluster_version);
    let ready = !rows.is_empty() && rows.iter().all(|row| row.problem.is_none());
    Report {
        release: Release::CURRENT.to_string(),
        supported_version: ClusterVersion::SUPPORTED.number,
        cluster_version: cluster.map(|it| it.cluster_version),
        earliest_release: cluster.map(|it| it.earliest_release.clone()),
        members: rows,
        ready,
    }
}

async fn fetch_status(member: &Endpoints, limit: Duration) -> Result<MemberStatus, String> {
    let status = member.ask(limit, "Maintenance/Status", ()).await?;
    let support = match member.call_once(limit, "/holdfast.v1.Upgrade/Support", ()).await {
        Ok(support) => Some(support),
        Err(status) if status.code() == Code::Unimplemented => None,
        Err(status) => return Err(member.explain(&status).await),
    };
    Ok(MemberStatus { status, support })
}

/// The names of the cluster's members, from the first endpoint that answers.
async fn fetch_member_names(
    members: &[(String, Endpoints)],
    limit: Duration,
) -> BTreeMap<u64, String> {
    let calls = members.iter().map(|(_, it)| it.call_once(limit, "Cluster/MemberList", ()));
    let mut answers = FuturesUnordered::from_iter(calls);
    while let Some(answer) = answers.next().await {
        if let Ok(MemberListResponse { members, .. }) = answer {
            return members.into_iter().map(|member| (member.id, member.name)).collect();
        }
    }
    BTreeMap::new()
}

/// Returns why this member prevents the replacement of the next one, if it does. The member has until
/// `deadline` to apply entry `index`.
async fn readiness_problem(
    member: &Endpoints,
    responses: &MemberStatus,
    index: u64,
    deadline: Instant,
) -> Option<String> {
    let release = responses.support.as_ref().and_then(|it| Release::parse(&it.release));
    if let Some(skipped) = release.and_then(Release::skipped_upgrade) {
        return Some(skipped);
    }
    let mut status = responses.status.clone();
    loop {
        if status.leader == 0 {
            return Some("has no leader".to_owned());
        }
        if let Some(error) = status.errors.first() {
            return Some(error.trim().to_owned());
        }
        let behind = index.saturating_sub(status.raft_applied_index);
        if behind == 0 {
            return None;
        }
        if Instant::now() >= deadline {
            return Some(format!("{behind} entries behind"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        match fetch_status(member, deadline.saturating_duration_since(Instant::now())).await {
            Ok(responses) => status = responses.status,
            Err(why) => return Some(why),
        }
    }
}

fn member_id(status: &StatusResponse) -> u64 {
    status.header.as_ref().map_or(0, |header| header.member_id)
}

fn row(
    endpoint: &str,
    responses: &MemberStatus,
    names: &BTreeMap<u64, String>,
    problem: Option<String>,
) -> Row {
    let id = member_id(&responses.status);
    let support = responses.support.as_ref();
    let of_etcd = || format!("etcd {}", responses.status.version);
    Row {
        name: names.get(&id).cloned().unwrap_or_default(),
        endpoint: endpoint.to_owned(),
        release: Some(support.map_or_else(of_etcd, |it| it.release.clone())),
        supported_version: support.map(|it| it.supported_version),
        is_leader: responses.status.leader == id,
        holds_version: support.is_some_and(|it| it.holds_version),
        problem,
    }
}

fn table(report: &Report) -> String {
    let Report { release, supported_version, .. } = report;
    let mut text = format!("holdfast {release}, supports cluster version {supported_version}\n");
    if report.members.is_empty() {
        return text;
    }
    let unknown = || "-".to_owned();
    let rows = report.members.iter().map(|row| {
        vec![
            if row.name.is_empty() { unknown() } else { row.name.clone() },
            row.endpoint.clone(),
            row.release.clone().unwrap_or_else(unknown),
            row.supported_version.map_or_else(unknown, |version| version.to_string()),
            if row.is_leader { "leader" } else { "" }.to_owned(),
            row.problem.clone().unwrap_or_else(|| "ready".to_owned()),
        ]
    });
    text += "\n";
    text += &aligned(&["NAME", "ENDPOINT", "RELEASE", "SUPPORTS", "ROLE", "STATE"], rows.collect());
    text += "\n";
    if let (Some(version), Some(earliest)) = (report.cluster_version, &report.earliest_release) {
        text +=
            &format!("cluster version {version}: members can run release {earliest} or later\n");
    }
    for row in report.members.iter().filter(|row| row.holds_version) {
        text += &format!(
            "{} holds the cluster version back (--holdfast-hold-version)\n",
            printable(&row.name)
        );
    }
    text += match report.ready {
        true => "the next member may be replaced\n",
        false => "wait: not every member is ready\n",
    };
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_is_not_ready_shows_why() {
        let ready = Row {
            name: "a".to_owned(),
            release: Some("0.2.0".to_owned()),
            supported_version: Some(1),
            is_leader: true,
            holds_version: true,
            problem: None,
            ..Row::unready("127.0.0.1:1", "")
        };
        let silent = Row::unready("127.0.0.1:2", "connection refused");
        let report = Report {
            release: "0.2.0".to_owned(),
            supported_version: 1,
            cluster_version: Some(0),
            earliest_release: Some("0.1.0".to_owned()),
            members: vec![ready, silent],
            ready: false,
        };
        let expected = "\
holdfast 0.2.0, supports cluster version 1

NAME  ENDPOINT     RELEASE  SUPPORTS  ROLE    STATE
a     127.0.0.1:1  0.2.0    1         leader  ready
-     127.0.0.1:2  -        -                 connection refused

cluster version 0: members can run release 0.1.0 or later
a holds the cluster version back (--holdfast-hold-version)
wait: not every member is ready
";
        assert_eq!(table(&report), expected);
    }
}
