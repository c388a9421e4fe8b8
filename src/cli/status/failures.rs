//! Adds the endpoints that have failed to an overview, so that a member that is down takes one line.

use std::time::Duration;

use super::by_etcd_api::list;
use crate::cli::cluster::ClusterOptions;
use holdfast_messages::pb::etcdserverpb::Member;
use holdfast_messages::pb::holdfastpb::OverviewResponse;
use holdfast_server::api::holdfast::monitor::label;

/// The list of members only tidies the output, so it is not worth a long wait.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct FailedEndpoint {
    pub endpoint: String,
    /// The endpoint and the cause.
    pub text: String,
    pub is_timeout: bool,
}

/// An endpoint that no silent member is known to advertise is a problem of its own. `source` has answered.
pub(super) async fn add(
    overview: &mut OverviewResponse,
    failures: Vec<FailedEndpoint>,
    cluster: &ClusterOptions,
    source: Option<String>,
) {
    let may_repeat = !failures.is_empty() && overview.members.iter().any(|it| !it.answers);
    let listed = match source.filter(|_| may_repeat) {
        Some(source) => members(cluster, source).await.unwrap_or_default(),
        None => Vec::new(),
    };
    for failure in failures {
        match problem_at(overview, &listed, &failure.endpoint) {
            Some(problem) => *problem += &format!(" ({})", failure.text),
            None => overview.problems.push(failure.text),
        }
    }
}

/// An overview has no addresses. `None` if the list needs a login that is missing or fails.
async fn members(cluster: &ClusterOptions, source: String) -> Option<Vec<Member>> {
    list(&super::open_unattended(cluster, &[source]).ok()?, LIST_TIMEOUT).await.ok()
}

/// The problem of the silent member that advertises `endpoint`.
fn problem_at<'a>(
    overview: &'a mut OverviewResponse,
    listed: &[Member],
    endpoint: &str,
) -> Option<&'a mut String> {
    let is_endpoint = |url: &String| address(url).eq_ignore_ascii_case(address(endpoint));
    let owner = listed.iter().find(|it| it.client_ur_ls.iter().any(is_endpoint))?;
    let member = overview.members.iter().find(|it| it.id == owner.id && !it.answers)?;
    let prefix = format!("{}: ", label(member));
    overview.problems.iter_mut().find(|problem| problem.starts_with(&prefix))
}

fn address(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/')
}
