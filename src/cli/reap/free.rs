//! Finds the runs that have ended, and ends their leases in the cluster.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::Options;
use super::folder::{Doubt, Ended, Folder};
use crate::cli::client::ClientError;
use crate::cli::client::endpoints::Endpoints;
use crate::cli::cluster::ClusterOptions;
use crate::cli::notice;
use holdfast_base::types::LeaseId;
use holdfast_messages::pb::holdfastpb::ReportCrashRequest;

const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// How long a cluster that does not answer delays the exit, and so a supervisor's restart. It covers an election.
const LIMIT: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Java and Node have a lease for each lock.
const CONCURRENT_CALLS: usize = 32;

/// Runs `reap` without a program.
pub async fn run(options: &Options) -> ExitCode {
    let done = async {
        let folder = Folder::open(&options.dir)?;
        if options.watch {
            return watch(&folder, &options.cluster).await;
        }
        sweep(&folder)?.iter().for_each(|(tag, doubt)| report_doubt(&folder, tag, doubt));
        end_leases(&folder, &options.cluster).await
    };
    done.await
        .inspect_err(|error| notice::print(error))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn watch(folder: &Folder, cluster: &ClusterOptions) -> Result<(), String> {
    // Process 1 of a container ignores the signals for which it has no handler.
    let listen = |kind| signal(kind).map_err(|error| error.to_string());
    let (mut term, mut int) = (listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?);
    let mut reported = BTreeSet::new();
    let settings = cluster.clone();
    tokio::spawn(async move { check(&settings).await });
    let watching = async {
        loop {
            for (tag, doubt) in sweep(folder)? {
                if !matches!(doubt, Doubt::Running) && reported.insert(tag.clone()) {
                    report_doubt(folder, &tag, &doubt);
                }
            }
            keep_ending_leases(folder, cluster).await;
            sleep(WATCH_INTERVAL).await;
        }
    };
    tokio::select! {
        _ = term.recv() => Ok(()),
        _ = int.recv() => Ok(()),
        failed = watching => failed,
    }
}

/// Collects all runs that have ended, and returns the others. It does not use the network.
pub fn sweep(folder: &Folder) -> Result<Vec<(String, Doubt)>, String> {
    let tags = folder.runs().map_err(|error| unreadable(folder, &error))?.into_iter();
    Ok(tags.filter_map(|tag| folder.collect(&tag, false).err().map(|it| (tag, it))).collect())
}

pub fn report_doubt(folder: &Folder, tag: &str, doubt: &Doubt) {
    notice::print(format_args!(
        "the locks in {} are not freed: {doubt}",
        folder.path(tag).display()
    ));
}

fn unreadable(folder: &Folder, error: &std::io::Error) -> String {
    format!("cannot read {}: {error}", folder.path("").display())
}

/// Warns of wrong settings now, and not only after a crash.
pub async fn check(cluster: &ClusterOptions) {
    if let Err(error) = async { end(&mut cluster.open()?, LeaseId::NONE).await }.await {
        notice::print(format_args!("warning: reap cannot free locks at the moment: {error}"));
    }
}

/// Repeats [`end_leases`] until none is left. Leases do not expire during an outage, so this stays useful.
pub async fn keep_ending_leases(folder: &Folder, cluster: &ClusterOptions) {
    let mut is_reported = false;
    while let Err(error) = end_leases(folder, cluster).await {
        if !std::mem::replace(&mut is_reported, true) {
            notice::print(error);
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Waits for the delay of the collected leases, and then ends them. Those without an answer stay in the
/// folder. The error is a text for the user.
pub async fn end_leases(folder: &Folder, cluster: &ClusterOptions) -> Result<(), String> {
    let ended = folder.ended().map_err(|error| unreadable(folder, &error))?;
    let Some(delay) = ended.iter().map(|it| it.delay).max() else { return Ok(()) };
    let limit = cluster.command_timeout.unwrap_or(LIMIT);
    let failed = |why| format!("the locks of a program that has ended are not freed: {why}");
    let calls = async {
        // This leaves time to find out why no member answers.
        let mut endpoints = cluster.open()?.with_timeout(limit / 2);
        // A frozen member at the head of the list would otherwise cost the whole limit.
        tokio::join!(sleep(delay), endpoints.switch_to_healthy());
        end_all(endpoints, &ended).await
    };
    match timeout(delay.saturating_add(limit), calls).await {
        Ok(Ok(0)) => notice::print("the leases of a program that has ended are already gone"),
        Ok(Ok(_)) => notice::print("freed the locks of a program that has ended"),
        Ok(Err(error)) => return Err(failed(error.to_string())),
        Err(_) => return Err(failed(format!("the cluster did not respond within {limit:?}"))),
    }
    Ok(())
}

/// Returns how many of the leases still existed.
async fn end_all(mut endpoints: Endpoints, ended: &[Ended]) -> Result<usize, ClientError> {
    let end_and_forget = async |endpoints: &mut Endpoints, ended: &Ended| {
        let answer = end(endpoints, ended.lease).await;
        if matches!(answer, Ok(_) | Err(ClientError::Refused(_))) {
            // If the file stays, a later call finds that the lease is gone.
            _ = std::fs::remove_file(&ended.file);
        }
        answer.map(usize::from)
    };
    // The first call finds the member and logs in for all.
    let first = end_and_forget(&mut endpoints, &ended[0]).await;
    if matches!(first, Err(ClientError::Unreachable(_))) {
        return first;
    }
    let calls = ended[1..].iter().map(async |it| end_and_forget(&mut endpoints.clone(), it).await);
    let answers: Vec<_> = stream::iter(calls).buffer_unordered(CONCURRENT_CALLS).collect().await;
    answers.into_iter().chain([first]).sum()
}

/// Returns whether the lease still existed.
async fn end(endpoints: &mut Endpoints, LeaseId(lease): LeaseId) -> Result<bool, ClientError> {
    match endpoints
        .call::<()>("/holdfast.v1.Losses/ReportCrash", ReportCrashRequest { lease })
        .await
    {
        Err(ClientError::Refused(status)) if status.code() == Code::NotFound => Ok(false),
        answer => answer.map(|_| true),
    }
}
