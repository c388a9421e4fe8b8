//! Clusters of real processes: started, killed, restarted, and cleaned up.
//!
//! Every member listens on ports of its own on 127.0.0.1, keeps its data in a temporary directory,
//! and writes what it prints to a file there. A test that fails gets the end of each of these files
//! printed; one that passes leaves nothing behind.

use std::ffi::OsStr;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use rustix::process::Signal;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::addresses::{Addresses, lazy_channel};
use crate::certificates::Authority;
use crate::init::Init;
use crate::limits::{MemberPermit, Watchdog};
use crate::ports::Port;
use crate::process::{Exit, Process, read_log};
use crate::program::{command, program};
use crate::wait::{AFTER_ELECTION, SOON, patiently};

/// How much of each member's output a failing test prints.
const LOG_LINES: usize = 30;

/// One to many members, each a process of its own.
///
/// Dropping it kills the members and removes their data.
#[derive(Debug)]
pub struct Cluster {
    addresses: Addresses,
    members: Vec<Member>,
    dir: TempDir,
    watchdog: Watchdog,
    permit: Option<MemberPermit>,
}

#[derive(Debug)]
struct Member {
    name: String,
    program: PathBuf,
    client: Port,
    peer: Port,
    tls: Option<Port>,
    arguments: Vec<String>,
    /// Additional environment variables.
    environment: Vec<(String, String)>,
    channel: OnceLock<Channel>,
    process: Option<Process>,
}

impl Cluster {
    /// Starts `size` members and waits until each of them serves linearizable reads.
    pub async fn start(size: usize) -> Cluster {
        Cluster::start_with(size, &[]).await
    }

    /// Starts a cluster of one member, and returns it with a client.
    #[cfg(feature = "etcd-client")]
    pub async fn single() -> (Cluster, etcd_client::Client) {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0).await;
        (cluster, client)
    }

    /// As [`Cluster::start`], with further flags for each member.
    pub async fn start_with(size: usize, flags: &[&str]) -> Cluster {
        Cluster::start_program(program(), size, flags).await
    }

    /// As [`Cluster::start_with`], with another program: a release, or etcd.
    pub async fn start_program(program: &Path, size: usize, flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::prepare_program(program, size, flags);
        cluster.start_all().await;
        cluster
    }

    /// Starts the cluster that the manual recommends, from `holdfast init`. Its [`Addresses`] log in as root.
    pub async fn init(program: &Path, size: usize, flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::prepare_init(program, size, flags);
        cluster.start_all().await;
        cluster
    }

    /// As [`Cluster::init`], but starts nothing.
    pub fn prepare_init(program: &Path, size: usize, flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::prepare_program(program, size, &[]);
        let place = |it: &Member| format!("{}=127.0.0.1:{}", it.name, it.client.number());
        let init =
            Init::run(program, cluster.dir().join("init"), cluster.members.iter().map(place));
        cluster.addresses = init.addresses();
        for member in 0..size {
            cluster.members[member].arguments =
                init.flags(cluster.name(member), &cluster.data_dir(member));
            cluster.add_flags(member, flags);
        }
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
        Cluster::prepare_program(program(), size, flags)
    }

    /// As [`Cluster::prepare`], with another program.
    pub fn prepare_program(program: &Path, size: usize, flags: &[&str]) -> Cluster {
        let mut cluster = Cluster {
            permit: Some(MemberPermit::take(size)),
            addresses: Addresses::new(Vec::new()),
            members: Vec::new(),
            dir: TempDir::with_prefix("holdfast-test-").expect("a temporary directory can be made"),
            watchdog: Watchdog::start(),
        };
        for _ in 0..size {
            cluster.push(program);
        }
        let founders: Vec<_> =
            cluster.members.iter().map(|member| (member.name.clone(), member.peer.url())).collect();
        let token =
            cluster.dir().file_name().expect("it has a name").to_string_lossy().into_owned();
        for member in 0..size {
            let (url, data_dir) = (cluster.endpoint(member), cluster.data_dir(member));
            cluster.members[member].arguments =
                founder_flags(&founders, member, &url, &data_dir, &token);
            cluster.add_flags(member, flags);
        }
        cluster
    }

    /// Chooses ports and a directory for one more member, and starts nothing. Its name and initial cluster come from
    /// `flags` or from [`Cluster::set_environment`].
    pub fn prepare_another(&mut self, flags: &[&str]) -> usize {
        self.prepare_another_program(program(), flags)
    }

    /// As [`Cluster::prepare_another`], with another program.
    pub fn prepare_another_program(&mut self, program: &Path, flags: &[&str]) -> usize {
        let member = self.push(program);
        self.members[member].arguments =
            place_flags(&self.data_dir(member), &self.endpoint(member), &self.peer_url(member));
        self.add_flags(member, flags);
        member
    }

    fn push(&mut self, program: &Path) -> usize {
        let (client, peer) = Port::reserve_pair();
        self.addresses.push(client.url());
        self.members.push(Member {
            name: format!("m{}", self.members.len() + 1),
            program: program.to_owned(),
            client,
            peer,
            tls: None,
            arguments: Vec::new(),
            environment: Vec::new(),
            channel: OnceLock::new(),
            process: None,
        });
        self.members.len() - 1
    }

    /// Gives a member further flags from its next start on.
    pub fn add_flags(&mut self, member: usize, flags: &[&str]) {
        self.members[member].arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
    }

    /// Makes the other founders reach `member` at `url`, such as that of a proxy. Call it before the first start.
    pub fn advertise_peer(&mut self, member: usize, url: &str) {
        let name = self.name(member);
        let (old, new) = (format!("{name}={}", self.peer_url(member)), format!("{name}={url}"));
        for argument in self.members.iter_mut().flat_map(|member| &mut member.arguments) {
            *argument = argument.replace(&old, &new);
        }
        self.set_flag(member, "--initial-advertise-peer-urls", url);
    }

    /// Makes a member serve and advertise an HTTPS URL from its next start on, and returns it. The member keeps its
    /// plain [`Addresses::endpoint`], through which the harness observes it.
    pub fn serve_tls(&mut self, member: usize, authority: &Authority) -> String {
        let port = self.members[member].tls.insert(Port::reserve());
        let url = format!("https://127.0.0.1:{}", port.number());
        self.set_flag(member, "--listen-client-urls", &format!("{url},{}", self.endpoint(member)));
        self.set_flag(member, "--advertise-client-urls", &url);
        let name = self.name(member);
        authority.sign(name);
        let (certificate, key) = (authority.file(name), authority.file(&format!("{name}.key")));
        self.add_flags(member, &["--cert-file", &certificate, "--key-file", &key]);
        url
    }

    /// A connection to a member, which all callers share. It belongs to the runtime of the first call.
    pub fn channel(&self, member: usize) -> Channel {
        self.members[member].channel.get_or_init(|| lazy_channel(&self.endpoint(member))).clone()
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
        let what = format!("{} ends", self.members[member].name);
        let exit = || async { self.process(member).exit() };
        let exit = patiently(&[self.pid(member)], limit, &what, exit).await;
        self.members[member].process = None;
        exit
    }

    /// What a member has printed so far.
    pub fn log(&self, member: usize) -> String {
        read_log(&self.log_file(member))
    }

    /// Waits until a member has printed `text`. A thread of its own writes its log, so an answer can overtake its line.
    pub async fn wait_for_log(&self, member: usize, text: &str) {
        let printed = || async { self.log(member).contains(text).then_some(()) };
        let what = format!("member {member} logs {text:?}");
        patiently(&self.pids(), AFTER_ELECTION, &what, printed).await;
    }

    /// The file that a member prints to.
    pub fn log_file(&self, member: usize) -> PathBuf {
        self.dir().join(format!("{}.log", self.name(member)))
    }

    /// Lets the cluster live this long from now, for a test that takes longer than two minutes.
    pub fn extend_deadline(&self, time: Duration) {
        self.watchdog.postpone(time);
    }

    /// Lets other tests start their clusters while this one runs, for a long test that tolerates a busy machine.
    pub fn share_machine(&mut self) {
        self.permit = None;
    }

    /// The port that a member serves clients on.
    pub fn client_port(&self, member: usize) -> u16 {
        self.members[member].client.number()
    }

    /// The port that a member serves other members on.
    pub fn peer_port(&self, member: usize) -> u16 {
        self.members[member].peer.number()
    }

    /// The URL that a member serves other members on.
    pub fn peer_url(&self, member: usize) -> String {
        let scheme = if self.address(member).ca().is_some() { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{}", self.peer_port(member))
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
        self.process(member).pid()
    }

    fn pids(&self) -> Vec<u32> {
        self.members.iter().filter_map(|it| it.process.as_ref()).map(Process::pid).collect()
    }

    fn process(&self, member: usize) -> &Process {
        let Member { name, process, .. } = &self.members[member];
        process.as_ref().unwrap_or_else(|| panic!("{name} does not run"))
    }

    /// Whether a member's process is running.
    pub fn is_running(&self, member: usize) -> bool {
        self.members[member].process.as_ref().is_some_and(|process| process.exit().is_none())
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

    /// As [`Cluster::spawn`], by appending the member's flags to `command`, whose process must become the member.
    pub fn spawn_by(&mut self, mut command: Command, member: usize) {
        assert!(!self.is_running(member), "{} runs already", self.name(member));
        let Member { arguments, environment, program, .. } = &self.members[member];
        command.args(arguments).envs(environment.iter().cloned()).current_dir(self.dir());
        let process = Process::spawn(command, &self.log_file(member))
            .unwrap_or_else(|error| panic!("cannot run {}: {error}", program.display()));
        self.watchdog.guard(&process);
        self.members[member].process = Some(process);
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
        patiently(&self.pids(), AFTER_ELECTION + SOON, &what, || async {
            if self.is_running(member) {
                self.serves(member).await.then_some(true)
            } else {
                Some(false)
            }
        })
        .await
    }

    /// Kills a member with SIGKILL and waits until its process is gone.
    ///
    /// # Panics
    ///
    /// If it has ended by itself, so that the kill would hide a crash.
    pub fn kill(&mut self, member: usize) {
        assert_eq!(self.process(member).exit(), None, "member {member} has ended before its kill");
        self.kill_unless_ended(member);
    }

    /// As [`Cluster::kill`], for a member that has a reason to end by itself.
    pub fn kill_unless_ended(&mut self, member: usize) {
        self.process(member).signal(Signal::KILL);
        self.members[member].process = None;
    }

    /// Kills all members that run, all of them before waiting for any.
    pub fn kill_all(&mut self) {
        let processes: Vec<Process> =
            self.members.iter_mut().filter_map(|member| member.process.take()).collect();
        for process in &processes {
            process.signal(Signal::KILL);
        }
    }

    /// Starts a killed member again on its data, and waits until it serves.
    pub async fn restart(&mut self, member: usize) {
        self.spawn(member);
        self.wait_until_serving(member).await;
    }

    /// Pauses a member with SIGSTOP.
    pub fn pause(&self, member: usize) {
        assert_eq!(self.process(member).exit(), None, "member {member} has ended before its pause");
        self.process(member).signal(Signal::STOP);
    }

    /// Resumes a paused member.
    pub fn resume(&self, member: usize) {
        self.process(member).signal(Signal::CONT);
    }

    /// Sends SIGTERM to a member, and waits up to `limit` for its exit status.
    pub async fn terminate(&mut self, member: usize, limit: Duration) -> Exit {
        self.process(member).signal(Signal::TERM);
        self.wait_for_exit(member, limit).await
    }

    /// The member that leads, once all running members agree on one that runs.
    pub async fn leader(&mut self) -> usize {
        let running: Vec<usize> = (0..self.size()).filter(|m| self.is_running(*m)).collect();
        let agreed = || self.addresses.agreed_leader(&running);
        patiently(&self.pids(), AFTER_ELECTION, "a leader all members agree on", agreed).await
    }

    fn print_logs(&self) {
        for member in 0..self.size() {
            let text = self.log(member);
            let lines: Vec<&str> = text.lines().collect();
            eprintln!("--- last log lines of {}:", self.name(member));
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

/// The flags of a member that founds a cluster, each followed by its value. `founders` has the name and the peer URL
/// of each.
pub fn founder_flags(
    founders: &[(String, String)],
    member: usize,
    client_url: &str,
    data_dir: &Path,
    token: &str,
) -> Vec<String> {
    let (name, peer_url) = &founders[member];
    let cluster: Vec<String> = founders.iter().map(|(name, url)| format!("{name}={url}")).collect();
    let mut flags = place_flags(data_dir, client_url, peer_url);
    flags.extend(words([
        ["--name", name],
        ["--initial-advertise-peer-urls", peer_url],
        ["--initial-cluster", &cluster.join(",")],
        ["--initial-cluster-token", token],
        ["--initial-cluster-state", "new"],
    ]));
    flags
}

/// Where a member keeps its data and listens.
fn place_flags(data_dir: &Path, client_url: &str, peer_url: &str) -> Vec<String> {
    words([
        ["--data-dir", &data_dir.to_string_lossy()],
        ["--listen-client-urls", client_url],
        ["--advertise-client-urls", client_url],
        ["--listen-peer-urls", peer_url],
    ])
}

fn words<const N: usize>(flags: [[&str; 2]; N]) -> Vec<String> {
    flags.into_iter().flatten().map(str::to_owned).collect()
}
