//! The machines that the manual's examples assume, and terminals on them.
//!
//! A site is a private network namespace whose loopback device has the examples' addresses, so their fixed ports
//! are free and nothing leaves this machine. Each address stands for a machine with its own `/var/lib` and
//! `/var/backups`. All machines share one working directory, which stands in for copying files between them.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use holdfast_e2e::program::{etcd, etcdctl, program};
use tempfile::TempDir;

/// How long one block may take on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

/// The line that a terminal prints after a script.
const DONE: &str = "-- done --";

#[derive(Clone, Copy)]
pub struct Machine {
    pub name: &'static str,
    pub host: &'static str,
}

pub const MACHINES: [Machine; 3] = [
    Machine { name: "a", host: "10.0.0.1" },
    Machine { name: "b", host: "10.0.0.2" },
    Machine { name: "c", host: "10.0.0.3" },
];

pub const ETCD_MACHINES: [Machine; 3] = [
    Machine { name: "a", host: "10.0.1.1" },
    Machine { name: "b", host: "10.0.1.2" },
    Machine { name: "c", host: "10.0.1.3" },
];

pub struct Site {
    /// Keeps the network namespace alive.
    network: Terminal,
    root: TempDir,
    /// Runs first in every terminal.
    profile: String,
}

impl Site {
    pub fn new(profile: String) -> Site {
        let root = tempfile::tempdir().unwrap();
        // The README calls the program where cargo builds it; the other pages find it on the path.
        let programs = root.path().join("target/debug");
        fs::create_dir_all(&programs).unwrap();
        symlink(program(), programs.join("holdfast")).unwrap();
        symlink(etcdctl(), programs.join("etcdctl")).unwrap();
        symlink(etcd(), programs.join("etcd")).unwrap();
        symlink(etcd().with_file_name("etcdutl"), programs.join("etcdutl")).unwrap();
        let mut network = Terminal::open(root.path(), &["unshare", "--net"]);
        network.run("ip link set lo up");
        for Machine { host, .. } in MACHINES.into_iter().chain(ETCD_MACHINES) {
            network.run(&format!("ip address add {host} dev lo; mkdir -p {host}/{{lib,backups}}"));
        }
        Site { network, root, profile }
    }

    /// Opens a terminal on `machine`, with `NAME` and `HOST` set as the manual asks.
    pub fn terminal(&self, Machine { name, host }: Machine) -> Terminal {
        let network = format!("--net=/proc/{}/ns/net", self.network.pid());
        let mut terminal =
            Terminal::open(self.root.path(), &["nsenter", &network, "unshare", "--mount"]);
        terminal.run(&format!(
            "mount --bind {host}/lib /var/lib; mount --bind {host}/backups /var/backups
             NAME={name} HOST={host}"
        ));
        terminal.run(&self.profile);
        terminal
    }

    /// Types `script`, whose last command is a member, on each machine. Returns when all members serve.
    #[track_caller]
    pub fn start(&self, machines: &[Machine], script: &str) -> Vec<Terminal> {
        let mut members: Vec<_> = machines.iter().map(|&machine| self.terminal(machine)).collect();
        for member in &mut members {
            member.type_in(script);
        }
        for member in &mut members {
            member.wait_for("ready to serve client requests");
        }
        members
    }

    pub fn erase_data(&self, machines: &[Machine]) {
        for Machine { host, .. } in machines {
            fs::remove_dir_all(self.root.path().join(host).join("lib/holdfast")).unwrap();
        }
    }
}

/// A bash that exits at the first command that fails. Dropping it kills all that it has started.
pub struct Terminal {
    shell: Child,
    /// Standard output and error. It is disconnected when the shell and all its children have ended.
    lines: Receiver<String>,
    last_script: String,
}

impl Terminal {
    /// Starts bash in `dir` through the command `wrapper`.
    pub fn open(dir: &Path, wrapper: &[&str]) -> Terminal {
        let (output, writer) = std::io::pipe().unwrap();
        let path = format!("{}/target/debug:{}", dir.display(), std::env::var("PATH").unwrap());
        let shell = Command::new(wrapper[0])
            .args(&wrapper[1..])
            .args(["bash", "-euo", "pipefail"])
            .current_dir(dir)
            .env_clear()
            .env("PATH", path)
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(writer.try_clone().unwrap())
            .stderr(writer)
            .spawn()
            .expect("util-linux is installed");
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            BufReader::new(output).lines().map_while(Result::ok).try_for_each(|it| sender.send(it))
        });
        Terminal { shell, lines, last_script: String::new() }
    }

    pub fn pid(&self) -> u32 {
        self.shell.id()
    }

    /// Runs `script` as it would be pasted, without `set -e`. It must fail, and print `reason`.
    #[track_caller]
    pub fn fail(&mut self, script: &str, reason: &str) {
        let output = self.run(&format!("set +e\n(\n{script}\n)\ncode=$?; set -e; test $code != 0"));
        assert!(output.contains(reason), "{script}\n{output}");
    }

    /// Begins `script` without waiting for it.
    pub fn type_in(&mut self, script: &str) {
        script.clone_into(&mut self.last_script);
        let input = self.shell.stdin.as_mut().expect("it is a pipe");
        // `set -e` alone would pass over a failure before `&&`.
        // If the shell has exited, the next wait fails with its output.
        writeln!(input, "{{\n{script}\n}} < /dev/null\ntest $? = 0\necho '{DONE}'").ok();
    }

    /// Runs `script`, which must succeed, and returns its output.
    #[track_caller]
    pub fn run(&mut self, script: &str) -> String {
        self.type_in(script);
        self.finish()
    }

    /// Waits for the script that was typed in, which must succeed, and returns the rest of its output.
    #[track_caller]
    pub fn finish(&mut self) -> String {
        self.wait_for(DONE).trim().to_owned()
    }

    /// Returns the output up to the next occurrence of `text`.
    #[track_caller]
    pub fn wait_for(&mut self, text: &str) -> String {
        let deadline = Instant::now() + LIMIT;
        let mut output = String::new();
        loop {
            match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) => match line.split_once(text) {
                    Some((before, _)) => return output + before,
                    None => output = output + &line + "\n",
                },
                Err(error) => {
                    panic!(
                        "no {text:?} ({error}) from\n{}\nwhich printed\n{output}",
                        self.last_script
                    )
                }
            }
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // The group is empty if the shell has exited after a failure.
        let kill = format!("kill -KILL -- -{} 2> /dev/null", self.shell.id());
        Command::new("bash").args(["-c", &kill]).status().ok();
        // Ports and data directories are free once the output is closed.
        while self.lines.recv_timeout(LIMIT).is_ok() {}
        self.shell.wait().ok();
    }
}
