//! The members: processes of the program under test, each in its own network namespace.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use holdfast_e2e::addresses::Addresses;
use holdfast_e2e::program::command;
use holdfast_harness::{Exit, Init, Process, founder_flags};
use holdfast_rules::tenures::DEFAULT_TTL;
use rustix::process::Signal;

use crate::cell::{Setup, Workload};
use crate::memory_limit::MemoryLimit;
use crate::net::{Net, address};

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// A member's data directory, within its mount.
const DATA_DIR: &str = "member-data";
/// A member must exit within this time after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The cluster's processes. They are killed when the runner exits or this is dropped.
#[derive(Debug)]
pub struct Members {
    /// With the login of root, unless the cluster is plain.
    addresses: Addresses,
    scheme: &'static str,
    members: Vec<Member>,
    programs: Vec<PathBuf>,
    processes: Processes,
}

/// Each member's process id, or 0 while it is down. Shared with observers across restarts.
#[derive(Debug, Clone)]
pub struct Processes(Arc<Vec<AtomicU32>>);

impl Processes {
    pub fn pid(&self, member: usize) -> Option<u32> {
        Some(self.0[member].load(Ordering::SeqCst)).filter(|pid| *pid != 0)
    }

    fn set(&self, member: usize, pid: u32) {
        self.0[member].store(pid, Ordering::SeqCst);
    }
}

#[derive(Debug)]
struct Member {
    /// An index into the programs.
    program: usize,
    namespace: String,
    data: PathBuf,
    log: PathBuf,
    arguments: Vec<String>,
    environment: Vec<(String, String)>,
    process: Option<Process>,
    /// After the process, which must be dropped first.
    memory_limit: Option<MemoryLimit>,
}

impl Members {
    /// Chooses flags and directories below `dir`, and starts nothing. Each member runs the release, if there is one,
    /// until [`Members::change_program`] is called.
    pub fn prepare(dir: &Path, setup: &Setup, net: &Net, flags: &[&str]) -> Members {
        let size = setup.members;
        let programs = setup.released.iter().chain([&setup.binary]).map(PathBuf::from).collect();
        let places = (0..size).map(|m| format!("{}={}", name(m), address(m)));
        let init =
            (!setup.plain).then(|| Init::run(setup.binary.as_ref(), dir.join("data/init"), places));
        let scheme = if setup.plain { "http" } else { "https" };
        let url = |member, port: u16| format!("{scheme}://{}:{port}", address(member));
        let founders: Vec<_> = (0..size).map(|m| (name(m), url(m, PEER_PORT))).collect();
        let members = (0..size).map(|m| {
            let data = dir.join("data").join(name(m));
            let mut arguments =
                founder_flags(&founders, m, &url(m, CLIENT_PORT), &data.join(DATA_DIR), "faults");
            if let Some(init) = &init {
                arguments = init.flags(&name(m), &data.join(DATA_DIR));
            }
            if setup.plain || setup.workload != Workload::Company {
                // The shortest default leaves holders the least time, and a fault must last for a TTL to test them.
                arguments
                    .push(format!("--holdfast-default-session-ttl={}s", DEFAULT_TTL.as_secs()));
            }
            arguments.extend(flags.iter().map(|f| (*f).to_owned()));
            Member {
                program: 0,
                namespace: net.namespace(m),
                data,
                log: dir.join(format!("{}.log", name(m))),
                arguments,
                environment: Vec::from_iter(
                    setup.mutant.clone().map(|it| ("HOLDFAST_MUTANT".to_owned(), it)),
                ),
                process: None,
                memory_limit: None,
            }
        });
        Members {
            addresses: match &init {
                Some(init) => init.addresses(),
                None => Addresses::new((0..size).map(|m| url(m, CLIENT_PORT)).collect()),
            },
            scheme,
            members: members.collect(),
            programs,
            processes: Processes(Arc::new((0..size).map(|_| AtomicU32::new(0)).collect())),
        }
    }

    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Sets an environment variable, effective from the member's next start.
    pub fn set_env(&mut self, member: usize, variable: &str, value: &str) {
        self.members[member].environment.push((variable.to_owned(), value.to_owned()));
    }

    /// Limits the memory of each member, effective from its next start.
    pub fn limit_memory(&mut self, bytes: u64) -> Result<(), String> {
        for (number, member) in self.members.iter_mut().enumerate() {
            let limit = MemoryLimit::create(&name(number), bytes);
            member.memory_limit = Some(limit.map_err(|e| format!("cannot create a cgroup: {e}"))?);
        }
        Ok(())
    }

    /// Sets a flag, effective from the member's next start.
    pub fn set_flag(&mut self, member: usize, flag: &str, value: &str) {
        let arguments = &mut self.members[member].arguments;
        match arguments.iter().position(|a| a.strip_prefix("--") == Some(flag)) {
            Some(at) => arguments[at + 1] = value.to_owned(),
            None => arguments.extend([format!("--{flag}"), value.to_owned()]),
        }
    }

    /// Switches a member to the next program in the list, effective from its next start.
    pub fn change_program(&mut self, member: usize) {
        let program = &mut self.members[member].program;
        *program = (*program + 1) % self.programs.len();
    }

    /// The program that a member will run at its next start.
    pub fn program(&self, member: usize) -> &Path {
        &self.programs[self.members[member].program]
    }

    /// The URL at which a member's peers reach it.
    pub fn peer_url(&self, member: usize) -> String {
        format!("{}://{}:{PEER_PORT}", self.scheme, address(member))
    }

    /// The directory, or the mount, with the data of a member.
    pub fn data(&self, member: usize) -> &Path {
        &self.members[member].data
    }

    /// The member's `--data-dir`.
    pub fn data_dir(&self, member: usize) -> PathBuf {
        self.data(member).join(DATA_DIR)
    }

    pub fn processes(&self) -> &Processes {
        &self.processes
    }

    /// All programs that members may run.
    pub fn programs(&self) -> &[PathBuf] {
        &self.programs
    }

    /// A member's stdout and stderr so far.
    pub fn log(&self, member: usize) -> String {
        let bytes = std::fs::read(&self.members[member].log).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Starts a member's process. To be called from the runner's main thread: the process ends with
    /// the thread that starts it.
    pub fn start(&mut self, member: usize) -> Result<(), String> {
        let m = &mut self.members[member];
        assert!(m.process.is_none(), "{} runs already", name(member));
        let io = |e: std::io::Error| format!("{}: {e}", m.data.display());
        std::fs::create_dir_all(&m.data).map_err(io)?;
        // Each of these programs execs the next, so the child's pid is the member's.
        let mut command = command(Path::new("nsenter"));
        command
            .arg(format!("--net={}", m.namespace))
            .args(m.memory_limit.iter().flat_map(MemoryLimit::wrapper))
            .arg("env")
            .args(m.environment.iter().map(|(variable, value)| format!("{variable}={value}")))
            .arg(&self.programs[m.program])
            .args(&m.arguments)
            .current_dir(&m.data);
        let process = Process::spawn(command, &m.log)
            .map_err(|e| format!("cannot start {}: {e}", name(member)))?;
        self.processes.set(member, process.pid());
        m.process = Some(process);
        Ok(())
    }

    /// How a member's process ended, if it did; `None` while it runs.
    pub fn exit_status(&mut self, member: usize) -> Option<String> {
        let Some(process) = &self.members[member].process else {
            return Some("stopped".to_owned());
        };
        let exit = process.exit()?;
        self.kill(member);
        Some(exit.to_string())
    }

    /// Sends SIGTERM to a member, and waits until it is gone.
    ///
    /// # Errors
    ///
    /// Unless it has exited in time and with code 0. It is gone then too.
    pub async fn stop(&mut self, member: usize) -> Result<(), String> {
        let process = self.members[member].process.as_ref().ok_or("it does not run")?;
        process.signal(Signal::TERM);
        let mut patience = holdfast_harness::Patience::new(STOP_TIMEOUT);
        while process.exit().is_none() && patience.lasts([process.pid()]) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let exit = process.exit();
        self.kill(member);
        match exit {
            Some(Exit::Code(0)) => Ok(()),
            Some(exit) => Err(format!("member {member} ended with {exit} after SIGTERM")),
            None => Err(format!("member {member} did not end within {STOP_TIMEOUT:?} of SIGTERM")),
        }
    }

    /// Whether the kernel refuses connections to a member's client port.
    pub fn is_unreachable(&self, member: usize) -> bool {
        let connection = std::net::TcpStream::connect((address(member), CLIENT_PORT));
        connection.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    }

    /// Fails unless the process of each member is the program that it was given.
    pub fn confirm_programs(&self) -> Result<(), String> {
        for member in 0..self.size() {
            let actual = self
                .pid(member)
                .and_then(|pid| std::fs::read_link(format!("/proc/{pid}/exe")).ok());
            if actual.as_deref() != Some(self.program(member)) {
                return Err(format!(
                    "member {member} runs {actual:?}, not {}",
                    self.program(member).display()
                ));
            }
        }
        Ok(())
    }

    /// Kills a member, if it runs, and waits until it is gone.
    pub fn kill(&mut self, member: usize) {
        self.processes.set(member, 0);
        self.members[member].process = None;
    }

    pub fn pid(&self, member: usize) -> Option<u32> {
        self.processes.pid(member)
    }

    /// Sends a signal to a member that runs.
    pub fn signal(&self, member: usize, signal: Signal) -> Result<(), String> {
        self.members[member].process.as_ref().ok_or("it does not run")?.signal(signal);
        Ok(())
    }

    /// The state of a member's process as the kernel names it: `T` is stopped.
    pub fn state(&self, member: usize) -> Option<char> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid(member)?)).ok()?;
        stat.rsplit_once(") ")?.1.chars().next()
    }

    /// The leader that the members in `among` agree on; `None` if they do not agree within `limit`.
    pub async fn leader(&self, among: &[usize], limit: Duration) -> Option<usize> {
        let leader = self.addresses.leader_among(among);
        tokio::time::timeout(limit, leader).await.ok()
    }

    /// Waits up to `limit` until each of `among` has answered a linearizable read. Returns those
    /// that did not.
    pub async fn not_serving(&self, among: &[usize], limit: Duration) -> Vec<usize> {
        let deadline = tokio::time::Instant::now() + limit;
        // All at once, because each restarted member needs a login first.
        let waits = among.iter().map(|&member| async move {
            while !self.addresses.serves(member).await {
                if tokio::time::Instant::now() > deadline {
                    return Some(member);
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            None
        });
        futures::future::join_all(waits).await.into_iter().flatten().collect()
    }
}

impl Deref for Members {
    type Target = Addresses;

    fn deref(&self) -> &Addresses {
        &self.addresses
    }
}

/// A member's `--name`.
pub fn name(member: usize) -> String {
    format!("m{member}")
}
