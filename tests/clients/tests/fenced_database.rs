//! Fencing in an external database: the SQL of `docs/locks.md`, run by PostgreSQL with the tokens
//! of real locks.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use holdfast_client_tests::check::{SOON, eventually_blocking};
use holdfast_client_tests::raw::{self, LockRequest, LockResponse};
use holdfast_client_tests::wire::{RangeRequest, WireClient};
use holdfast_client_tests::{Cluster, within};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

const DOCUMENT: &str = include_str!("../../../docs/locks.md");

/// Where Debian keeps PostgreSQL's programs, in a folder for each version.
const VERSIONS: &str = "/usr/lib/postgresql";

/// PostgreSQL refuses to run as root. Every system has this unprivileged user and group.
const NOBODY: u32 = 65_534;

/// A server of its own, which listens on a socket in its own directory only.
struct Postgres {
    programs: PathBuf,
    dir: TempDir,
    server: Child,
}

impl Postgres {
    fn start() -> Postgres {
        let programs = programs();
        let dir = TempDir::with_prefix("holdfast-test-").expect("a directory can be made");
        if dir.path().metadata().expect("it exists").uid() == 0 {
            chown(dir.path(), Some(NOBODY), Some(NOBODY)).expect("root may give it away");
        }
        let mut make = command(&programs, "initdb", dir.path());
        make.args([
            "--pgdata=data",
            "--username=holder",
            "--auth=trust",
            "--locale=C",
            "--no-sync",
        ]);
        let made = make.output().expect("initdb runs");
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let log = File::create(dir.path().join("log")).expect("a log can be made");
        let server = command(&programs, "postgres", dir.path())
            .args(["-D", "data", "-c", "listen_addresses=", "-c", "fsync=off", "-k"])
            .arg(dir.path())
            .stdout(log.try_clone().expect("a file handle can be copied"))
            .stderr(log)
            .spawn()
            .expect("postgres runs");
        let postgres = Postgres { programs, dir, server };
        eventually_blocking(SOON, "PostgreSQL answers", || postgres.query("SELECT 1").ok());
        postgres
    }

    /// What `psql` prints: rows and the tag of the statement, or else its complaint.
    fn query(&self, sql: &str) -> Result<String, String> {
        let dir = self.dir.path();
        let mut psql = command(&self.programs, "psql", dir);
        psql.arg("--host").arg(dir).args(["--username=holder", "--dbname=postgres", "--no-psqlrc"]);
        psql.args(["--no-align", "--tuples-only", "--command", sql]);
        let output = psql.output().expect("psql runs");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    fn run(&self, sql: &str) -> String {
        self.query(sql).unwrap_or_else(|message| panic!("{sql}: {message}"))
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // SIGQUIT stops the server at once, with its child processes and shared memory.
        let signalled = kill_process(Pid::from_child(&self.server), Signal::QUIT);
        if signalled.is_ok() {
            let _ = self.server.wait();
        }
    }
}

/// The programs of the newest installed version.
fn programs() -> PathBuf {
    let versions = std::fs::read_dir(VERSIONS).into_iter().flatten().flatten();
    let programs = versions.map(|version| version.path().join("bin"));
    let newest = programs.filter(|bin| bin.join("initdb").is_file()).max();
    newest.unwrap_or_else(|| panic!("no PostgreSQL in {VERSIONS}: install Debian's postgresql"))
}

fn command(programs: &Path, name: &str, dir: &Path) -> Command {
    let mut command = Command::new(programs.join(name));
    command.current_dir(dir).env("LC_ALL", "C");
    if dir.metadata().expect("it exists").uid() == NOBODY {
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}

/// The statements of the document, by their first word and the column that they set first.
fn documented() -> BTreeMap<String, String> {
    let (_, section) = DOCUMENT.split_once("### A database of your own").expect("the section");
    let (_, block) = section.split_once("```sql\n").expect("SQL in the section");
    let (block, _) = block.split_once("```").expect("an end of the SQL");
    let code = block.lines().filter(|line| !line.starts_with("--")).collect::<Vec<_>>().join("\n");
    let statements = code.split_inclusive(';').map(str::trim).filter(|it| !it.is_empty());
    let name = |statement: &str| {
        let set = statement.split_once(" SET ").and_then(|(_, set)| set.split(' ').next());
        format!("{} {}", statement.split(' ').next().unwrap_or_default(), set.unwrap_or_default())
    };
    statements.map(|it| (name(it).trim().to_owned(), it.to_owned())).collect()
}

/// A lock under a lease of its own: that lease, and the token.
async fn lock(wire: &WireClient, name: &str) -> (i64, i64) {
    let lease = wire.lease_grant(60, 0).await.expect("a lease").id;
    let request = LockRequest { name: name.as_bytes().to_vec(), lease };
    let answer = raw::unary::<_, LockResponse>(wire.channel(), "/v3lockpb.Lock/Lock", request);
    let key = within(SOON, "the lock", answer).await.expect("granted").into_inner().key;
    let range = RangeRequest { key: key.into(), ..RangeRequest::default() };
    (lease, wire.range(range).await.expect("a range").kvs[0].create_revision)
}

#[tokio::test]
async fn a_database_refuses_a_stale_holder() {
    let database = Postgres::start();
    let documented = documented();
    let names: Vec<&str> = documented.keys().map(String::as_str).collect();
    assert_eq!(names, ["CREATE", "UPDATE balance", "UPDATE fence"]);
    let sql = |name: &str, token: i64, balance: i64| {
        let filled = documented[name].replace("$token", &token.to_string());
        filled.replace("$balance", &balance.to_string()).replace("$id", "'alice'")
    };
    let write = |token, balance| database.run(&sql("UPDATE balance", token, balance));
    let take_over = |token| database.run(&sql("UPDATE fence", token, 0));
    database.run(&sql("CREATE", 0, 0));
    database.run("INSERT INTO account VALUES ('alice', 100)");

    let cluster = Cluster::start(1).await;
    let wire = WireClient::connect(&cluster.endpoint(0)).await;
    let (lease, first) = lock(&wire, "account/alice").await;
    assert_eq!(write(first, 90), "UPDATE 1");
    // The first holder loses its lease without noticing.
    wire.lease_revoke(lease).await.expect("the end of the lease");
    let (_, second) = lock(&wire, "account/alice").await;
    assert!(second > first, "{second} after {first}");
    assert_eq!(write(first, 80), "UPDATE 1", "the row has not seen the new holder yet");
    assert_eq!(take_over(second), "80\nUPDATE 1");
    assert_eq!(write(first, 70), "UPDATE 0");
    assert_eq!(take_over(first), "UPDATE 0");
    assert_eq!(write(second, 60), "UPDATE 1");
    assert_eq!(write(first, 50), "UPDATE 0");
    assert_eq!(database.run("SELECT balance, fence FROM account"), format!("60|{second}"));
}
