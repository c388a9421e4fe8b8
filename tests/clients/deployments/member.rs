//! A server as a process, started as a deployment starts it: by a command line, variables and files.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::ports::Port;

/// How long anything here may take.
const LIMIT: Duration = Duration::from_secs(30);

pub const HOLDFAST: &str = env!("CARGO_BIN_EXE_holdfast");

/// A folder for one deployment, with ports of its own. In texts `DIR`, `CLIENT` and `PEER` stand for them.
pub struct Fixture {
    pub folder: TempDir,
    ports: [Port; 2],
}

impl Fixture {
    pub fn new() -> Fixture {
        let folder = TempDir::new().expect("a folder");
        Fixture { folder, ports: [Port::reserve(), Port::reserve()] }
    }

    pub fn client_port(&self) -> u16 {
        self.ports[0].number()
    }

    pub fn peer_port(&self) -> u16 {
        self.ports[1].number()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn expand(&self, text: &str) -> String {
        text.replace("DIR", &self.folder.path().to_string_lossy())
            .replace("CLIENT", &self.client_port().to_string())
            .replace("PEER", &self.peer_port().to_string())
    }

    pub fn write(&self, name: &str, content: &[u8]) {
        std::fs::write(self.path(name), content).expect("a file");
    }

    /// Runs `openssl` in the folder.
    pub fn openssl(&self, line: &str) {
        let output = Command::new("openssl")
            .args(line.split_whitespace())
            .current_dir(self.folder.path())
            .output()
            .expect("openssl exists");
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Starts `program` with the words of `line`.
    pub fn start(&self, program: &Path, line: &str) -> Member {
        let line = self.expand(line);
        let log = std::fs::File::create(self.path("stderr")).expect("a file");
        let mut command = Command::new(program);
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"ETCD") {
                command.env_remove(name);
            }
        }
        let child = command
            .args(line.split_whitespace())
            .current_dir(self.folder.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("the program runs");
        Member { child, log: self.path("stderr"), line }
    }

    /// Whether a member answers a linearizable read in time; `flags` are those of `holdfast health`.
    pub fn is_served(&self, flags: &str) -> bool {
        let until = Instant::now() + LIMIT;
        while Instant::now() < until {
            if self.holdfast(&format!("health {flags}")).status.success() {
                return true;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        false
    }

    pub fn holdfast(&self, line: &str) -> Output {
        let line = self.expand(line);
        let output = Command::new(HOLDFAST).args(line.split_whitespace()).output();
        output.expect("the program runs")
    }

    /// What the member answers to this JSON, with its status line.
    pub fn post(&self, path: &str, token: &str, json: &str) -> String {
        let mut stream =
            TcpStream::connect(("127.0.0.1", self.client_port())).expect("the member listens");
        stream.set_read_timeout(Some(LIMIT)).expect("a socket");
        let length = json.len();
        let authorization =
            if token.is_empty() { String::new() } else { format!("Authorization: {token}\r\n") };
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{authorization}Content-Length: \
             {length}\r\n\r\n{json}"
        );
        stream.write_all(request.as_bytes()).expect("it reads");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("the member responds");
        answer
    }
}

/// A running process, stopped on drop.
pub struct Member {
    child: Child,
    log: PathBuf,
    line: String,
}

impl Member {
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).expect("its log")
    }

    /// Waits for a line with this text.
    pub fn wait_for_log(&self, text: &str) {
        self.eventually(text, || self.log().contains(text));
    }

    /// Waits for this file in the folder of the deployment.
    pub fn wait_for_file(&self, name: &str) {
        self.eventually(name, || self.log.with_file_name(name).exists());
    }

    fn eventually(&self, what: &str, condition: impl Fn() -> bool) {
        let until = Instant::now() + LIMIT;
        while !condition() {
            assert!(Instant::now() < until, "{what}: {}", self.log());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits for the process to exit, and returns its exit code and last log line.
    pub fn refusal(mut self) -> (Option<i32>, String) {
        let until = Instant::now() + LIMIT;
        while Instant::now() < until {
            if let Some(status) = self.child.try_wait().expect("it is ours") {
                let log = self.log();
                return (status.code(), log.lines().last().unwrap_or_default().to_owned());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        panic!("{} did not exit: {}", self.line, self.log());
    }

    /// Ends it as SIGTERM does.
    pub fn stop(mut self) {
        self.terminate();
    }

    /// Sends SIGTERM and does not wait.
    pub fn signal_termination(&self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).expect("it is ours");
    }

    fn terminate(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            let pid = Pid::from_child(&self.child);
            let _ = kill_process(pid, Signal::TERM);
            let _ = self.child.wait();
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.terminate();
    }
}
