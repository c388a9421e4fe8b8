//! Only the owner can read the directories and files with a cluster's data, whatever the umask is.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use holdfast_e2e::Cluster;
use holdfast_e2e::check::{SOON, eventually};
use holdfast_e2e::program::{command, program};
use rustix::process::{Pid, Signal, kill_process};

/// The program, with a umask that restricts nothing.
fn unrestricted() -> Command {
    let mut shell = command(Path::new("sh"));
    shell.args(["-c", r#"umask 0 && exec "$0" "$@""#]).arg(program());
    shell
}

async fn start(cluster: &mut Cluster) {
    cluster.spawn_by(unrestricted(), 0);
    cluster.wait_until_serving(0).await;
}

/// Runs a command that must succeed, and returns all that it has printed.
fn run(cluster: &Cluster, line: &str, flags: &[String]) -> String {
    let mut command = unrestricted();
    command.args(line.split(' ')).args(flags).current_dir(cluster.dir());
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("it exists").permissions().mode() & 0o777
}

/// Checks `path` and all below it.
fn assert_private(path: &Path) {
    assert_eq!(mode(path) & 0o077, 0, "{} has mode {:o}", path.display(), mode(path));
    if path.is_dir() {
        for entry in fs::read_dir(path).expect("a directory") {
            assert_private(&entry.expect("an entry").path());
        }
    }
}

#[tokio::test]
async fn all_that_members_and_commands_make_of_the_data_is_private() {
    let mut cluster = Cluster::prepare(1, &[]);
    start(&mut cluster).await;
    for target in ["saved.db", "backups/"] {
        run(&cluster, &format!("snapshot save {target} --endpoints"), &cluster.endpoints());
    }
    cluster.kill(0);
    run(&cluster, "snapshot save offline.db --data-dir m1", &[]);
    run(&cluster, "restore saved.db --data-dir restored/below", &[]);
    run(&cluster, "import saved.db --data-dir imported", &[]);
    cluster.add_flags(0, &["--force-new-cluster", "--wal-dir", "wal"]);
    start(&mut cluster).await;
    cluster.kill(0);
    for made in ["m1", "wal", "saved.db", "backups", "offline.db", "restored", "imported"] {
        assert_private(&cluster.dir().join(made));
    }
    assert!(!cluster.log(0).contains("chmod"));
    assert!(!run(&cluster, "check", cluster.arguments(0)).contains("chmod"));
}

#[tokio::test]
async fn existing_directories_keep_their_mode_with_a_warning() {
    let mut cluster = Cluster::prepare(1, &["--wal-dir", "wal"]);
    for name in ["m1", "wal"] {
        let dir = cluster.dir().join(name);
        fs::create_dir(&dir).expect("made");
        fs::set_permissions(&dir, Permissions::from_mode(0o750)).expect("set");
    }
    start(&mut cluster).await;
    cluster.wait_for_log(0, "ready to serve client requests").await;
    cluster.kill(0);
    let checked = run(&cluster, "check", cluster.arguments(0));
    for name in ["m1", "wal"] {
        assert_eq!(mode(&cluster.dir().join(name)), 0o750);
        let warning = format!("{name} has mode 750");
        assert!(checked.contains(&warning), "{checked}");
        assert!(cluster.log(0).contains(&warning));
    }
    assert_private(&cluster.data_dir(0).join("state"));
}

/// A replaced founder restarts itself to take its new id.
#[tokio::test]
async fn a_socket_follows_the_umask_after_an_automatic_restart() {
    let mut cluster = Cluster::start_with(3, &["--strict-reconfig-check=false"]).await;
    cluster.kill(0);
    fs::remove_dir_all(cluster.data_dir(0)).expect("it had data");
    cluster.wait_until_serving(1).await;
    run(&cluster, "member replace m1 --endpoints", &[cluster.endpoint(1)]);
    let urls = format!("{},unix://socket:0", cluster.endpoint(0));
    cluster.set_flag(0, "--listen-client-urls", &urls);
    start(&mut cluster).await;
    let starts = || cluster.log(0).matches("starting with this data directory").count();
    eventually(SOON, "three starts", || async { (starts() == 3).then_some(()) }).await;
    assert_eq!(mode(&cluster.dir().join("socket:0")), 0o777);
}

#[tokio::test]
async fn log_files_and_sockets_follow_the_umask() {
    let mut cluster = Cluster::prepare(1, &["--log-outputs", "stderr,own.log"]);
    let urls = format!("{},unix://socket:0", cluster.endpoint(0));
    cluster.set_flag(0, "--listen-client-urls", &urls);
    start(&mut cluster).await;
    assert_eq!(mode(&cluster.dir().join("socket:0")), 0o777);

    let log = cluster.dir().join("own.log");
    fs::remove_file(&log).expect("it exists");
    let pid = Pid::from_raw(cluster.pid(0).cast_signed()).expect("a process");
    kill_process(pid, Signal::HUP).expect("it runs");
    let has_lines = || async { fs::read(&log).ok().filter(|text| !text.is_empty()) };
    eventually(SOON, "the log is opened again", has_lines).await;
    assert_eq!(mode(&log), 0o666);
}
