//! Workers in Python, Go and Rust on the shards of one group, and beside HTTP callers and `etcdctl lock`.
//!
//! `tests/clients/workers.py` runs them. Their notes and their rules are those of [`super::command`].

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use holdfast_e2e::addresses::Addresses;

use crate::record::Line;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../clients/workers.py");

pub struct Workers {
    script: Child,
    notes: PathBuf,
}

impl Workers {
    /// Needs the drivers and the Python that `.ci/run faults` puts into the target directory.
    pub fn start(cluster: &Addresses, dir: &Path, seed: u64) -> io::Result<Workers> {
        let (notes, log) = (dir.join("jobs.txt"), File::create(dir.join("workers.log"))?);
        let target = std::env::current_exe()?.with_file_name("..");
        let mut command = Command::new(target.join("clients/venv/bin/python"));
        command.args([SCRIPT, &cluster.endpoints().join(",")]).arg(&notes).arg(seed.to_string());
        command.env("PYTHONPYCACHEPREFIX", target.join("clients/cache/python"));
        command.env_remove("PYTHONDONTWRITEBYTECODE").env("CARGO_TARGET_DIR", target);
        let script = command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log).spawn()?;
        Ok(Workers { script, notes })
    }

    pub async fn stop(self) -> Vec<Line> {
        let Workers { mut script, notes } = self;
        // Waiting closes its input.
        match tokio::task::spawn_blocking(move || script.wait()).await {
            Ok(Ok(status)) if status.success() => super::command::read_jobs(&notes),
            failure => vec![Line::Failed { what: format!("see workers.log: {failure:?}") }],
        }
    }
}
