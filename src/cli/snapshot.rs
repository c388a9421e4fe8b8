//! `snapshot`: saves the state of a cluster in a file, and prints what a file holds.
//!
//! Columns and fields are those of `etcdutl snapshot status`. The hash equals the `HashKV` of a
//! member with the same revision and compacted revision.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde::Serialize;
use time::OffsetDateTime;

use super::download::{TempFile, download};
use super::output::{OutputOptions, json_line, size};
use super::session::cluster::ClusterOptions;
use crate::backup::offline;
use crate::backup::restore::{Contents, check, inspect};
use crate::backup::summary::StateSummary;
use crate::vfs::{OsVfs, Vfs};

/// The command line of `snapshot`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Clone, Subcommand)]
enum Action {
    /// Save the state of a running cluster, or of a member that has stopped, in a file, and check it
    #[command(after_help = SAVE_HELP)]
    Save(Box<SaveOptions>),
    /// Read all of a snapshot file, check it, and print what it holds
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
  holdfast snapshot save --keep 14 /var/backups/holdfast/
  holdfast snapshot save --data-dir /var/lib/holdfast last.db

With authentication, the user needs the role root.";

#[derive(Debug, Clone, Args)]
struct SaveOptions {
    /// Save the state of a stopped member from this data directory, which is not changed
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// The file to write, or an existing directory, in which the file gets a timestamped name
    file: PathBuf,

    /// Keep only this many timestamped files: remove the oldest once the new one is complete
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    keep: Option<u16>,

    #[command(flatten)]
    cluster: ClusterOptions,

    #[command(flatten)]
    output: OutputOptions,
}

/// What was saved of a cluster.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SavedCluster<'a> {
    file: &'a Path,
    revision: i64,
    total_key: usize,
    leases: usize,
}

/// What was saved of a stopped member.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Saved<'a> {
    file: &'a Path,
    revision: i64,
    total_key: usize,
    leases: usize,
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
}

/// Returns exit code 1 on failure, for example if the file or the member's data is damaged.
pub async fn run(options: Options) -> ExitCode {
    match options.action {
        Action::Save(options) => save(&options).await,
        Action::Status { file, output } => print_status(&file, output.is_json()),
    }
}

async fn save(options: &SaveOptions) -> ExitCode {
    let is_dated = options.file.is_dir();
    let file = if is_dated { options.file.join(dated_name()) } else { options.file.clone() };
    if options.keep.is_some() && !is_dated {
        eprintln!("holdfast: --keep requires a directory, but {} is not one", file.display());
        return ExitCode::from(2);
    }
    let is_json = options.output.is_json();
    let saved = match &options.data_dir {
        Some(data_dir) => save_stopped(data_dir, &file, is_json).await,
        None => save_cluster(&options.cluster, &file, is_json).await,
    };
    let removed = saved.and_then(|()| match options.keep {
        Some(keep) => remove_old(&options.file, &file, keep.into()).map_err(|error| {
            format!("{}: old files cannot be removed: {error}", options.file.display())
        }),
        None => Ok(()),
    });
    match removed {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("holdfast: {error}");
            ExitCode::FAILURE
        }
    }
}

const DATED_PREFIX: &str = "holdfast-";
const DATED_SUFFIX: &str = "Z.db";

/// A name that sorts chronologically: `holdfast-20261231T235959Z.db`.
fn dated_name() -> String {
    let now = OffsetDateTime::now_utc();
    let (year, month, day) = now.to_calendar_date();
    let (hour, minute, second) = now.to_hms();
    let month = u8::from(month);
    format!(
        "{DATED_PREFIX}{year:04}{month:02}{day:02}T{hour:02}{minute:02}{second:02}{DATED_SUFFIX}"
    )
}

/// Keeps `keep` of the files in `dir` that [`dated_name`] has named: `saved`, even if the clock was set back, and
/// the newest others. Also removes the `.unfinished` leftovers of killed saves that are older than `saved`.
fn remove_old(dir: &Path, saved: &Path, keep: usize) -> io::Result<()> {
    let is_dated = |name: &str| {
        let time = name.strip_prefix(DATED_PREFIX).and_then(|it| it.strip_suffix(DATED_SUFFIX));
        time.is_some_and(|time| {
            time.len() == 15 && time.bytes().all(|byte| byte.is_ascii_digit() || byte == b'T')
        })
    };
    let mut others = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if is_dated(name) && path != saved {
            others.push(path);
        } else if name.strip_suffix(".unfinished").is_some_and(is_dated) && path.as_path() < saved {
            if path.is_dir() { offline::remove_abandoned(&path)? } else { fs::remove_file(path)? }
        }
    }
    others.sort_unstable();
    others.iter().rev().skip(keep - 1).try_for_each(fs::remove_file)
}

/// Saves the state that a member of the cluster has applied. The download is verified before it is renamed to
/// `file`.
async fn save_cluster(cluster: &ClusterOptions, file: &Path, is_json: bool) -> Result<(), String> {
    let unfinished = TempFile::beside(file);
    let mut endpoints = cluster.open().map_err(|error| error.to_string())?;
    let saved = download(&mut endpoints, unfinished.path()).await;
    saved.map_err(|error| error.to_string())?;
    let summary = check(unfinished.path()).map_err(|error| error.to_string())?;
    let renamed = fs::rename(unfinished.path(), file).and_then(|()| {
        let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty());
        OsVfs.sync_dir(dir.unwrap_or(Path::new(".")))
    });
    renamed.map_err(|error| format!("{}: {error}", file.display()))?;
    let StateSummary { revision, keys, leases, .. } = summary;
    if is_json {
        print!("{}", json_line(&SavedCluster { file, revision, total_key: keys, leases }));
    } else {
        println!("saved {}: {keys} keys, {leases} leases, revision {revision}", file.display());
    }
    Ok(())
}

async fn save_stopped(data_dir: &Path, file: &Path, is_json: bool) -> Result<(), String> {
    let saved = offline::save(data_dir, file).await.map_err(|error| error.to_string())?;
    let offline::Saved { summary, index, term, replayed } = saved;
    if is_json {
        let saved = Saved {
            file,
            revision: summary.revision,
            total_key: summary.keys,
            leases: summary.leases,
            applied_index: index,
            term,
            replayed_entries: replayed,
        };
        print!("{}", json_line(&saved));
        return Ok(());
    }
    println!("saved the state in {} as {}", data_dir.display(), file.display());
    println!(
        "{} keys, {} leases, revision {}, up to entry {index} of term {term}; the last {replayed} entries \
         were replayed from the log",
        summary.keys, summary.leases, summary.revision
    );
    Ok(())
}

fn print_status(file: &Path, is_json: bool) -> ExitCode {
    let contents = match inspect(file) {
        Ok(contents) => contents,
        Err(error) => {
            eprintln!("holdfast: {error}");
            return ExitCode::FAILURE;
        }
    };
    let text = if is_json { json_line(&status(&contents)) } else { table(&contents) };
    print!("{text}");
    ExitCode::SUCCESS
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
    }
}

fn table(contents: &Contents) -> String {
    let columns = [
        ("HASH", format!("{:x}", contents.hash.hash)),
        ("REVISION", contents.summary.revision.to_string()),
        ("TOTAL KEYS", contents.summary.keys.to_string()),
        ("TOTAL SIZE", size(contents.bytes)),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_keeps_the_new_file_and_foreign_ones() {
        let dir = tempfile::tempdir().unwrap();
        let dated = |year: u32| format!("holdfast-{year}0101T000000Z.db");
        let killed = dated(2020) + ".unfinished";
        for name in [killed, dated(2021), dated(2022), dated(2030), dated(2031), "notes".into()] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        remove_old(dir.path(), &dir.path().join(dated(2022)), 2).unwrap();
        let mut left = OsVfs.list(dir.path()).unwrap();
        left.sort();
        assert_eq!(left, [dated(2022), dated(2031), "notes".into()]);
    }
}
