//! Generates the lists of commands, flags and metrics in `docs/reference/`, and checks that the pages have them.
//!
//! Each list stands between the comments `<!-- generated: NAME -->` and `<!-- end -->`. To change its text, edit the
//! help in the code, and rewrite the pages with `HOLDFAST_GOLDEN=record cargo test --test reference`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Arg, Args, Subcommand};
use holdfast_client::Config;
use holdfast_harness::Cluster;
use holdfast_harness::certificates::Authority;
use holdfast_harness::wait::eventually;
use holdfast_server::config::ServerArgs;

/// Only a test that fails waits this long.
const PATIENCE: Duration = Duration::from_secs(100);

#[test]
fn the_manual_lists_each_command_connection_flag_and_exit_code() {
    let clients = holdfast::cli::Command::augment_subcommands(clap::Command::new("holdfast"));
    let lock = clients.find_subcommand("lock").expect("it exists");
    let connection = lock.get_arguments().filter(|it| it.get_help_heading() == Some("Connection"));
    let connection = connection.map(|flag| {
        let variable = flag.get_env().map(|name| format!("`{}`", name.display()));
        [spelling(flag), variable.unwrap_or_default(), description(flag)]
    });
    let connection = table(["flag", "variable", "description"], connection);
    let page = check("commands", &[("commands", commands(&clients)), ("connection", connection)]);

    for source in sources("src/cli") {
        for line in
            source.lines().filter(|line| line.contains("const EXIT_") && line.contains(": u8"))
        {
            let code = line.rsplit(' ').next().expect("a value").trim_end_matches(';');
            let mut cells = page.lines().filter_map(|row| row.split('|').nth(1));
            let is_listed = cells.any(|cell| cell.split(',').any(|it| it.trim() == code));
            assert!(is_listed, "add this exit code to docs/reference/commands.md: {line}");
        }
    }
}

/// A table for each group of `holdfast --help`.
fn commands(clients: &clap::Command) -> String {
    // The user's variables could ask for colours or another width.
    let help = std::process::Command::new(env!("CARGO_BIN_EXE_holdfast"))
        .env_clear()
        .arg("--help")
        .output();
    let help = String::from_utf8(help.expect("it runs").stdout).expect("it is text");
    let groups = help.split("\n\n").skip_while(|it| !it.starts_with("Usage:")).skip(1);
    let tables = groups.take_while(|it| !it.starts_with("Options:")).map(|group| {
        let (heading, lines) = group.split_once(":\n").expect("a group has a heading");
        let rows = lines.lines().map(|line| {
            let (name, about) = line.trim().split_once(' ').expect("a name and a description");
            let below =
                clients.find_subcommand(name).into_iter().flat_map(|it| it.get_subcommands());
            let below =
                below.filter(|it| !it.is_hide_set()).map(|it| format!("`{}`", it.get_name()));
            [format!("`{name}`"), escape(about), Vec::from_iter(below).join(", ")]
        });
        format!("### {heading}\n\n{}", table(["command", "description", "subcommands"], rows))
    });
    Vec::from_iter(tables).join("\n")
}

#[test]
fn the_manual_lists_each_flag_of_a_member() {
    let server = ServerArgs::augment_args(clap::Command::new("server"));
    let flags = Vec::from_iter(server.get_arguments().filter(|it| !it.is_hide_set()));
    let tables = flags.chunk_by(|a, b| a.get_help_heading() == b.get_help_heading()).map(|group| {
        let heading = group[0].get_help_heading().unwrap_or("General");
        let rows = group.iter().map(|flag| [spelling(flag), description(flag)]);
        format!("### {heading}\n\n{}", table(["flag", "description"], rows))
    });
    check("flags", &[("flags", Vec::from_iter(tables).join("\n"))]);
}

fn spelling(flag: &Arg) -> String {
    format!("`--{}`", flag.get_long().expect("each flag has a long name"))
}

fn description(flag: &Arg) -> String {
    let help = flag.get_help().expect("each flag has a help");
    match flag.get_default_values() {
        [] => escape(&help.to_string()),
        [default, ..] => escape(&format!("{help} [default: {}]", default.display())),
    }
}

/// `/metrics` omits a metric without a sample, so this member has a certificate, a watched job and an alarm.
#[tokio::test]
async fn the_manual_lists_each_metric() {
    let flags = ["--holdfast-metrics-jobs=job=1h", "--quota-backend-bytes=1"];
    let (mut cluster, authority) = (Cluster::prepare(1, &flags), Authority::new());
    cluster.serve_tls(0, &authority);
    cluster.start_all().await;
    let config = Config::default().endpoints(cluster.endpoints()).timeout(PATIENCE);
    let client = config.connect().await.expect("the member serves");
    client.put("key", "value").await.expect_err("it exceeds the quota");

    let sources = sources("src");
    let writers = sources.iter().filter(|source| source.contains("Page"));
    let is_name = |it: &&str| {
        it.starts_with("holdfast_") && it.chars().all(|it| it == '_' || it.is_ascii_lowercase())
    };
    let names = BTreeSet::from_iter(writers.flat_map(|source| source.split('"').filter(is_name)));
    let metrics = eventually(PATIENCE, "each metric in the sources has a sample", || async {
        let metrics = own_metrics(&cluster.metrics(0).await?);
        let missing = names.iter().find(|name| !metrics.contains_key(**name));
        missing.inspect(|name| println!("{name} has no sample")).is_none().then_some(metrics)
    });
    let rows = metrics.await.into_iter().map(|(name, Metric { kind, help, labels })| {
        let labels = Vec::from_iter(labels).join(",");
        let labels = if labels.is_empty() { labels } else { format!("{{{labels}}}") };
        [format!("`{name}{labels}`"), kind, escape(&help)]
    });
    check("metrics", &[("metrics", table(["metric", "type", "description"], rows))]);
}

struct Metric {
    kind: String,
    help: String,
    labels: BTreeSet<String>,
}

/// The metrics on a page in Prometheus's text format that etcd does not have.
fn own_metrics(page: &str) -> BTreeMap<String, Metric> {
    let families = page.split("# HELP ").filter(|family| family.starts_with("holdfast_"));
    let metrics = families.map(|family| {
        let mut lines = family.lines();
        let (name, help) = lines.next().and_then(|it| it.split_once(' ')).expect("a line HELP");
        let kind = lines.next().and_then(|it| it.rsplit(' ').next()).expect("a line TYPE");
        let (_, pairs) = lines.next().expect("a sample").split_once('{').unwrap_or_default();
        let labels = pairs.split("\",").filter_map(|pair| Some(pair.split_once('=')?.0));
        let labels = labels.filter(|label| *label != "le").map(str::to_owned).collect();
        (name.to_owned(), Metric { kind: kind.to_owned(), help: help.to_owned(), labels })
    });
    metrics.collect()
}

fn table<const COLUMNS: usize>(
    titles: [&str; COLUMNS],
    rows: impl Iterator<Item = [String; COLUMNS]>,
) -> String {
    let rows = Vec::from_iter(rows.map(|row| row.join(" | ")));
    assert!(!rows.is_empty(), "there is nothing to list under {titles:?}");
    let lines = [titles.join(" | "), ["---"; COLUMNS].join(" | ")].into_iter().chain(rows);
    lines.map(|line| format!("| {line} |\n")).collect()
}

/// Plain text as the cell of a table.
fn escape(text: &str) -> String {
    let line = Vec::from_iter(text.split_whitespace()).join(" ");
    line.replace('|', "\\|").replace('*', "\\*").replace('<', "\\<")
}

/// Asserts that the page has these lists, and returns its text.
fn check(page: &str, lists: &[(&str, String)]) -> String {
    let path = repository(&format!("docs/reference/{page}.md"));
    let stored = fs::read_to_string(&path).expect("the page exists");
    let mut current = stored.clone();
    for (name, list) in lists {
        let start = format!("<!-- generated: {name} -->\n");
        let (before, rest) = current.split_once(&start).expect("the page marks the list's start");
        let (_, after) = rest.split_once("<!-- end -->").expect("the page marks the list's end");
        current = format!("{before}{start}\n{list}\n<!-- end -->{after}");
    }
    if std::env::var("HOLDFAST_GOLDEN").is_ok_and(|value| value == "record") {
        fs::write(&path, &current).expect("the page is writable");
    } else {
        let difference = current.lines().zip(stored.lines()).find(|(new, old)| new != old);
        assert!(
            current == stored,
            "docs/reference/{page}.md is out of date: run `HOLDFAST_GOLDEN=record cargo test --test reference`\n\
             the first difference, in the code and on the page: {difference:#?}"
        );
    }
    current
}

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// The text of each Rust file below a folder of the repository.
fn sources(folder: &str) -> Vec<String> {
    let (mut paths, mut texts) = (vec![repository(folder)], Vec::new());
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(&path).expect("the folder is readable");
            paths.extend(entries.map(|entry| entry.expect("the folder is readable").path()));
        } else if path.extension().is_some_and(|it| it == "rs") {
            texts.push(fs::read_to_string(&path).expect("a source is text"));
        }
    }
    texts
}
