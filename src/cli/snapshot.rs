//! `snapshot`: saves the state of a cluster in a file, and prints what a file holds.
//!
//! The columns and the first fields are those of `etcdutl snapshot status`. The hash equals the `HashKV` of a
//! member with the same revision and compacted revision.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand};
use serde::Serialize;

use super::cluster::ClusterOptions;
use super::download::{Backup, DownloadError, download};
use super::notice;
use super::output::{OutputOptions, json_line};
use super::snapshot_target::room::Reserve;
use super::snapshot_target::{Target, make_room};
use crate::cli::client::ClientError;
use crate::cli::client::endpoints::{Endpoints, is_learner_error};
use holdfast_backup::longest_ttl::LongestTtl;
use holdfast_backup::new_cluster::{Pause, PauseError, USUAL_PAUSE};
use holdfast_backup::offline;
use holdfast_backup::restore::{Contents, inspect};
use holdfast_backup::save::History;
use holdfast_backup::scratch::ScratchDir;
use holdfast_backup::summary::StateSummary;
use holdfast_backup::verify::{Totals, verify};
use holdfast_base::types::text::byte_size;
use holdfast_messages::pb::holdfastpb::NoteBackupRequest;
use holdfast_messages::pb::holdfastpb::journal_client::JournalClient;

/// How often a save removes old files and begins again. Once may not be enough, because the state grows meanwhile.
const MAX_ROOM_ATTEMPTS: usize = 2;

/// The command line of `snapshot`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Clone, Subcommand)]
enum Action {
    /// Save a snapshot of a running cluster or a stopped member to a file, and verify it
    #[command(after_help = SAVE_HELP)]
    Save(Box<SaveOptions>),
    /// Check that a snapshot file can be restored, and print a summary and any pause that `restore` will ask for. This needs as much memory as a member
    Status {
        /// The file: a snapshot of Holdfast or etcd
        file: PathBuf,
        #[command(flatten)]
        output: OutputOptions,
    },
}

const SAVE_HELP: &str = "\
Examples:
  holdfast snapshot save backup.db
  holdfast snapshot save --keep 14 --no-history /var/backups/holdfast/
  (set -o pipefail; holdfast snapshot save - | gzip > backup.part && mv backup.part backup-$(date -I).db.gz)
  holdfast snapshot save --data-dir /var/lib/holdfast last.db

A save from a running cluster takes less than 100 MiB of memory. With --data-dir, it needs as much as a member.
Members disconnect a download that stalls for 10 s, or averages less than 256 KiB/s after its first minute.
With authentication, the user needs the permission from `holdfast user grant-backups`, or the role root.";

#[derive(Debug, Clone, Args)]
struct SaveOptions {
    /// Save the state of a stopped member from this data directory, which is not changed
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// The file or pipe to write, or - for standard output. In a directory the file gets a timestamped name; a path
    /// that ends with / is created. A file of another cluster is kept as FILE.earlier-N
    file: PathBuf,

    /// Keep only this many timestamped files of this cluster: remove the oldest once the new one is complete. If the
    /// disk lacks space, old files go first, but never the newest
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    keep: Option<u16>,

    /// Leave out the earlier revisions of the keys, which a restore discards by default. The file then has the size of
    /// the live data. etcd sends its history anyway
    #[arg(long, env = "HOLDFAST_SNAPSHOT_NO_HISTORY", value_parser = BoolishValueParser::new())]
    no_history: bool,

    /// Do not check the free space. Otherwise a save leaves the 256 MiB that a member on the same disk needs
    #[arg(long)]
    use_all_space: bool,

    #[command(flatten)]
    cluster: ClusterOptions,

    #[command(flatten)]
    output: OutputOptions,
}

impl SaveOptions {
    fn history(&self) -> History {
        if self.no_history { History::Omitted } else { History::Kept }
    }

    /// What a save must leave free on the file system of `file`.
    fn reserve(&self, file: &File) -> Option<Reserve> {
        Reserve::of(file).filter(|_| !self.use_all_space)
    }

    fn target_error(&self, error: impl std::fmt::Display) -> String {
        format!("{}: {error}", self.file.display())
    }
}

/// What was saved.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Saved<'a> {
    file: &'a str,
    revision: i64,
    total_key: usize,
    leases: usize,
    /// Only of a stopped member.
    #[serde(flatten)]
    log: Option<SavedLog>,
    /// Only if `restore` will ask for it. The header does not show all that shorter pauses depend on.
    #[serde(flatten)]
    pause: Option<PauseFields<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SavedLog {
    applied_index: u64,
    term: u64,
    replayed_entries: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Status<'a> {
    hash: u32,
    revision: i64,
    total_key: usize,
    total_size: u64,
    version: &'a str,
    compact_revision: i64,
    leases: usize,
    cluster_id: &'a str,
    applied_index: u64,
    #[serde(flatten)]
    pause: PauseFields<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PauseFields<'a> {
    restore_pause_seconds: u64,
    /// Whether `restore` refuses the file without `--holdfast-restore-pause`.
    restore_needs_pause_flag: bool,
    longest_ttl_seconds: u64,
    longest_ttl_lock: Option<&'a str>,
}

impl<'a> PauseFields<'a> {
    fn new(pause: &Result<Duration, PauseError>, longest: &'a LongestTtl) -> PauseFields<'a> {
        PauseFields {
            restore_pause_seconds: pause.as_ref().map_or(longest.seconds, Duration::as_secs),
            restore_needs_pause_flag: pause.is_err(),
            longest_ttl_seconds: longest.seconds,
            longest_ttl_lock: longest.lock.as_deref(),
        }
    }
}

/// Returns exit code 1 on failure, for example if the file or the member's data is damaged.
pub async fn run(options: Options) -> ExitCode {
    let done = match options.action {
        Action::Save(options) if options.keep.is_some() && !Target::is_directory(&options.file) => {
            let file = options.file.display();
            notice::print(format_args!(
                "--keep requires a directory, but {file} is not one; {file}/ creates it"
            ));
            return ExitCode::from(2);
        }
        Action::Save(options) => save(&options).await,
        Action::Status { file, output } => print_status(&file, output.is_json()),
    };
    done.inspect_err(|error| notice::print(error)).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

/// What a draft holds.
enum Source<'a> {
    Cluster(Totals, Endpoints),
    StoppedMember(&'a Path, offline::Saved),
}

async fn save(options: &SaveOptions) -> Result<(), String> {
    let target_error = |error: io::Error| options.target_error(error);
    let target = Target::open(&options.file).map_err(target_error)?;
    let scratch = target.scratch_dir().map_err(target_error)?;
    let source = match &options.data_dir {
        Some(data_dir) => {
            let saved = offline::save_draft(data_dir, &scratch, options.history()).await;
            Source::StoppedMember(data_dir, saved.map_err(|error| error.to_string())?)
        }
        None => save_cluster(options, &scratch).await?,
    };
    if let Some(file) = target.redirected_file()
        && let Some(reserve) = options.reserve(file)
    {
        let size_bytes = scratch.draft().metadata().map_err(target_error)?.len();
        reserve.check(file, size_bytes).map_err(|shortage| options.target_error(shortage))?;
    }
    let is_standard_output = target.is_standard_output();
    let dated =
        target.deliver(scratch, options.keep.map(usize::from)).await.map_err(target_error)?;
    if let Source::Cluster(_, endpoints) = &source {
        confirm(endpoints.clone()).await;
    }
    let (file, removed) = dated.unwrap_or((options.file.clone(), Ok(())));
    let report = report(&source, &file.to_string_lossy(), options.output.is_json());
    let printed =
        if is_standard_output { io::stderr().write_all(report.as_bytes()) } else { print(&report) };
    printed.map_err(|error| {
        format!("{} is saved, but the report cannot be written: {error}", file.display())
    })?;
    removed.map_err(|error| {
        format!("{}: old files cannot be removed: {error}", options.file.display())
    })
}

/// Downloads the cluster's current state into the draft of `scratch`, and verifies it.
async fn save_cluster(
    options: &SaveOptions,
    scratch: &ScratchDir,
) -> Result<Source<'static>, String> {
    let target_error = |error: io::Error| options.target_error(error);
    let mut endpoints = options.cluster.open().map_err(|error| error.to_string())?;
    let reserve = options.reserve(&File::open(scratch.path()).map_err(target_error)?);
    let mut downloaded = None;
    if reserve.is_some() && options.keep.is_some() {
        let ample = download_beside(Some(Reserve::AMPLE), options, &mut endpoints, scratch).await?;
        downloaded = Some(ample).filter(|it| !matches!(it, Err(DownloadError::NoRoom { .. })));
    }
    let downloaded = match downloaded {
        Some(downloaded) => downloaded,
        None => download_beside(reserve, options, &mut endpoints, scratch).await?,
    };
    let revision = downloaded.map_err(|error| match error {
        DownloadError::NoRoom { .. } => {
            // For a pipe, this is the directory for temporary files.
            let dir = scratch.path().parent().filter(|dir| !dir.as_os_str().is_empty());
            format!("{}: {error}", dir.unwrap_or(Path::new(".")).display())
        }
        DownloadError::Session(ClientError::Unreachable(_)) => {
            format!("{error}; without a majority, stop a member and save with --data-dir")
        }
        DownloadError::Session(ClientError::Refused(ref status))
            if status.code() == tonic::Code::PermissionDenied =>
        {
            format!("{error}; the user needs `holdfast user grant-backups`, or the role root")
        }
        error => error.to_string(),
    })?;
    let totals = verify(&scratch.draft()).map_err(|error| {
        format!("the snapshot from {} is not saved: {error}", endpoints.address())
    })?;
    if totals.revision < revision {
        return Err(format!(
            "{} has sent revision {} of a cluster that is at {revision}; if it is a load balancer, name the members \
             in --endpoints",
            endpoints.address(),
            totals.revision
        ));
    }
    Ok(Source::Cluster(totals, endpoints))
}

/// Downloads a snapshot that leaves `reserve` free, and with `--keep` removes old files for that. The outer error is
/// that of a removal.
async fn download_beside(
    reserve: Option<Reserve>,
    options: &SaveOptions,
    endpoints: &mut Endpoints,
    scratch: &ScratchDir,
) -> Result<Result<i64, DownloadError>, String> {
    let backup = Some(Backup { history: options.history(), reserve });
    let mut downloaded = download(endpoints, &scratch.draft(), backup).await;
    let attempts = if options.keep.is_some() { MAX_ROOM_ATTEMPTS } else { 0 };
    for _ in 0..attempts {
        let Err(DownloadError::NoRoom { shortage, cluster: Some(cluster) }) = &downloaded else {
            break;
        };
        let has_room = make_room(&options.file, cluster, shortage.missing_bytes).await;
        if !has_room.map_err(|error| options.target_error(error))? {
            break;
        }
        downloaded = download(endpoints, &scratch.draft(), backup).await;
    }
    Ok(downloaded)
}

/// Reports that the backup is stored. A learner has counted it when it sent it, and etcd counts none.
async fn confirm(mut endpoints: Endpoints) {
    let note = async |channel| match JournalClient::new(channel)
        .note_backup(NoteBackupRequest {})
        .await
    {
        Err(status) if is_learner_error(&status) || status.code() == tonic::Code::Unimplemented => {
            Ok(tonic::Response::new(Default::default()))
        }
        noted => noted,
    };
    if let Err(error) = endpoints.call_with_retry(endpoints.time_limit(), note).await {
        notice::print(format_args!(
            "warning: the backup is saved, but the cluster does not count it: {error}"
        ));
    }
}

fn report(source: &Source, file: &str, is_json: bool) -> String {
    let (revision, keys, leases, longest_ttl, log) = match source {
        Source::Cluster(it, _) => (it.revision, it.keys, it.leases, &it.longest_ttl, None),
        Source::StoppedMember(_, it) => {
            let StateSummary { revision, keys, leases, .. } = it.summary;
            let log =
                SavedLog { applied_index: it.index, term: it.term, replayed_entries: it.replayed };
            (revision, keys, leases, &it.longest_ttl, Some(log))
        }
    };
    let pause = Pause::DEFAULT.covering(longest_ttl);
    if is_json {
        let pause = pause.is_err().then(|| PauseFields::new(&pause, longest_ttl));
        return json_line(&Saved { file, revision, total_key: keys, leases, log, pause });
    }
    let totals = format!("{keys} keys, {leases} leases, revision {revision}");
    let text = match source {
        Source::Cluster(..) => format!("saved {file}: {totals}\n"),
        Source::StoppedMember(data_dir, offline::Saved { index, term, replayed, .. }) => format!(
            "saved the state in {} as {file}\n{totals}, up to entry {index} of term {term}; the last {replayed} \
             entries were replayed from the log\n",
            data_dir.display()
        ),
    };
    match pause {
        Ok(_) => text,
        Err(_) => {
            format!("{text}`restore` will need --holdfast-restore-pause, because {longest_ttl}\n")
        }
    }
}

fn print(text: &str) -> io::Result<()> {
    let mut out = io::stdout();
    out.write_all(text.as_bytes()).and_then(|()| out.flush())
}

fn print_status(file: &Path, is_json: bool) -> Result<(), String> {
    let contents = inspect(file).map_err(|error| error.to_string())?;
    let text = if is_json {
        json_line(&status(&contents))
    } else {
        table(&contents) + &pause_note(&contents)
    };
    print(&text).map_err(|error| format!("standard output: {error}"))
}

/// Empty for the usual pause.
fn pause_note(Contents { pause, longest_ttl, .. }: &Contents) -> String {
    match pause {
        Err(demand) => format!("`restore` will need --holdfast-restore-pause: {demand}\n"),
        Ok(USUAL_PAUSE) => String::new(),
        Ok(pause) if *pause == longest_ttl.duration() => {
            format!(
                "a restored cluster will grant no lock for {}s, because {longest_ttl}\n",
                pause.as_secs()
            )
        }
        Ok(pause) => format!(
            "a restored cluster will grant no lock for {}s, because a lease has that TTL\n",
            pause.as_secs()
        ),
    }
}

fn status(contents: &Contents) -> Status<'_> {
    Status {
        hash: contents.hash.hash,
        revision: contents.summary.revision,
        total_key: contents.summary.keys,
        total_size: contents.bytes,
        version: &contents.header.release,
        compact_revision: contents.summary.compacted,
        leases: contents.summary.leases,
        cluster_id: &contents.header.cluster_id,
        applied_index: contents.header.applied_index,
        pause: PauseFields::new(&contents.pause, &contents.longest_ttl),
    }
}

fn table(contents: &Contents) -> String {
    let columns = [
        ("HASH", format!("{:x}", contents.hash.hash)),
        ("REVISION", contents.summary.revision.to_string()),
        ("TOTAL KEYS", contents.summary.keys.to_string()),
        ("TOTAL SIZE", byte_size(contents.bytes)),
        ("VERSION", contents.header.release.clone()),
    ];
    let widths = columns.each_ref().map(|(title, value)| title.len().max(value.len()));
    let line: String = widths.iter().map(|width| format!("+-{}-", "-".repeat(*width))).collect();
    let cells = columns.iter().zip(widths);
    let (titles, values): (Vec<String>, Vec<String>) = cells
        .map(|((title, value), width)| {
            (format!("| {title:^width$} "), format!("| {value:>width$} "))
        })
        .unzip();
    format!("{line}+\n{}|\n{line}+\n{}|\n{line}+\n", titles.concat(), values.concat())
}
