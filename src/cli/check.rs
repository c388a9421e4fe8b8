//! `check`: names the faults of a member's settings, files and certificates, and starts nothing.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::output::print_report;
use holdfast_base::types::text::printable;
use holdfast_server::config::ServerArgs;
use holdfast_server::process::check::examine;

const RESOLUTION_WAIT: Duration = Duration::from_secs(2);

/// The command line of `check`.
#[derive(Debug, Clone, Args)]
#[command(
    mut_args = |flag| flag.hide(true),
    override_usage = "holdfast check [SERVER FLAGS]",
    after_help = "Run it as the member's user, with its flags and variables. The member may be running. If it has data, its \
                  settings are compared with its cluster, and the other members are called.\n\n\
                  Example:\n  holdfast check --config-file cluster/a/holdfast.yaml\n\n\
                  Exit codes: 0 no fault, 1 faults, 2 wrong usage."
)]
pub struct Options {
    #[command(flatten)]
    member: Box<ServerArgs>,
}

pub async fn run(options: Options) -> ExitCode {
    let (config, errors) = options.member.check_all();
    let (mut found, mut warnings) =
        (Vec::from_iter(errors.iter().map(ToString::to_string)), Vec::new());
    if let Some(mut config) = config {
        if config.unmatched_cluster.is_some() {
            config.match_own_urls(RESOLUTION_WAIT).await;
        }
        let findings = examine(&config).await;
        found.extend(findings.faults);
        warnings = findings.warnings;
    }
    let lines =
        warnings.iter().map(|it| ("warning", it)).chain(found.iter().map(|it| ("fault", it)));
    let mut text =
        String::from_iter(lines.map(|(kind, line)| format!("{kind}: {}\n", printable(line))));
    text.extend(found.is_empty().then_some("no fault found\n"));
    print_report(&text);
    if found.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
