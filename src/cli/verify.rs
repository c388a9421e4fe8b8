//! `verify`: has running members prove that they could start again.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::cluster::ClusterOptions;
use super::output::{OutputOptions, json_line, print_report};
use super::status::{OVERVIEW, lacks_method};
use super::{duration, notice};
use crate::cli::client::endpoints::Endpoints;
use holdfast_base::types::text::printable;
use holdfast_messages::pb::holdfastpb::{OverviewResponse, VerifyResponse};

const VERIFY: &str = "/holdfast.v1.Monitor/Verify";
/// Longer than a member waits for the others in an overview.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

/// The command line of `verify`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Each endpoint in turn reads its state and log from its disk, and repairs what is damaged, while it \
    keeps serving. Run this before you restart a member. It needs neither a quorum nor credentials. Releases before \
    0.10.0 are skipped.\n\nExample:\n  holdfast verify && systemctl restart holdfast\n\n\
    Exit codes: 0 when each member is intact, repaired or skipped, 1 otherwise, 2 wrong usage."
)]
pub struct Options {
    #[command(flatten)]
    cluster: ClusterOptions,

    /// Maximum time for the check of one member
    #[arg(long, value_parser = duration::parse, default_value = "1h")]
    timeout: Duration,

    #[command(flatten)]
    output: OutputOptions,
}

/// `None` if the endpoint has no such check. A failed call is a problem too.
type Verdict = Option<VerifyResponse>;

pub async fn run(options: Options) -> ExitCode {
    let mut verdicts = Vec::new();
    for endpoint in options.cluster.endpoints() {
        let member = match options.cluster.open_without_login(std::slice::from_ref(&endpoint)) {
            Ok(member) => member,
            Err(error) => {
                notice::print(error);
                return ExitCode::from(2);
            }
        };
        let verdict = verify(&member, options.timeout).await;
        if !options.output.is_json() {
            print_report(&format!("{endpoint}: {}\n", printable(&text(&verdict))));
        }
        verdicts.push((endpoint, verdict));
    }
    if options.output.is_json() {
        let objects = verdicts.iter().map(|(endpoint, verdict)| {
            json!({
                "endpoint": endpoint,
                "intact": verdict.as_ref().map(|it| it.problem.is_empty()),
                "repaired": verdict.as_ref().map_or(&[][..], |it| &it.repaired),
                "problem": verdict.as_ref().map(|it| &it.problem).filter(|it| !it.is_empty()),
            })
        });
        print_report(&json_line(&Vec::from_iter(objects)));
    }
    let is_good = verdicts.iter().flat_map(|(_, verdict)| verdict).all(|it| it.problem.is_empty());
    if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

async fn verify(member: &Endpoints, limit: Duration) -> Verdict {
    let call = async {
        // A member that hangs must not take the whole time of a check.
        member.call_once::<OverviewResponse>(CONTACT_TIMEOUT.min(limit), OVERVIEW, ()).await?;
        member.call_once(limit, VERIFY, ()).await
    };
    match call.await {
        Ok(verdict) => Some(verdict),
        Err(status) if lacks_method(&status) => None,
        Err(status) => {
            Some(VerifyResponse { problem: member.explain(&status).await, repaired: Vec::new() })
        }
    }
}

fn text(verdict: &Verdict) -> String {
    match verdict {
        None => "skipped, because its release cannot check its files while it runs".to_owned(),
        Some(VerifyResponse { problem, .. }) if !problem.is_empty() => {
            format!("problem: {problem}")
        }
        Some(VerifyResponse { repaired, .. }) if repaired.is_empty() => "intact".to_owned(),
        Some(VerifyResponse { repaired, .. }) => {
            format!("intact after a repair of its {}; check its disk", repaired.join(" and "))
        }
    }
}
