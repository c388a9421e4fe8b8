//! The workloads of the libraries for Python, Go and Rust, which scripts in `tests/clients` run.
//!
//! `workload.py` there describes what a script reports. Its jobs have the notes and the rules of [`super::command`].

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex};

use holdfast_e2e::addresses::Addresses;
use holdfast_rules::tenures::Tenure;
use tokio::task::{block_in_place, spawn_blocking};

use super::command::{monotonic_origin, read_jobs};
use super::once::{Attempt, Caller};
use crate::record::Line;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../clients");
/// All keys of the scripts are under this prefix.
pub const PREFIX: &str = "app/";

pub struct Workers {
    script: Child,
    reports: Arc<Mutex<BufReader<ChildStdout>>>,
    notes: PathBuf,
}

impl Workers {
    /// Waits until the clients of `script` have started. Needs the drivers and the Python that `.ci/run faults` puts
    /// into the target directory.
    pub fn start(
        script: &str,
        cluster: &Addresses,
        variables: &[(&'static str, String)],
        dir: &Path,
        seed: u64,
    ) -> io::Result<Workers> {
        let (notes, log) = (dir.join("jobs.txt"), File::create(dir.join("workers.log"))?);
        let target = std::env::current_exe()?.with_file_name("..");
        let mut command = Command::new(target.join("clients/venv/bin/python"));
        command.arg(Path::new(SCRIPTS).join(script)).arg(cluster.endpoints().join(","));
        command.arg(&notes).arg(seed.to_string());
        let access = cluster.address(0).variables();
        command.args(access.iter().chain(variables).map(|(name, value)| format!("{name}={value}")));
        command.env("PYTHONPYCACHEPREFIX", target.join("clients/cache/python"));
        command.env_remove("PYTHONDONTWRITEBYTECODE").env("CARGO_TARGET_DIR", target);
        let mut script =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log).spawn()?;
        let mut reports = BufReader::new(script.stdout.take().expect("it is piped"));
        if block_in_place(|| reports.read_line(&mut String::new()))? == 0 {
            return Err(io::Error::other(format!("see workers.log: {}", script.wait()?)));
        }
        Ok(Workers { script, reports: Arc::new(Mutex::new(reports)), notes })
    }

    /// Sends a line to the script, and returns its answer.
    pub async fn order(&mut self, order: &str) -> Result<String, String> {
        let failure =
            |reason: &dyn std::fmt::Debug| format!("see workers.log: {order}: {reason:?}");
        let input = self.script.stdin.as_mut().expect("it is piped");
        writeln!(input, "{order}").map_err(|error| failure(&error))?;
        let reports = self.reports.clone();
        let answer =
            spawn_blocking(move || (&mut *reports.lock().expect("not poisoned")).lines().next());
        match answer.await {
            Ok(Some(Ok(answer))) => Ok(answer),
            other => Err(failure(&other)),
        }
    }

    pub async fn stop(self) -> Vec<Line> {
        match spawn_blocking(|| self.finish()).await {
            Ok(Ok(lines)) => lines,
            failure => vec![Line::Failed { what: format!("see workers.log: {failure:?}") }],
        }
    }

    fn finish(mut self) -> io::Result<Vec<Line>> {
        drop(self.script.stdin.take());
        let reports = io::read_to_string(&mut *self.reports.lock().expect("not poisoned"))?;
        let status = self.script.wait()?;
        if !status.success() {
            return Err(io::Error::other(status.to_string()));
        }
        let mut lines = read_jobs(&self.notes);
        let origin = monotonic_origin();
        for report in reports.lines() {
            let mut line = serde_json::from_str(report)?;
            if let Line::Tenure(Tenure { began, ended, .. })
            | Line::Once(Caller { attempt: Some(Attempt { began, ended, .. }), .. }) = &mut line
            {
                *began -= origin;
                *ended -= origin;
            }
            if let Line::Company(entry) = &mut line {
                entry.count_from(origin);
            }
            lines.push(line);
        }
        Ok(lines)
    }
}
