//! Commands of the program under test that end by themselves.

use std::io::Read;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

pub use holdfast_harness::{Cluster, Exit};

use crate::program::{command, program};

/// A process that was run to its end: how it ended, and what it printed.
#[derive(Debug)]
pub struct Finished {
    pub exit: Exit,
    pub stdout: String,
    pub stderr: String,
}

/// Runs the program under test with these arguments until it ends by itself, or gives `None` after
/// killing it when it is still up at the end of `limit`.
pub async fn run_to_end(dir: &Path, arguments: &[String], limit: Duration) -> Option<Finished> {
    run_program_to_end(program(), dir, arguments, limit).await
}

/// As [`run_to_end`], with another program.
pub async fn run_program_to_end(
    program: &Path,
    dir: &Path,
    arguments: &[String],
    limit: Duration,
) -> Option<Finished> {
    let mut child = command(program)
        .args(arguments)
        .current_dir(dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program runs");
    let drain = |mut from: Box<dyn Read + Send>| {
        std::thread::spawn(move || {
            let mut text = Vec::new();
            from.read_to_end(&mut text).expect("a pipe can be read");
            String::from_utf8_lossy(&text).into_owned()
        })
    };
    let stdout = drain(Box::new(child.stdout.take().expect("piped")));
    let stderr = drain(Box::new(child.stderr.take().expect("piped")));
    let ended = tokio::time::timeout(limit, wait_for(&mut child)).await;
    if ended.is_err() {
        child.kill().expect("a child can be killed");
        child.wait().expect("a child can be waited for");
    }
    let (stdout, stderr) = (stdout.join().expect("no panic"), stderr.join().expect("no panic"));
    ended.ok().map(|status| Finished { exit: status.into(), stdout, stderr })
}

async fn wait_for(child: &mut Child) -> std::process::ExitStatus {
    loop {
        if let Some(status) = child.try_wait().expect("a child can be waited for") {
            return status;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
