//! `status`: shows the cluster at a glance.
//!
//! One member collects the reports of all, so one endpoint is enough and no login is needed. Against etcd and earlier
//! releases, [`by_etcd_api`] collects what they offer. [`mod@print`] formats the result.

pub(super) mod by_etcd_api;
mod failures;
mod print;

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures::future::{join_all, try_join_all};
use tonic::Code;

use self::failures::FailedEndpoint;
use super::cluster::ClusterOptions;
use super::output::{OutputOptions, json_line, print_report};
use super::{duration, notice};
use crate::cli::client::endpoints::{Endpoints, is_learner_error};
use crate::cli::client::{Cause, ClientError};
use holdfast_base::clock::{Clock, SystemClock};
use holdfast_base::types::Release;
use holdfast_messages::pb::etcdserverpb::MemberListResponse;
use holdfast_messages::pb::holdfastpb::OverviewResponse;
use holdfast_server::api::holdfast::monitor::{add_members_behind, label};

pub(super) const OVERVIEW: &str = "/holdfast.v1.Monitor/Overview";
/// Longer than a member waits for the others.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two attempts of `--wait`.
const WAIT_PAUSE: Duration = Duration::from_millis(500);

/// The command line of `status`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "One endpoint is enough. It needs neither a quorum nor credentials, \
        except that etcd needs credentials if authentication is on.\n\nExit codes: 0 when all is well, 1 \
        otherwise, 2 wrong usage.")]
pub struct Options {
    #[command(flatten)]
    cluster: ClusterOptions,

    /// Maximum time for a member to respond, as in 3s [default: 5s, or --command-timeout]
    #[arg(long, value_parser = duration::parse)]
    timeout: Option<Duration>,

    /// Wait up to this long for a cluster without problems, as after a start, and print only the last state
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    wait: Option<Duration>,

    #[command(flatten)]
    output: OutputOptions,
}

pub async fn run(options: Options) -> ExitCode {
    let cluster = &options.cluster;
    let limit = options.timeout.or(cluster.command_timeout).unwrap_or(DEFAULT_TIMEOUT);
    let clock = SystemClock::new();
    let began = clock.monotonic();
    let (overview, now_unix_seconds) = loop {
        let now_unix_seconds = clock.wall_ms() / 1_000;
        let overview = match collect(cluster, limit, now_unix_seconds).await {
            Ok(overview) => overview,
            Err(error) => {
                notice::print(error);
                return ExitCode::from(2);
            }
        };
        let waited = clock.monotonic().saturating_sub(began);
        if overview.problems.is_empty() || options.wait.is_none_or(|wait| waited >= wait) {
            break (overview, now_unix_seconds);
        }
        tokio::time::sleep(WAIT_PAUSE).await;
    };
    let text = match options.output.is_json() {
        true => json_line(&print::json(&overview, now_unix_seconds)),
        false => print::text(&overview, now_unix_seconds),
    };
    print_report(&text);
    if overview.problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// The overview from the endpoint that reaches the most members. An endpoint that fails is a problem.
async fn collect(
    cluster: &ClusterOptions,
    limit: Duration,
    now_unix_seconds: u64,
) -> Result<OverviewResponse, ClientError> {
    let answers = cluster.endpoints().into_iter().map(async |endpoint| {
        let member = cluster.open_without_login(std::slice::from_ref(&endpoint))?;
        let answer = match member.call_once::<OverviewResponse>(limit, OVERVIEW, ()).await {
            Ok(overview) => Ok(Some(overview)),
            Err(status) if lacks_method(&status) => Ok(None),
            Err(status) => Err(FailedEndpoint {
                endpoint: endpoint.clone(),
                text: format!("{endpoint}: {}", member.explain(&status).await),
                is_timeout: Cause::of(&status) == Some(Cause::TimedOut),
            }),
        };
        Ok::<_, ClientError>((endpoint, answer))
    });
    let (mut overviews, mut others, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    let all = cluster.open_without_login(&cluster.endpoints())?;
    let (answers, clusters) = tokio::join!(join_all(answers), all.clusters(limit, limit));
    for answer in answers {
        match answer? {
            (endpoint, Ok(Some(overview))) => overviews.push((endpoint, overview)),
            (endpoint, Ok(None)) => others.push(endpoint),
            (_, Err(failure)) => failures.push(failure),
        }
    }
    if overviews.is_empty() && others.is_empty() {
        for failure in failures.iter_mut().filter(|it| it.is_timeout) {
            failure.text.push_str("; a new member responds only once its cluster has formed, and its log names the missing members");
        }
    }
    let answering = |it: &OverviewResponse| it.members.iter().filter(|it| it.answers).count();
    let sources = Vec::from_iter(overviews.iter().map(|(endpoint, _)| endpoint.clone()));
    let best = overviews.into_iter().max_by_key(|(_, it)| answering(it));
    let (source, best) = best.unzip();
    let mut overview = match best {
        Some(overview) => overview,
        None => by_etcd_api::collect(cluster, &others, limit, now_unix_seconds).await?,
    };
    let mut overloads =
        overview.members.iter().filter_map(|it| it.report.as_ref()?.overload.as_ref());
    if overloads.any(|it| it.is_hidden) {
        // Only now, because a login needs a quorum and adds to the load. If it fails, the note asks for one.
        let mut members = open_unattended(cluster, &cluster.endpoints())?.with_timeout(limit);
        let has_home = members.choose_home(&clusters).is_ok();
        members.switch_to_healthy().await;
        if has_home && let Ok(named) = members.call_once(limit, OVERVIEW, ()).await {
            overview = named;
        }
    }
    if overview.problems.is_empty() && source.is_none() {
        // Our members check this themselves, but etcd's do not.
        let others = &others;
        let applied_index_of = |id| async move {
            let members = by_etcd_api::collect(cluster, others, limit, 0).await.ok()?.members;
            Some(members.into_iter().find(|it| it.id == id)?.report?.applied_index)
        };
        add_members_behind(&mut overview, 0, applied_index_of).await;
    }
    if overview.problems.is_empty() && overview.members.iter().any(|it| !it.is_voter) {
        // An added member gets its vote a moment after it has caught up. Until then, the next step of a rolling
        // replacement would end the quorum. Only `MemberList` distinguishes it from a learner, and learners refuse that.
        let lists = sources.into_iter().map(async |source| {
            let member = open_unattended(cluster, &[source])?;
            Ok::<_, ClientError>(member.call_once(limit, "Cluster/MemberList", ()).await)
        });
        overview.problems = missing_votes(&overview, &try_join_all(lists).await?);
    }
    for member in &overview.members {
        let skipped = Release::parse(&member.release).and_then(Release::skipped_upgrade);
        overview.problems.extend(skipped.map(|text| format!("{} {text}", member.name)));
    }
    overview.problems.extend(holdfast_client::internal::conflict(&clusters.named));
    let source = source.or(others.pop());
    failures::add(&mut overview, failures, cluster, source).await;
    Ok(overview)
}

/// Logs in only if the password is at hand, because `status` must work without one.
fn open_unattended(cluster: &ClusterOptions, urls: &[String]) -> Result<Endpoints, ClientError> {
    let with_login = (!cluster.login.would_ask()).then(|| cluster.open_only(urls));
    with_login.and_then(Result::ok).map_or_else(|| cluster.open_without_login(urls), Ok)
}

/// The problems of the members that were added as voters, and have no vote.
fn missing_votes(
    overview: &OverviewResponse,
    lists: &[Result<MemberListResponse, tonic::Status>],
) -> Vec<String> {
    let Some(list) = lists.iter().flatten().next() else {
        // Other errors are those of a learner, or of missing credentials.
        let lost = lists.iter().filter_map(|it| it.as_ref().err()).find(|it| {
            matches!(it.code(), Code::Unavailable | Code::ResourceExhausted)
                || Cause::of(it) == Some(Cause::TimedOut)
        });
        let problem = "cannot tell whether all voters have a vote";
        return Vec::from_iter(lost.map(|it| format!("{problem}: {}", it.message())));
    };
    let is_listed_voter = |id| list.members.iter().any(|it| it.id == id && !it.is_learner);
    let added = overview.members.iter().filter(|it| !it.is_voter && is_listed_voter(it.id));
    added.map(|it| format!("{}: it is not a voter yet", label(it))).collect()
}

/// Whether the endpoint may be etcd, whose learners refuse unknown methods like most others.
pub(super) fn lacks_method(status: &tonic::Status) -> bool {
    status.code() == Code::Unimplemented || is_learner_error(status)
}

#[cfg(test)]
mod tests;
