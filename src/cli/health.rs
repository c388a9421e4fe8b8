//! `health`: checks whether each member serves reads and writes, for container health checks and for people.
//!
//! A linearizable read proves that a member is running, has a leader with a quorum, and has applied all entries that
//! were committed when the read began. Then the member is asked whether anything prevents writes.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use serde_json::json;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::cluster::ClusterOptions;
use super::output::{OutputOptions, json_line, print_report};
use super::status::by_etcd_api;
use super::table::aligned;
use super::{duration, notice};
use crate::cli::client::endpoints::{Endpoints, reason};
use crate::cli::client::{Cause, ClientError};
use holdfast_base::types::text::printable;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_messages::pb::etcdserverpb::{RangeRequest, StatusRequest};
use holdfast_messages::pb::holdfastpb::HealthRequest;
use holdfast_messages::pb::holdfastpb::monitor_client::MonitorClient;

/// The key of the test read, which need not exist. etcdctl reads the same key.
const KEY: &str = "health";

/// A member that takes longer is not healthy.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3);

/// The command line of `health`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Checks every endpoint. No credentials are required.\n\nExit codes: 0 when each endpoint \
    is healthy, 1 otherwise, 2 wrong usage."
)]
pub struct Options {
    #[command(flatten)]
    cluster: ClusterOptions,

    /// Maximum time for a member to respond, as in 500ms, 3s [default: 3s, or --command-timeout]
    #[arg(long, value_parser = duration::parse)]
    timeout: Option<Duration>,

    #[command(flatten)]
    output: OutputOptions,
}

/// An endpoint with the duration of its answer, or the reason why it is not healthy.
type EndpointHealth = (String, Result<Duration, String>);

/// Checks each endpoint once and prints a line for each. Succeeds if all are healthy.
pub async fn run(options: Options) -> ExitCode {
    let cluster = &options.cluster;
    let limit = options.timeout.or(cluster.command_timeout).unwrap_or(DEFAULT_TIMEOUT);
    let open = |endpoint: String| {
        let member = cluster.open_without_login(std::slice::from_ref(&endpoint))?;
        Ok((endpoint, member))
    };
    let members =
        match cluster.endpoints().into_iter().map(open).collect::<Result<Vec<_>, ClientError>>() {
            Ok(members) => members,
            Err(error) => {
                notice::print(error);
                return ExitCode::from(2);
            }
        };
    let checks = members
        .into_iter()
        .map(async |(endpoint, member)| (endpoint, check_health(&member, limit).await));
    let results: Vec<EndpointHealth> = join_all(checks).await;
    let text = match (options.output.is_json(), options.output.is_table()) {
        (true, _) => json(&results),
        (_, true) => table(&results),
        _ => results.iter().map(line).collect(),
    };
    print_report(&text);
    let is_healthy = results.iter().all(|(_, result)| result.is_ok());
    if is_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn line((endpoint, result): &EndpointHealth) -> String {
    match result {
        Ok(took) => format!("{endpoint} is healthy: a read took {took:.1?}\n"),
        Err(why) => format!("{endpoint} is unhealthy: {}\n", printable(why)),
    }
}

/// Uses the fields of `etcdctl endpoint health`.
fn json(results: &[EndpointHealth]) -> String {
    let object = |(endpoint, result): &EndpointHealth| match result {
        Ok(took) => json!({ "endpoint": endpoint, "health": true, "took": format!("{took:?}") }),
        Err(why) => json!({ "endpoint": endpoint, "health": false, "error": why }),
    };
    json_line(&results.iter().map(object).collect::<Vec<_>>())
}

fn table(results: &[EndpointHealth]) -> String {
    let row = |(endpoint, result): &EndpointHealth| {
        let took = result.as_ref().map_or_else(|_| String::new(), |took| format!("{took:.1?}"));
        let error = result.as_ref().err().cloned().unwrap_or_default();
        vec![endpoint.clone(), result.is_ok().to_string(), took, error]
    };
    aligned(&["ENDPOINT", "HEALTH", "TOOK", "ERROR"], results.iter().map(row).collect())
}

async fn check_health(member: &Endpoints, limit: Duration) -> Result<Duration, String> {
    let started_at = Instant::now();
    let request = RangeRequest { key: KEY.into(), count_only: true, ..RangeRequest::default() };
    let result = member.call_once::<()>(limit, "KV/Range", request).await;
    if let Some(status) = result.err().filter(|status| !is_healthy_rejection(status)) {
        return Err(member.explain(&status).await);
    }
    let took = started_at.elapsed();
    match tokio::time::timeout_at(started_at + limit, write_problem(member)).await {
        Ok(None) => Ok(took),
        Ok(Some(problem)) => Err(problem),
        Err(_) => Err(format!("it serves reads, but confirmed no write within {limit:?}")),
    }
}

/// Why a member that answers reads refuses writes.
async fn write_problem(member: &Endpoints) -> Option<String> {
    match MonitorClient::new(member.channel()).health(HealthRequest {}).await {
        Ok(health) => Some(health.into_inner().problem).filter(|problem| !problem.is_empty()),
        Err(status) if status.code() == Code::Unimplemented => reported_problem(member).await,
        Err(status) => Some(reason(&status)),
    }
}

/// As [`write_problem`], for etcd.
async fn reported_problem(member: &Endpoints) -> Option<String> {
    let status = MaintenanceClient::new(member.channel()).status(StatusRequest {}).await.ok()?;
    let report = by_etcd_api::report(status.get_ref(), String::new());
    report.alarms.first().map(|alarm| format!("alarm {} is raised", alarm.name))
}

/// Whether a member that rejected a read with `status` is healthy. A member checks the user and its permissions
/// only after a quorum has confirmed the read, so such a rejection proves as much as a successful read.
fn is_healthy_rejection(status: &Status) -> bool {
    matches!(Cause::of(status), Some(Cause::Denied | Cause::LoginRequired))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_only_refuses_the_caller_is_healthy() {
        assert!(is_healthy_rejection(&Status::permission_denied("etcdserver: permission denied")));
        assert!(is_healthy_rejection(&Status::invalid_argument("etcdserver: user name is empty")));
        assert!(!is_healthy_rejection(&Status::unavailable("etcdserver: no leader")));
        assert!(!is_healthy_rejection(&Status::invalid_argument(
            "etcdserver: key is not provided"
        )));
    }

    #[test]
    fn results_are_printed_in_the_requested_format() {
        let results = [
            ("a:1".to_owned(), Ok(Duration::from_micros(1_500))),
            ("b:1".to_owned(), Err("no response".to_owned())),
        ];
        assert_eq!(line(&results[0]), "a:1 is healthy: a read took 1.5ms\n");
        assert_eq!(
            table(&results),
            "ENDPOINT  HEALTH  TOOK   ERROR\n\
             a:1       true    1.5ms\n\
             b:1       false          no response\n"
        );
        assert_eq!(
            json(&results),
            "[{\"endpoint\":\"a:1\",\"health\":true,\"took\":\"1.5ms\"},\
             {\"endpoint\":\"b:1\",\"error\":\"no response\",\"health\":false}]\n"
        );
    }
}
