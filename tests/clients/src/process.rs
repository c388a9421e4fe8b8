//! Clusters of real processes: started, killed, restarted, and cleaned up.
//!
//! Every member listens on ports of its own on 127.0.0.1, keeps its data in a temporary directory,
//! and writes what it prints to a file there. A test that fails gets the end of each of these files
//! printed; one that passes leaves nothing behind.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::ops::Deref;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::addresses::Addresses;
use crate::check::{AFTER_ELECTION, SOON, within};
use crate::ports::Port;
use crate::program::{command, program};
use crate::strace;

/// How many members may run at once in one test process. More would make elections late on a
/// machine of two cores, which is not what these tests look for.
const MAX_RUNNING_MEMBERS: usize = 4;

/// How much of each member's output a failing test prints.
const LOG_LINES: usize = 30;

/// How long a cluster may live before its members are killed, so that a call without a deadline of
/// its own fails instead of hanging. See [`Cluster::extend_deadline`].
const MAX_LIFETIME: Duration = Duration::from_secs(120);

/// How a process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    Code(i32),
    Signal(i32),
}

/// One to many members, each a process of its own.
///
/// Dropping it kills the members and removes their data.
#[derive(Debug)]
pub struct Cluster {
    addresses: Addresses,
    members: Vec<Member>,
    dir: TempDir,
    watchdog: Watchdog,
    _permit: MemberPermit,
}

#[derive(Debug)]
struct Member {
    name: String,
    program: PathBuf,
    client: Port,
    peer: Port,
    arguments: Vec<String>,
    /// Additional environment variables.
    environment: Vec<(String, String)>,
    log: PathBuf,
    child: Option<Child>,
}

impl Cluster {
    /// Starts `size` members and waits until each of them serves linearizable reads.
    pub async fn start(size: usize) -> Cluster {
        Cluster::start_with(size, &[]).await
    }

    /// Starts a cluster of one member, and returns it with a client.
    pub async fn single() -> (Cluster, etcd_client::Client) {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0).await;
        (cluster, client)
    }

    /// As [`Cluster::start`], with further flags for each member.
    pub async fn start_with(size: usize, flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::prepare(size, flags);
        cluster.start_all().await;
        cluster
    }

    /// Starts all members and waits until each of them serves linearizable reads.
    pub async fn start_all(&mut self) {
        for member in 0..self.size() {
            self.spawn(member);
        }
        for member in 0..self.size() {
            self.wait_until_serving(member).await;
        }
    }

    /// Chooses ports, directories and flags, and starts nothing.
    pub fn prepare(size: usize, flags: &[&str]) -> Cluster {
        let permit = MemberPermit::take(size);
        let dir =
            TempDir::with_prefix("holdfast-test-").expect("a temporary directory can be made");
        let names: Vec<String> = (1..=size).map(|n| format!("m{n}")).collect();
        let ports: Vec<(Port, Port)> =
            names.iter().map(|_| (Port::reserve(), Port::reserve())).collect();
        let cluster_flag = names
            .iter()
            .zip(&ports)
            .map(|(name, (_, peer))| format!("{name}=http://127.0.0.1:{}", peer.number()))
            .collect::<Vec<_>>()
            .join(",");
        let token = dir.path().file_name().expect("it has a name").to_string_lossy().into_owned();
        let members: Vec<Member> = names
            .into_iter()
            .zip(ports)
            .map(|(name, (client, peer))| {
                let data = dir.path().join(&name);
                let client_url = client.url();
                let peer_url = peer.url();
                let mut arguments = Vec::new();
                for (flag, value) in [
                    ("name", name.as_str()),
                    ("data-dir", &data.to_string_lossy()),
                    ("listen-client-urls", &client_url),
                    ("advertise-client-urls", &client_url),
                    ("listen-peer-urls", &peer_url),
                    ("initial-advertise-peer-urls", &peer_url),
                    ("initial-cluster", &cluster_flag),
                    ("initial-cluster-token", &token),
                    ("initial-cluster-state", "new"),
                ] {
                    arguments.extend([format!("--{flag}"), value.to_owned()]);
                }
                arguments.extend(flags.iter().map(|f| (*f).to_owned()));
                let log = dir.path().join(format!("{name}.log"));
                let (program, environment) = (program().to_owned(), Vec::new());
                Member { name, program, client, peer, arguments, environment, log, child: None }
            })
            .collect();
        let url = |member: &Member| member.client.url();
        let addresses = Addresses::new(members.iter().map(url).collect());
        let watchdog = Watchdog::start();
        Cluster { addresses, members, dir, watchdog, _permit: permit }
    }

    /// Chooses ports and a directory for one more member, and starts nothing.
    /// [`Cluster::set_environment`] sets its name and initial cluster.
    pub fn prepare_another(&mut self, flags: &[&str]) -> usize {
        let name = format!("m{}", self.members.len() + 1);
        let (client, peer) = (Port::reserve(), Port::reserve());
        let client_url = client.url();
        let peer_url = peer.url();
        let data = self.dir.path().join(&name);
        let mut arguments = Vec::new();
        for (flag, value) in [
            ("data-dir", &*data.to_string_lossy()),
            ("listen-client-urls", &client_url),
            ("advertise-client-urls", &client_url),
            ("listen-peer-urls", &peer_url),
        ] {
            arguments.extend([format!("--{flag}"), value.to_owned()]);
        }
        arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let log = self.dir.path().join(format!("{name}.log"));
        self.members.push(Member {
            name,
            program: program().to_owned(),
            client,
            peer,
            arguments,
            environment: Vec::new(),
            log,
            child: None,
        });
        self.addresses.push(client_url);
        self.members.len() - 1
    }

    /// Starts `member` with these variables from now on, such as `etcdctl member add` prints.
    pub fn set_environment(&mut self, member: usize, variables: Vec<(String, String)>) {
        self.members[member].environment = variables;
    }

    /// Makes this the program that a member runs from its next start on.
    pub fn set_program(&mut self, member: usize, program: &Path) {
        self.members[member].program = program.to_owned();
    }

    /// The program that a member runs.
    pub fn program(&self, member: usize) -> &Path {
        &self.members[member].program
    }

    /// Gives a member that is down another value for a flag.
    pub fn set_flag(&mut self, member: usize, flag: &str, value: &str) {
        let arguments = &mut self.members[member].arguments;
        let at = arguments.iter().position(|argument| argument == flag).expect("it has the flag");
        arguments[at + 1] = value.to_owned();
    }

    /// The name a member is given, and the last part of its data directory.
    pub fn name(&self, member: usize) -> &str {
        &self.members[member].name
    }

    /// Waits until a member's process exits by itself, and returns its status.
    pub async fn wait_for_exit(&mut self, member: usize, limit: Duration) -> Exit {
        let what = format!("{} ends by itself", self.members[member].name);
        within(limit, &what, async {
            while self.is_running(member) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
        let mut child = self.members[member].child.take().expect("it has been started");
        exit_of(child.wait().expect("a child can be waited for"))
    }

    /// What a member has printed so far.
    pub fn log(&self, member: usize) -> String {
        std::fs::read_to_string(&self.members[member].log).unwrap_or_default()
    }

    /// Lets the cluster live this long from now, for a test that takes longer than two minutes.
    pub fn extend_deadline(&self, time: Duration) {
        self.watchdog.postpone(time);
    }

    /// The port that a member serves clients on.
    pub fn client_port(&self, member: usize) -> u16 {
        self.members[member].client.number()
    }

    /// The port that a member serves other members on.
    pub fn peer_port(&self, member: usize) -> u16 {
        self.members[member].peer.number()
    }

    /// The flags a member is started with, for a test that starts another process much like it.
    pub fn arguments(&self, member: usize) -> &[String] {
        &self.members[member].arguments
    }

    /// The flags that identify a member, which `restore` and `import` also take.
    pub fn identity(&self, member: usize) -> Vec<String> {
        let wanted = [
            "--name",
            "--data-dir",
            "--initial-cluster",
            "--initial-cluster-token",
            "--initial-advertise-peer-urls",
        ];
        let pairs = self.arguments(member).chunks(2);
        pairs.filter(|pair| wanted.contains(&pair[0].as_str())).flatten().cloned().collect()
    }

    /// A directory that goes away with the cluster.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Where a member keeps its data.
    pub fn data_dir(&self, member: usize) -> PathBuf {
        self.dir.path().join(&self.members[member].name)
    }

    /// The process of a member.
    ///
    /// # Panics
    ///
    /// If it is down.
    pub fn pid(&self, member: usize) -> u32 {
        self.members[member].child.as_ref().expect("the member runs").id()
    }

    /// Whether a member's process is running.
    pub fn is_running(&mut self, member: usize) -> bool {
        let Some(child) = self.members[member].child.as_mut() else { return false };
        let runs = child.try_wait().expect("a child can be waited for").is_none();
        if !runs {
            self.watchdog.release(child);
        }
        runs
    }

    /// Starts a member's process and does not wait for anything.
    pub fn spawn(&mut self, member: usize) {
        self.spawn_with(member, &[]);
    }

    /// As [`Cluster::spawn`], with these variables in its environment.
    pub fn spawn_with(&mut self, member: usize, environment: &[(&str, &OsStr)]) {
        let mut command = command(&self.members[member].program);
        command.envs(environment.iter().copied());
        self.spawn_by(command, member);
    }

    /// As [`Cluster::spawn`], and records in `file` what it does to files.
    pub fn spawn_recorded(&mut self, member: usize, file: &Path) {
        self.spawn_by(strace::command(file), member);
    }

    fn spawn_by(&mut self, mut command: Command, member: usize) {
        let m = &mut self.members[member];
        assert!(m.child.is_none(), "{} runs already", m.name);
        let log =
            File::options().create(true).append(true).open(&m.log).expect("a log can be made");
        let child = command
            .args(&m.arguments)
            .envs(m.environment.iter().map(|(name, value)| (name, value)))
            .current_dir(self.dir.path())
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a file handle can be copied"))
            .stderr(log)
            .spawn()
            .unwrap_or_else(|e| panic!("cannot run {}: {e}", m.program.display()));
        self.watchdog.guard(Pid::from_child(&child));
        m.child = Some(child);
    }

    /// Waits until a member answers a linearizable read, which takes a leader and a quorum.
    ///
    /// # Panics
    ///
    /// If its process ends instead, or it takes too long.
    pub async fn wait_until_serving(&mut self, member: usize) {
        let serves = self.serves_or_exits(member).await;
        assert!(serves, "{} ended at start", self.members[member].name);
    }

    /// As [`Cluster::wait_until_serving`], but returns false if the process exits instead.
    pub async fn serves_or_exits(&mut self, member: usize) -> bool {
        let what = format!("{} serves linearizable reads", self.members[member].name);
        let serves = within(AFTER_ELECTION + SOON, &what, async {
            loop {
                if !self.is_running(member) {
                    return false;
                }
                if self.serves(member).await {
                    return true;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
        if !serves {
            self.members[member].child = None;
        }
        serves
    }

    /// Kills a member with SIGKILL and waits until its process is gone.
    pub fn kill(&mut self, member: usize) {
        let mut child = self.members[member].child.take().expect("the member runs");
        self.watchdog.release(&child);
        child.kill().expect("a child can be killed");
        child.wait().expect("a child can be waited for");
    }

    /// Kills all members that run, all of them before waiting for any.
    pub fn kill_all(&mut self) {
        let mut children: Vec<Child> =
            self.members.iter_mut().filter_map(|m| m.child.take()).collect();
        for child in &mut children {
            self.watchdog.release(child);
            child.kill().expect("a child can be killed");
        }
        for child in &mut children {
            child.wait().expect("a child can be waited for");
        }
    }

    /// Starts a killed member again on its data, and waits until it serves.
    pub async fn restart(&mut self, member: usize) {
        self.spawn(member);
        self.wait_until_serving(member).await;
    }

    /// Pauses a member with SIGSTOP.
    pub fn pause(&self, member: usize) {
        self.signal(member, Signal::STOP);
    }

    /// Resumes a paused member.
    pub fn resume(&self, member: usize) {
        self.signal(member, Signal::CONT);
    }

    fn signal(&self, member: usize, signal: Signal) {
        let child = self.members[member].child.as_ref().expect("the member runs");
        kill_process(Pid::from_child(child), signal).expect("a child can be signalled");
    }

    /// Sends SIGTERM to a member, and waits up to `limit` for its exit status.
    pub async fn terminate(&mut self, member: usize, limit: Duration) -> Exit {
        let mut child = self.members[member].child.take().expect("the member runs");
        let pid = Pid::from_child(&child);
        self.watchdog.release(&child);
        kill_process(pid, Signal::TERM).expect("a child can be signalled");
        let exited = tokio::time::timeout(limit, wait_for(&mut child)).await;
        match exited {
            Ok(status) => exit_of(status),
            Err(_) => {
                self.members[member].child = Some(child);
                panic!("{} did not end within {limit:?} of SIGTERM", self.members[member].name);
            }
        }
    }

    /// The member that leads, once all running members agree on one that runs.
    pub async fn leader(&mut self) -> usize {
        let running: Vec<usize> = (0..self.size()).filter(|m| self.is_running(*m)).collect();
        self.addresses.leader_among(&running).await
    }

    fn print_logs(&self) {
        for member in &self.members {
            let text = std::fs::read_to_string(&member.log).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            eprintln!("--- last log lines of {}:", member.name);
            for line in &lines[lines.len().saturating_sub(LOG_LINES)..] {
                eprintln!("{line}");
            }
        }
    }
}

impl Deref for Cluster {
    type Target = Addresses;

    fn deref(&self) -> &Addresses {
        &self.addresses
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill_all();
        if std::thread::panicking() {
            self.print_logs();
        }
    }
}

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
    ended.ok().map(|status| Finished { exit: exit_of(status), stdout, stderr })
}

async fn wait_for(child: &mut Child) -> std::process::ExitStatus {
    loop {
        if let Some(status) = child.try_wait().expect("a child can be waited for") {
            return status;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn exit_of(status: std::process::ExitStatus) -> Exit {
    match (status.code(), status.signal()) {
        (Some(code), _) => Exit::Code(code),
        (None, Some(signal)) => Exit::Signal(signal),
        (None, None) => unreachable!("a process that ended has a code or a signal"),
    }
}

/// Kills the registered processes at a deadline.
#[derive(Debug)]
struct Watchdog {
    guarded: Arc<Mutex<Vec<Pid>>>,
    postpone: Sender<Duration>,
}

impl Watchdog {
    fn start() -> Watchdog {
        let guarded = Arc::new(Mutex::new(Vec::new()));
        let (postpone, times) = channel::<Duration>();
        let watched: Arc<Mutex<Vec<Pid>>> = guarded.clone();
        std::thread::spawn(move || {
            let mut left = MAX_LIFETIME;
            loop {
                match times.recv_timeout(left) {
                    Ok(time) => left = time,
                    Err(RecvTimeoutError::Disconnected) => return,
                    Err(RecvTimeoutError::Timeout) => break,
                }
            }
            eprintln!("the test takes too long: killing its members");
            for pid in watched.lock().expect("not poisoned").drain(..) {
                // A child is not reaped before it is released, so the pid is still its own.
                kill_process(pid, Signal::KILL).expect("a child can be signalled");
            }
        });
        Watchdog { guarded, postpone }
    }

    fn guard(&self, pid: Pid) {
        self.guarded.lock().expect("not poisoned").push(pid);
    }

    /// Call this before reaping a child: afterwards its pid may be reused.
    fn release(&self, child: &Child) {
        let pid = Pid::from_child(child);
        self.guarded.lock().expect("not poisoned").retain(|p| *p != pid);
    }

    fn postpone(&self, time: Duration) {
        // The send fails if the watchdog has already fired.
        let _ = self.postpone.send(time);
    }
}

/// A permit to run some members, returned on drop.
#[derive(Debug)]
struct MemberPermit(usize);

static RUNNING: Mutex<usize> = Mutex::new(0);
static FREED: Condvar = Condvar::new();

impl MemberPermit {
    /// Waits until `wanted` more members may run, or until none runs at all.
    ///
    /// This blocks the thread: each test has one of its own.
    fn take(wanted: usize) -> MemberPermit {
        let running = RUNNING.lock().expect("not poisoned");
        let mut running = FREED
            .wait_while(running, |running| *running > 0 && *running + wanted > MAX_RUNNING_MEMBERS)
            .expect("not poisoned");
        *running += wanted;
        MemberPermit(wanted)
    }
}

impl Drop for MemberPermit {
    fn drop(&mut self) {
        *RUNNING.lock().expect("not poisoned") -= self.0;
        FREED.notify_all();
    }
}
