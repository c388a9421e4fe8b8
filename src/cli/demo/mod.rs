//! `demo`: a cluster with workers to watch on the page, and commands that make things fail.
//!
//! - [`cluster`]: the members;
//! - [`worker`]: the clients that compete for a lock, a semaphore, an election and a job;
//! - [`processes`]: how all of them end with the demo.

mod cluster;
mod processes;
mod worker;

use std::fmt::Display;
use std::io::{self, Write};
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use clap::Args;
use futures::future::select_all;
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::signal::unix::{SignalKind, signal};

use self::cluster::Cluster;
use self::processes::{Folder, Process};
use super::notice;
use crate::cli::client::endpoints::reason;
use crate::cli::job::signals::{ENDING, set_ignored};

const COMMANDS: &str = "\
Type a letter and Enter:
  k  kill the leader
  p  pause the holder of the lock
  c  crash the holder of the lock, which runs under `holdfast reap` on Linux
  r  restart what was killed, and resume what is paused
  q  quit and remove everything, as Ctrl-C does";

/// How often the demo looks for members that have ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The command line of `demo`. The hidden flags start its children.
#[derive(Debug, Clone, Args)]
#[command(after_help = COMMANDS)]
pub struct Options {
    #[arg(long, hide = true, exclusive = true)]
    keep_folder: bool,
    #[arg(long, hide = true, num_args = 2, value_names = ["NAME", "ENDPOINTS"])]
    worker: Option<Vec<String>>,
}

#[derive(Debug, thiserror::Error)]
enum DemoError {
    #[error("cannot create the folder of the demo: {0}")]
    Folder(io::Error),
    #[error("no free ports were found on 127.0.0.1")]
    NoPorts,
    #[error("the members were not ready within {0:?}")]
    NotReady(Duration),
    #[error("{0}")]
    Member(String),
    #[error("the cluster has no leader now; r restarts the members that are down")]
    NoLeader,
    #[error("{}", reason(.0))]
    Call(#[from] tonic::Status),
    #[error(transparent)]
    Worker(#[from] holdfast_client::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The fields are dropped in this order.
struct Demo {
    workers: Vec<Worker>,
    cluster: Cluster,
    folder: Folder,
}

struct Worker {
    name: String,
    /// `None` until it is started.
    process: Option<Process>,
    is_paused: bool,
}

/// Runs the subcommand `demo` until the user ends it.
pub async fn run(options: Options) -> ExitCode {
    let done = match (options.keep_folder, options.worker.as_deref()) {
        (true, _) => processes::keep_folder().map_err(DemoError::Io),
        (_, Some([name, endpoints])) => {
            worker::run(name, endpoints).await.map_err(DemoError::Worker)
        }
        _ => until_signal().await,
    };
    done.map_or_else(
        |error| {
            notice::print(error);
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

async fn until_signal() -> Result<(), DemoError> {
    let kinds = ENDING.map(SignalKind::from_raw);
    let mut signals = kinds.into_iter().map(signal).collect::<Result<Vec<_>, _>>()?;
    // In the background of a shell, reading the terminal then fails instead of stopping the demo.
    set_ignored(libc::SIGTTIN, true);
    tokio::select! {
        _ = select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv()))) => {}
        done = async { Demo::start().await?.serve().await } => done?,
    }
    say("The demo has ended, and its processes and files are removed.");
    Ok(())
}

/// Prints a line. The demo runs on without a reader.
fn say(text: impl Display) {
    _ = writeln!(io::stdout(), "{text}");
}

impl Demo {
    async fn start() -> Result<Demo, DemoError> {
        let folder = Folder::create().map_err(DemoError::Folder)?;
        say(format_args!("Starting three members in {}", folder.path().display()));
        let cluster = Cluster::start(&folder).await?;
        let workers = worker::names().map(|name| Worker { name, process: None, is_paused: false });
        let mut demo = Demo { workers: workers.collect(), cluster, folder };
        demo.restore()?;
        for member in &demo.cluster.members {
            let id = member.process.as_ref().map_or(0, Process::id);
            say(format_args!("  {}  {}  process {id}", member.name, member.url));
        }
        let url = &demo.cluster.page_member().url;
        say(format_args!(
            "Workers compete for the lock {}, the semaphore {}, the election {} and the job {}.\n\n\
             Open {url}/ui/\n  or run: holdfast locks --endpoints {url}\n\n{COMMANDS}",
            worker::LOCK,
            worker::SEMAPHORE,
            worker::ELECTION,
            worker::JOB,
        ));
        Ok(demo)
    }

    /// Runs the user's commands until one is `q`. The end of the input does not end the demo.
    async fn serve(mut self) -> Result<(), DemoError> {
        let mut lines = BufReader::new(tokio::io::stdin()).split(b'\n');
        let mut has_input = true;
        loop {
            let line = tokio::select! {
                line = lines.next_segment(), if has_input => line.ok().flatten(),
                () = tokio::time::sleep(CHECK_INTERVAL) => {
                    self.cluster.collect_ended(&self.folder).into_iter().for_each(say);
                    continue;
                }
            };
            has_input = line.is_some();
            let done = match line.unwrap_or_default().trim_ascii() {
                b"" => continue,
                b"k" | b"kill" => self.cluster.kill_leader().await,
                b"p" | b"pause" => self.stop_holder(false).await,
                b"c" | b"crash" => self.stop_holder(true).await,
                b"r" | b"restart" | b"resume" => self.restore(),
                b"q" | b"quit" => return Ok(()),
                _ => Ok(COMMANDS.to_owned()),
            };
            say(done.unwrap_or_else(|error| format!("That did not work: {error}")));
        }
    }

    async fn stop_holder(&mut self, is_crash: bool) -> Result<String, DemoError> {
        let holder = self.cluster.holder(worker::LOCK).await?;
        let worker = self.workers.iter_mut().find(|it| Some(&it.name) == holder.as_ref());
        let Some(Worker { name, process: Some(process), is_paused }) = worker else {
            return Ok(format!("No worker holds {} now.", worker::LOCK));
        };
        if is_crash {
            // Only `reap` survives this signal. A paused worker must run to receive it.
            process.signal(Signal::USR1);
            process.signal(Signal::CONT);
            return Ok(format!(
                "Crashed {name}. The next worker need not wait for its lease to expire. Then type r."
            ));
        }
        process.signal(Signal::STOP);
        *is_paused = true;
        Ok(format!(
            "Paused {name}. Its lease ends within {:?}, and the next worker gets the lock. Then type r.",
            worker::TTL
        ))
    }

    /// Starts the members and workers that do not run, and resumes paused workers.
    fn restore(&mut self) -> Result<String, DemoError> {
        while self.cluster.collect_ended(&self.folder).is_some() {}
        let mut restored = self.cluster.start_missing(&self.folder)?;
        let urls: Vec<&str> = self.cluster.members.iter().map(|member| &*member.url).collect();
        for Worker { name, process, is_paused } in &mut self.workers {
            process.take_if(|process| process.exit_status().is_some());
            match process {
                Some(process) if *is_paused => process.signal(Signal::CONT),
                Some(_) => continue,
                None => {
                    let program = std::env::current_exe()?.to_string_lossy().into_owned();
                    let urls = urls.join(",");
                    let reap = ["reap", name, "--endpoints", &urls, "--", &program];
                    let is_reaped = cfg!(target_os = "linux") && name.starts_with(worker::LOCK);
                    let words = reap
                        .into_iter()
                        .filter(|_| is_reaped)
                        .chain(["demo", "--worker", name, &urls]);
                    let arguments = Vec::from_iter(words.map(str::to_owned));
                    *process = Some(self.folder.spawn(&arguments, Stdio::inherit())?);
                }
            }
            *is_paused = false;
            restored.push(name.clone());
        }
        Ok(match restored.is_empty() {
            true => "Everything runs.".to_owned(),
            false => format!("Running again: {}.", restored.join(", ")),
        })
    }
}
