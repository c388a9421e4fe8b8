//! `health`: checks whether members can answer requests, for container health checks and for people.
//!
//! A member is healthy if it answers a linearizable read. This proves that it is running, has a leader with a
//! quorum, and has applied all entries that were committed when the read began.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use serde_json::json;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::duration;
use super::output::{OutputOptions, json_line};
use super::session::SessionError;
use super::session::cluster::ClusterOptions;
use super::session::endpoints::{Endpoints, NO_USER, within};
use super::table::aligned;
use crate::pb::etcdserverpb::RangeRequest;
use crate::pb::etcdserverpb::kv_client::KvClient;

/// The key of the test read, which need not exist. etcdctl reads the same key.
const KEY: &str = "health";

/// A member that takes longer is not healthy.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3);

/// The command line of `health`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Checks every endpoint. No login is required.\n\nExit codes: 0 when each endpoint \
    is healthy, 1 otherwise, 2 wrong usage."
)]
pub struct Options {
    #[command(flatten)]
    cluster: ClusterOptions,

    /// Maximum time for a member to answer, as in 500ms, 3s [default: 3s, or --command-timeout]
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
        match cluster.endpoints().into_iter().map(open).collect::<Result<Vec<_>, SessionError>>() {
            Ok(members) => members,
            Err(error) => {
                eprintln!("holdfast: {error}");
                return ExitCode::from(2);
            }
        };
    let asked =
        members.into_iter().map(async |(endpoint, member)| (endpoint, ask(&member, limit).await));
    let findings: Vec<EndpointHealth> = join_all(asked).await;
    let text = match (options.output.is_json(), options.output.is_table()) {
        (true, _) => json(&findings),
        (_, true) => table(&findings),
        _ => findings.iter().map(line).collect(),
    };
    // A closed output is not an error, because the exit code contains the result.
    let _ = io::stdout().write_all(text.as_bytes());
    let is_healthy = findings.iter().all(|(_, answer)| answer.is_ok());
    if is_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn line((endpoint, answer): &EndpointHealth) -> String {
    match answer {
        Ok(took) => format!("{endpoint} is healthy: a read took {took:.1?}\n"),
        Err(why) => format!("{endpoint} is unhealthy: {why}\n"),
    }
}

/// Uses the fields of `etcdctl endpoint health`.
fn json(findings: &[EndpointHealth]) -> String {
    let object = |(endpoint, answer): &EndpointHealth| match answer {
        Ok(took) => json!({ "endpoint": endpoint, "health": true, "took": format!("{took:?}") }),
        Err(why) => json!({ "endpoint": endpoint, "health": false, "error": why }),
    };
    json_line(&findings.iter().map(object).collect::<Vec<_>>())
}

fn table(findings: &[EndpointHealth]) -> String {
    let row = |(endpoint, answer): &EndpointHealth| {
        let took = answer.as_ref().map_or_else(|_| String::new(), |took| format!("{took:.1?}"));
        let error = answer.as_ref().err().cloned().unwrap_or_default();
        vec![endpoint.clone(), answer.is_ok().to_string(), took, error]
    };
    aligned(&["ENDPOINT", "HEALTH", "TOOK", "ERROR"], findings.iter().map(row).collect())
}

async fn ask(member: &Endpoints, limit: Duration) -> Result<Duration, String> {
    let began = Instant::now();
    let request = RangeRequest { key: KEY.into(), count_only: true, ..RangeRequest::default() };
    let answer = within(limit, KvClient::new(member.channel()).range(request)).await;
    match answer {
        Err(status) if !is_answered(&status) => Err(member.explain(&status).await),
        _ => Ok(began.elapsed()),
    }
}

/// Whether a member that rejected a read with `status` is healthy. A member checks the user and its permissions
/// only after a quorum has confirmed the read, so such a rejection proves as much as an answer.
fn is_answered(status: &Status) -> bool {
    let is_anonymous =
        status.code() == Code::InvalidArgument && status.message().ends_with(NO_USER);
    status.code() == Code::PermissionDenied || is_anonymous
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_only_refuses_the_caller_is_healthy() {
        assert!(is_answered(&Status::permission_denied("etcdserver: permission denied")));
        assert!(is_answered(&Status::invalid_argument("etcdserver: user name is empty")));
        assert!(!is_answered(&Status::unavailable("etcdserver: no leader")));
        assert!(!is_answered(&Status::invalid_argument("etcdserver: key is not provided")));
    }

    #[test]
    fn results_are_printed_in_the_requested_format() {
        let findings = [
            ("a:1".to_owned(), Ok(Duration::from_micros(1_500))),
            ("b:1".to_owned(), Err("no answer".to_owned())),
        ];
        assert_eq!(line(&findings[0]), "a:1 is healthy: a read took 1.5ms\n");
        assert_eq!(
            table(&findings),
            "ENDPOINT  HEALTH  TOOK   ERROR\n\
             a:1       true    1.5ms\n\
             b:1       false          no answer\n"
        );
        assert_eq!(
            json(&findings),
            "[{\"endpoint\":\"a:1\",\"health\":true,\"took\":\"1.5ms\"},\
             {\"endpoint\":\"b:1\",\"error\":\"no answer\",\"health\":false}]\n"
        );
    }
}
