//! The harness as a program, for scripts and for tests in other languages.
//!
//! It reads one JSON request a line from standard input, and prints one line in reply: the state of the cluster, or
//! `{"error": TEXT}`. When its input ends, or at SIGTERM, SIGINT or SIGHUP, it kills all members and removes their
//! files. `tests/support/harness/README.md` describes requests and replies.

// Real processes, in real time.
#![allow(clippy::disallowed_methods)]

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use futures::FutureExt;
use holdfast_harness::addresses::Address;
use holdfast_harness::certificates::Authority;
use holdfast_harness::program::program;
use holdfast_harness::{Cluster, Exit};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

/// How long a member may take to stop after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

const ROOT_PASSWORD: &str = "root-password";

#[derive(Deserialize)]
struct Line {
    /// Needed only to run several clusters.
    #[serde(default)]
    cluster: String,
    #[serde(flatten)]
    request: Request,
}

/// A variant without fields has braces, so that unknown fields are refused there too.
#[derive(Deserialize)]
#[serde(tag = "do", rename_all = "lowercase", deny_unknown_fields)]
enum Request {
    Start(Settings),
    End {},
    Add {},
    Leader {},
    Kill { member: usize },
    Stop { member: usize },
    Pause { member: usize },
    Resume { member: usize },
    Spawn { member: usize },
    Restart { member: usize },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    members: std::num::NonZeroUsize,
    #[serde(default)]
    flags: Vec<String>,
    program: Option<PathBuf>,
    #[serde(default)]
    tls: bool,
    #[serde(default)]
    client_certificates: bool,
    #[serde(default)]
    auth: bool,
    /// Starts from `holdfast init`, and adds a user that may use only these prefixes.
    init: Option<Vec<String>>,
}

struct Running {
    cluster: Cluster,
    settings: Settings,
    authority: Option<Authority>,
    /// With TLS these are not the cluster's plain ones.
    endpoints: Vec<String>,
    paused: BTreeSet<usize>,
    /// The restricted user of a cluster from `holdfast init`.
    user: Option<Address>,
}

impl Running {
    async fn start(settings: Settings) -> Running {
        // Members run in a folder of their own.
        let program = match &settings.program {
            Some(path) => std::path::absolute(path).expect("the program has a path"),
            None => program().to_owned(),
        };
        if settings.init.is_some() {
            return Running::init(&program, settings).await;
        }
        let size = settings.members.get();
        let mut running = Running {
            cluster: Cluster::prepare_program(&program, size, &[]),
            authority: (settings.tls || settings.client_certificates).then(Authority::new),
            settings,
            endpoints: Vec::new(),
            paused: BTreeSet::new(),
            user: None,
        };
        running.cluster.extend_deadline(Duration::MAX);
        if let Some(authority) = &running.authority {
            authority.sign("root");
        }
        for member in 0..size {
            running.configure(member);
        }
        running.cluster.start_all().await;
        if running.settings.auth {
            running.cluster.enable_auth(ROOT_PASSWORD).await;
        }
        running
    }

    async fn init(program: &Path, settings: Settings) -> Running {
        let has_switches = settings.tls || settings.client_certificates || settings.auth;
        assert!(!has_switches, "init sets up TLS and users by itself: omit the switches");
        let flags = Vec::from_iter(settings.flags.iter().map(String::as_str));
        let cluster = Cluster::init(program, settings.members.get(), &flags).await;
        cluster.extend_deadline(Duration::MAX);
        let prefixes = Vec::from_iter(settings.init.iter().flatten().map(String::as_str));
        let user = Some(cluster.add_user("app", &prefixes).await.address(0).clone());
        let endpoints = cluster.endpoints();
        Running { cluster, settings, authority: None, endpoints, paused: BTreeSet::new(), user }
    }

    fn configure(&mut self, member: usize) {
        let Running { cluster, settings, authority, endpoints, .. } = self;
        cluster.add_flags(member, &settings.flags.iter().map(String::as_str).collect::<Vec<_>>());
        let Some(authority) = authority else { return endpoints.push(cluster.endpoint(member)) };
        endpoints.push(cluster.serve_tls(member, authority));
        if settings.client_certificates {
            let ca = authority.file("ca");
            cluster.add_flags(member, &["--trusted-ca-file", &ca, "--client-cert-auth"]);
        }
    }

    /// Prepares a member that joins all earlier ones.
    fn add(&mut self) {
        assert!(self.user.is_none(), "the harness cannot add members to a cluster from init");
        let cluster = &mut self.cluster;
        let program = cluster.program(0).to_owned();
        let member = cluster.prepare_another_program(&program, &[]);
        let all: Vec<String> =
            (0..=member).map(|m| format!("{}={}", cluster.name(m), cluster.peer_url(m))).collect();
        let (name, url) = (cluster.name(member).to_owned(), cluster.peer_url(member));
        cluster.add_flags(member, &["--name", &name, "--initial-advertise-peer-urls", &url]);
        cluster.add_flags(member, &["--initial-cluster", &all.join(",")]);
        cluster.add_flags(member, &["--initial-cluster-state", "existing"]);
        self.configure(member);
    }

    fn state(&self) -> Value {
        let cluster = &self.cluster;
        let each = |of: &dyn Fn(usize) -> Value| (0..cluster.size()).map(of).collect::<Value>();
        let mut state = json!({
            "endpoints": self.endpoints,
            "peer_urls": each(&|m| json!(cluster.peer_url(m))),
            "pids": each(&|m| json!(cluster.is_running(m).then(|| cluster.pid(m)))),
            "data_dirs": each(&|m| json!(cluster.data_dir(m))),
            "logs": each(&|m| json!(cluster.log_file(m))),
        });
        if let Some(authority) = &self.authority {
            for (field, file) in [("ca", "ca"), ("cert", "root"), ("key", "root.key")] {
                state[field] = authority.file(file).into();
            }
        }
        if self.settings.auth {
            state["user"] = "root".into();
            state["password"] = ROOT_PASSWORD.into();
        }
        if let Some(user) = &self.user {
            let (name, password) = user.login().expect("it has a login");
            state["ca"] = json!(user.ca());
            state["user"] = name.into();
            state["password"] = password.into();
        }
        state
    }
}

async fn serve(clusters: &mut BTreeMap<String, Running>, line: &str) -> Result<Value, String> {
    let Line { cluster: name, request } = serde_json::from_str(line).map_err(|e| e.to_string())?;
    let Some(running) = clusters.get_mut(&name) else {
        let Request::Start(settings) = request else {
            return Err("the cluster has not been started".to_owned());
        };
        return Ok(clusters.entry(name).or_insert(Running::start(settings).await).state());
    };
    let size = running.cluster.size();
    let known = |member| match member < size {
        true => Ok(member),
        false => Err(format!("there is no member {member}: they are 0 to {}", size - 1)),
    };
    let Running { cluster, paused, .. } = running;
    let mut result = None;
    match request {
        Request::Start(_) => return Err("the cluster has been started already".to_owned()),
        Request::End {} => {
            clusters.remove(&name);
            return Ok(json!({}));
        }
        Request::Add {} => running.add(),
        Request::Leader {} => {
            let responsive: Vec<usize> =
                (0..size).filter(|m| cluster.is_running(*m) && !paused.contains(m)).collect();
            result = Some(("leader", json!(cluster.leader_among(&responsive).await)));
        }
        Request::Kill { member } => {
            cluster.kill(known(member)?);
            paused.remove(&member);
        }
        Request::Stop { member } => {
            cluster.resume(known(member)?);
            paused.remove(&member);
            result = Some(match cluster.terminate(member, STOP_TIMEOUT).await {
                Exit::Code(code) => ("code", json!(code)),
                Exit::Signal(signal) => ("signal", json!(signal)),
            });
        }
        Request::Pause { member } => {
            cluster.pause(known(member)?);
            paused.insert(member);
        }
        Request::Resume { member } => {
            cluster.resume(known(member)?);
            paused.remove(&member);
        }
        Request::Spawn { member } => cluster.spawn(known(member)?),
        Request::Restart { member } => {
            if cluster.is_running(known(member)?) {
                cluster.kill(member);
            }
            paused.remove(&member);
            cluster.restart(member).await;
        }
    }
    let mut state = running.state();
    if let Some((field, value)) = result {
        state[field] = value;
    }
    Ok(state)
}

/// Serves requests until the input ends.
async fn converse() -> std::io::Result<()> {
    // A read of tokio's own standard input would keep the runtime from ending at a signal.
    let (sender, mut lines) = tokio::sync::mpsc::channel(1);
    std::thread::spawn(move || std::io::stdin().lines().try_for_each(|l| sender.blocking_send(l)));
    let mut clusters = BTreeMap::new();
    while let Some(line) = lines.recv().await.transpose()? {
        // The library reports failures as a test does.
        let served = AssertUnwindSafe(serve(&mut clusters, &line)).catch_unwind().await;
        let reply = served.unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            Err(text.or(panic.downcast_ref().copied()).unwrap_or("a panic").to_owned())
        });
        writeln!(std::io::stdout(), "{}", reply.unwrap_or_else(|text| json!({ "error": text })))?;
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    if std::env::args_os().len() > 1 {
        eprintln!(r#"usage: harness, with lines such as {{"do": "start", "members": 3}} as input"#);
        return ExitCode::from(2);
    }
    let [mut terminate, mut interrupt, mut hangup] =
        [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()]
            .map(|kind| signal(kind).expect("these signals can be handled"));
    tokio::select! {
        ended = converse() => if let Err(error) = ended {
            eprintln!("harness: {error}");
            return ExitCode::FAILURE;
        },
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        _ = hangup.recv() => {}
    }
    ExitCode::SUCCESS
}
