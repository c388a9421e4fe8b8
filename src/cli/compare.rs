//! `compare`: shows the differences between two clusters or files.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use serde::Serialize;

use super::cluster::ClusterOptions;
use super::download::download;
use super::notice;
use super::output::{OutputOptions, json_line};
use super::table::aligned;
use holdfast_backup::archive::Archive;
use holdfast_backup::compare::{self, Comparison, Counts};
use holdfast_backup::scratch::ScratchDir;
use holdfast_state_machine::ROOT;

/// The command line of `compare`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Each side is a file (a snapshot of Holdfast or etcd, or the db of an etcd member) or the \
                  client URLs of a running cluster, comma-separated.\n\n\
                  Exit codes: 0 when both are equal, 1 when they differ, 2 when they cannot be compared.\n\n\
                  Examples:\n  \
                  holdfast compare before.db after.db\n  \
                  holdfast compare http://10.0.0.1:2379 backup.db"
)]
pub struct Options {
    first: String,
    second: String,

    /// Compare keys, values, leases, users and roles, but no revisions and no history: for clusters that
    /// were populated by a mirror or by a restore that skipped revisions
    #[arg(long)]
    ignore_revisions: bool,

    /// Accept that only the second side has authentication, with its user and role root: for data without it that
    /// were restored into the folders of `holdfast init`
    #[arg(long)]
    ignore_new_root: bool,

    #[command(flatten)]
    cluster: ClusterOptions,

    #[command(flatten)]
    output: OutputOptions,
}

#[derive(Serialize)]
struct Report<'a> {
    equal: bool,
    #[serde(flatten)]
    comparison: &'a Comparison,
}

pub async fn run(options: Options) -> ExitCode {
    let mut comparison = match compare_sides(&options).await {
        Ok(comparison) => comparison,
        Err(why) => {
            notice::print(why);
            return ExitCode::from(2);
        }
    };
    if let [false, true] = comparison.counts.each_ref().map(|it| it.auth_enabled) {
        if options.ignore_new_root {
            omit_root(&mut comparison);
        } else {
            eprintln!(
                "holdfast: only the second side has authentication; if `holdfast init` enabled it, pass \
                 --ignore-new-root"
            );
        }
    }
    let equal = comparison.differences.is_empty();
    if options.output.is_json() {
        print!("{}", json_line(&Report { equal, comparison: &comparison }));
    } else {
        print!("{}", table(&options, &comparison));
    }
    if equal { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Omits what a member changes when it turns logins on. If root is not among the examples, others differ anyway.
fn omit_root(comparison: &mut Comparison) {
    for difference in &mut comparison.differences {
        if ["users", "roles"].contains(&difference.kind)
            && let Some(at) = difference.examples.iter().position(|it| is_about_root(it))
        {
            difference.examples.remove(at);
            difference.count -= 1;
        }
    }
    comparison.differences.retain(|it| it.count > 0 && it.kind != "authentication");
}

fn is_about_root(example: &str) -> bool {
    example.rsplit_once(": ").is_some_and(|(name, _)| name == ROOT)
}

async fn compare_sides(options: &Options) -> Result<Comparison, String> {
    let first = open(options, &options.first).await?;
    let second = open(options, &options.second).await?;
    let files = [first, second];
    compare::compare(files, !options.ignore_revisions).map_err(|error| error.to_string())
}

async fn open(options: &Options, side: &str) -> Result<Archive, String> {
    let open = |path: &Path| {
        // The hash check still accepts the db of an etcd member, which has no hash.
        let checked = Archive::open(path, true);
        checked.map_err(|error| format!("{side}: {error}"))
    };
    if Path::new(side).exists() {
        return open(Path::new(side));
    }
    let urls: Vec<String> = side.split(',').map(str::to_owned).collect();
    let is_url = urls.iter().all(|url| url.contains(':'));
    if !is_url {
        return Err(format!(
            "{side}: no such file; to compare a running cluster, pass its client URLs"
        ));
    }
    let mut endpoints = options.cluster.open_only(&urls).map_err(|error| error.to_string())?;
    let scratch = ScratchDir::temporary().map_err(|error| error.to_string())?;
    download(&mut endpoints, &scratch.draft(), None).await.map_err(|error| error.to_string())?;
    // The open file stays readable after its name was removed.
    open(&scratch.draft())
}

fn table(options: &Options, comparison: &Comparison) -> String {
    let row = |name: &str, value: fn(&Counts) -> String| {
        let values = comparison.counts.each_ref().map(value);
        [vec![name.to_owned()], values.to_vec()].concat()
    };
    let rows = vec![
        row("revision", |it| it.revision.to_string()),
        row("compacted", |it| match it.compact_revision {
            ..=0 => "never".to_owned(),
            revision => revision.to_string(),
        }),
        row("keys", |it| it.keys.to_string()),
        row("changes", |it| it.changes.to_string()),
        row("leases", |it| it.leases.to_string()),
        row("users", |it| it.users.to_string()),
        row("roles", |it| it.roles.to_string()),
    ];
    let mut text = aligned(&["", &options.first, &options.second], rows);
    text.push('\n');
    for difference in &comparison.differences {
        text += &format!("different {}: {}\n", difference.kind, difference.count);
        for example in &difference.examples {
            text += &format!("  {example}\n");
        }
        if difference.count > difference.examples.len() {
            text += &format!("  and {} more\n", difference.count - difference.examples.len());
        }
    }
    if comparison.differences.is_empty() {
        text += match options.ignore_revisions {
            true => "equal, apart from revisions\n",
            false => "equal\n",
        };
    }
    text
}
