//! A server as a process, started as a deployment starts it: by a command line, variables and files.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use holdfast_harness::ports::Port;
use holdfast_harness::program::command;
use holdfast_harness::{Exit, Process};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, PKCS_RSA_SHA256};
use rustix::process::Signal;
use tempfile::TempDir;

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

    /// Writes an RSA key to `key`, and its public half to `pub`.
    pub fn write_key(&self) -> KeyPair {
        let key = KeyPair::generate_for(&PKCS_RSA_SHA256).expect("a key");
        self.write("key", key.serialize_pem().as_bytes());
        self.write("pub", key.public_key_pem().as_bytes());
        key
    }

    /// Writes `key` and `crt`. The certificate is its own authority, as those of `openssl req -x509` are.
    pub fn write_self_signed(&self) {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("it is a host");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&self.write_key()).expect("a certificate");
        self.write("crt", certificate.pem().as_bytes());
    }

    /// Starts `program` with the words of `line`, and an empty log.
    pub fn start(&self, program: &Path, line: &str) -> Member {
        let (line, folder) = (self.expand(line), self.folder.path().to_owned());
        let mut command = command(program);
        command.args(line.split_whitespace()).current_dir(&folder);
        self.write("stderr", b"");
        let process = Process::spawn(command, &self.path("stderr")).expect("the program runs");
        Member { process, folder, line }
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

/// A running process, killed on drop.
pub struct Member {
    process: Process,
    folder: PathBuf,
    line: String,
}

impl Member {
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// Waits for a line with this text.
    pub fn wait_for_log(&self, text: &str) {
        self.eventually(text, || self.log().contains(text));
    }

    /// Waits for this file in the folder of the deployment.
    pub fn wait_for_file(&self, name: &str) {
        self.eventually(name, || self.folder.join(name).exists());
    }

    /// Sends SIGHUP.
    pub fn reload(&self) {
        self.process.signal(Signal::HUP);
    }

    /// Waits for `condition`, and shows the log if it does not come true.
    pub fn eventually(&self, what: &str, condition: impl Fn() -> bool) {
        let until = Instant::now() + LIMIT;
        while !condition() {
            assert!(Instant::now() < until, "{what}: {}", self.log());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits for the process to exit, and returns its exit code and last log line.
    pub fn refusal(self) -> (Exit, String) {
        self.eventually(&format!("{} exits", self.line), || self.process.exit().is_some());
        let last = self.log().lines().last().unwrap_or_default().to_owned();
        (self.process.exit().expect("it has exited"), last)
    }

    /// Sends SIGTERM, and waits for the process to exit.
    pub fn stop(self) -> Exit {
        self.process.signal(Signal::TERM);
        self.refusal().0
    }
}
