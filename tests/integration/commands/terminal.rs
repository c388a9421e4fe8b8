//! Commands at a terminal: they can read input, and a waiter prints who holds the lock.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::{FromRawFd, OwnedFd};
use std::ptr::null_mut;
use std::time::Duration;

use tokio::process::{Child, Command};
use tokio::sync::mpsc;

use crate::{LIMIT, Running, WAITS, holdfast, member, program, run, shell_code};

/// A terminal in whose foreground a program runs, as a shell starts it.
pub struct Terminal {
    child: Child,
    keyboard: File,
    screen: mpsc::UnboundedReceiver<String>,
}

impl Terminal {
    pub fn spawn(mut command: Command) -> Terminal {
        let (mut ours, mut theirs) = (0, 0);
        let (name, termios, size) = (null_mut(), null_mut(), null_mut());
        // SAFETY: `openpty` writes two new descriptors, which we then own.
        let (ours, theirs) = unsafe {
            assert_eq!(libc::openpty(&mut ours, &mut theirs, name, termios, size), 0);
            (File::from_raw_fd(ours), OwnedFd::from_raw_fd(theirs))
        };
        let copy = || theirs.try_clone().expect("a handle can be copied");
        command.stdin(copy()).stdout(copy()).stderr(copy()).kill_on_drop(true);
        // SAFETY: these system calls are allowed between fork and exec.
        unsafe {
            command.pre_exec(|| {
                // The tests may run in the background, where it is ignored.
                libc::signal(libc::SIGINT, libc::SIG_DFL);
                if libc::setsid() < 0 || libc::ioctl(0, libc::TIOCSCTTY, 0) < 0 {
                    return Err(std::io::Error::last_os_error());
                }
                Ok(())
            });
        }
        let child = command.spawn().expect("the program runs");
        drop((command, theirs));
        let (lines, screen) = mpsc::unbounded_channel();
        let shown = BufReader::new(ours.try_clone().expect("a handle can be copied"));
        std::thread::spawn(move || {
            // The read fails once no process has the terminal open.
            for line in shown.lines().map_while(Result::ok) {
                _ = lines.send(line.trim_end().to_owned());
            }
        });
        Terminal { child, keyboard: ours, screen }
    }

    /// Runs `script` in bash, in which `lock` stands for `holdfast lock`.
    fn script(at: &str, script: &str) -> Terminal {
        let mut bash = Command::new("bash");
        let script = script.replace("lock ", r#""$HOLDFAST" lock "#);
        bash.args(["-c", &script]).env("HOLDFAST", program()).env("ETCDCTL_ENDPOINTS", at);
        Terminal::spawn(bash)
    }

    pub fn type_keys(&mut self, text: &[u8]) {
        self.keyboard.write_all(text).expect("it is open");
    }

    pub async fn shows(&mut self, expected: &str) {
        let shown = async {
            let mut all = Vec::new();
            while let Some(line) = self.screen.recv().await {
                if line.contains(expected) {
                    return;
                }
                all.push(line);
            }
            panic!("{expected} was expected: {all:?}");
        };
        tokio::time::timeout(LIMIT, shown).await.unwrap_or_else(|_| panic!("no {expected}"));
    }

    pub async fn code(mut self) -> Option<i32> {
        self.code_within(LIMIT).await.expect("the process exits")
    }

    /// Presses Ctrl-C until the program ends. A shell that is about to start a command may lose the first one.
    async fn interrupt(mut self) -> Option<i32> {
        for _ in 0..LIMIT.as_secs() {
            self.type_keys(&[3]);
            if let Some(code) = self.code_within(Duration::from_secs(1)).await {
                return code;
            }
        }
        panic!("it does not end");
    }

    /// `None` if it has not ended.
    async fn code_within(&mut self, limit: Duration) -> Option<Option<i32>> {
        let ended = tokio::time::timeout(limit, self.child.wait()).await.ok()?;
        Some(shell_code(ended.expect("it can be waited for")))
    }
}

#[tokio::test]
async fn a_command_reads_the_terminal_and_cannot_be_suspended() {
    let (_cluster, at) = member().await;
    let asks = "echo who; read -r name; echo hello $name; read -r name; echo bye $name; exit 7";
    let mut terminal = Terminal::spawn(holdfast(&at, &["lock", "a", "--", "sh", "-c", asks]));
    terminal.shows("who").await;
    terminal.type_keys(b"alice\n");
    terminal.shows("hello alice").await;
    const CTRL_Z: &[u8] = &[0x1a];
    terminal.type_keys(CTRL_Z);
    terminal.type_keys(b"bob\n");
    terminal.shows("bye bob").await;
    assert_eq!(terminal.code().await, Some(7));
}

#[tokio::test]
async fn ctrl_c_ends_a_command_whether_or_not_it_has_read() {
    let (_cluster, at) = member().await;
    for script in ["echo runs; sleep 30", "read -r line; echo runs; sleep 30"] {
        let mut terminal = Terminal::spawn(holdfast(&at, &["lock", "a", "--", "sh", "-c", script]));
        terminal.type_keys(b"line\n");
        terminal.shows("runs").await;
        assert_eq!(terminal.interrupt().await, Some(128 + libc::SIGINT), "{script}");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_program_under_reap_reads_the_terminal_and_gets_ctrl_c() {
    let (cluster, at) = member().await;
    let asks = "read -r name; echo hello $name; exec sleep 30";
    let dir = cluster.dir().to_str().unwrap();
    let mut terminal = Terminal::spawn(holdfast(&at, &["reap", dir, "--", "sh", "-c", asks]));
    terminal.type_keys(b"alice\n");
    terminal.shows("hello alice").await;
    assert_eq!(terminal.interrupt().await, Some(128 + libc::SIGINT));
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_program_under_reap_is_suspended_and_continued_by_its_shell() {
    let (cluster, at) = member().await;
    let script = format!(
        r#"set -m; "$HOLDFAST" reap {} -- sh -c 'echo asks; read -r name; echo hello $name; exit 7'
        echo suspended with $?; fg"#,
        cluster.dir().display()
    );
    let mut terminal = Terminal::script(&at, &script);
    terminal.shows("asks").await;
    terminal.type_keys(b"\x1a");
    terminal.shows(&format!("suspended with {}", 128 + libc::SIGTSTP)).await;
    terminal.type_keys(b"alice\n");
    terminal.shows("hello alice").await;
    assert_eq!(terminal.code().await, Some(7));
}

/// Prints whether its group is in the foreground, as Ansible checks before it asks.
const PLACE: &str = r#"sh -c 'read -r _ _ _ _ own _ _ first _ < /proc/$$/stat
    [ $own = $first ] && echo in the foreground || echo in the background'"#;

#[tokio::test]
async fn a_command_has_the_terminal_from_its_start_and_its_caller_afterwards() {
    let (_cluster, at) = member().await;
    for (line, place) in [
        (format!("lock a -- {PLACE}"), "foreground"),
        (format!("lock a -- lock b -- {PLACE}"), "foreground"),
        (format!("set -m; lock a -- {PLACE} | cat; set +m"), "foreground"),
        (format!("lock a -- {PLACE} | cat"), "background"),
        (format!("lock a -- {PLACE} < /dev/null"), "background"),
        (format!("lock a -- /missing; {PLACE}"), "foreground"),
    ] {
        let mut terminal = Terminal::script(&at, &format!("{line}; echo then $({PLACE}); exit"));
        terminal.shows(&format!("in the {place}")).await;
        terminal.shows("then in the foreground").await;
    }
}

#[tokio::test]
async fn the_caller_of_a_killed_wrapper_has_the_terminal_while_the_job_ends() {
    let (_cluster, at) = member().await;
    // The job's parent is the guard. It ignores SIGTERM, and so lasts as long as the script.
    let job = "sh -c 'trap \"\" TERM; kill -KILL $(cut -d \" \" -f 4 /proc/$PPID/stat); tail --pid $0 -f /dev/null' $$";
    let script = format!(
        "lock a --ttl 600 --grace 300s -- {job}; until {PLACE} | grep foreground; do sleep 0.1; done"
    );
    Terminal::script(&at, &script).shows("in the foreground").await;
}

#[tokio::test]
async fn the_terminal_goes_to_the_part_of_a_pipeline_that_reads_it() {
    let (_cluster, at) = member().await;
    let asks = "read -r name < /dev/tty; echo hello $name";
    for line in [
        // The job ends only after its pager, and `timeout` is not stopped with its child.
        format!("set -m; lock a -- yes | sh -c 'read -r _; {asks}'"),
        format!("lock a -- timeout 1h sh -c '{asks}' | cat"),
        format!("trap '' TTIN TTOU; echo $(lock a -- sh -c '{asks}')"),
    ] {
        let mut terminal = Terminal::script(&at, &format!("{line}; exit"));
        terminal.type_keys(b"alice\n");
        terminal.shows("hello alice").await;
        assert_eq!(terminal.code().await, Some(0), "{line}");
    }
}

#[tokio::test]
async fn ctrl_c_stops_the_calling_script() {
    let (_cluster, at) = member().await;
    let mut holding = Running::spawn(&at, &["lock", "held", "--", "sh", "-c", WAITS]);
    holding.line().await.expect("the command prints its key");
    let job = "sh -c 'echo runs; exec sleep 50'";
    for (line, shown) in [
        (format!("lock a -- {job}"), "runs"),
        (format!("lock a -- {job} < /dev/null"), "runs"),
        (format!("lock a -- lock b -- {job}"), "runs"),
        ("lock held -- true".to_owned(), "waiting for held"),
    ] {
        let mut terminal = Terminal::script(&at, &format!("{line}; exit 7"));
        terminal.shows(shown).await;
        assert_eq!(terminal.interrupt().await, Some(128 + libc::SIGINT), "{line}");
    }
}

#[tokio::test]
async fn a_command_gets_ctrl_c_once_and_may_take_its_time_but_is_no_success() {
    let (_cluster, at) = member().await;
    let job = "n=0; trap \"n=\\$((n + 1))\" INT; echo runs; until [ $n != 0 ]; do sleep 0.05; done
        sleep 1 && echo interrupted $n times";
    for (id, input) in [(1, ""), (2, "< /dev/null")] {
        let line = format!("lock a --once={id} --grace=0 -- sh -c '{job}' {input}; exit");
        let mut terminal = Terminal::script(&at, &line);
        terminal.shows("runs").await;
        terminal.type_keys(&[3]);
        terminal.shows("interrupted 1 times").await;
        assert_eq!(terminal.code().await, Some(128 + libc::SIGINT));
        let record = run(&at, &["get", &format!("a.once/{id}")]).await.stdout;
        assert!(String::from_utf8_lossy(&record).contains("stopped by signal 2"));
    }
}

#[tokio::test]
async fn a_waiter_prints_the_holder() {
    let (_cluster, at) = member().await;
    let begin = ["lock", "jobs", "--owner", "me", "--", "sh", "-c", WAITS];
    let mut holding = Running::spawn(&at, &begin);
    holding.line().await.expect("the command prints its key");
    let mut waiting = Terminal::spawn(holdfast(&at, &["lock", "jobs", "--", "echo", "mine"]));
    waiting.shows("waiting for jobs: held by me for ").await;
    holding.unblock().await;
    waiting.shows("mine").await;
    assert_eq!(waiting.code().await, Some(0));
}

#[tokio::test]
async fn ctrl_c_stops_the_whole_job_of_a_command_that_handles_it_in_the_foreground() {
    let (_cluster, at) = member().await;
    let worker = "trap 'echo terminated; exit' TERM; echo works; sleep 30 & wait";
    let script = r#"trap 'exit 0' INT; read -r line; sh -c "$0" & read -r line"#;
    let mut terminal =
        Terminal::spawn(holdfast(&at, &["lock", "a", "--", "sh", "-c", script, worker]));
    terminal.type_keys(b"line\n");
    terminal.shows("works").await;
    // The second line ends the shell if the signal arrives just before its `read`.
    terminal.type_keys(b"\x03line\n");
    terminal.shows("terminated").await;
    assert_eq!(terminal.code().await, Some(0));
}

#[tokio::test]
async fn a_command_that_reads_in_the_background_continues_in_the_foreground() {
    let (_cluster, at) = member().await;
    // bash sends no signal for `fg` to a job that is not stopped.
    let script = r#"set -m; "$0" lock a --endpoints "$1" -- sh -c 'echo asks; read -r name; echo hello $name' &
        read -r line; sleep 0.5; fg"#;
    let mut shell = Command::new("bash");
    shell.args(["-c", script]).arg(program()).arg(&at);
    let mut terminal = Terminal::spawn(shell);
    terminal.shows("asks").await;
    terminal.type_keys(b"\nalice\n");
    terminal.shows("hello alice").await;
    assert_eq!(terminal.code().await, Some(0));
}

#[tokio::test]
async fn a_hold_without_a_command_says_how_it_ends() {
    let (_cluster, at) = member().await;
    for (arguments, expected) in [
        (
            &["lock", "list"][..],
            "holding list until Ctrl-C; to list the locks, run `holdfast locks`",
        ),
        (&["elect", "a", "value"], "holding a until Ctrl-C"),
    ] {
        let mut terminal = Terminal::spawn(holdfast(&at, arguments));
        terminal.shows(expected).await;
        assert_eq!(terminal.interrupt().await, Some(0));
    }
}

#[tokio::test]
async fn a_skipped_id_is_named_in_the_command_that_clears_it() {
    let (_cluster, at) = member().await;
    let call = ["lock", "nightly", "--once=monday", "--", "true"];
    assert_eq!(crate::code(&run(&at, &call).await), Some(0));
    let mut terminal = Terminal::spawn(holdfast(&at, &call));
    terminal.shows("`holdfast runs nightly monday --clear`").await;
    assert_eq!(terminal.code().await, Some(0));
}
