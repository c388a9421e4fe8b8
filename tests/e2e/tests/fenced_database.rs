//! Fencing in an external database: the SQL of `docs/guide/fencing.md`, run by PostgreSQL with the tokens
//! of real locks.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use holdfast_client::{Client, Config, Held, Request};
use holdfast_e2e::check::{SOON, eventually_blocking};
use holdfast_e2e::raw::{self, LockRequest, LockResponse};
use holdfast_e2e::wire::{RangeRequest, WireClient};
use holdfast_e2e::{Cluster, eventually, within};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

const DOCUMENT: &str = include_str!("../../../docs/guide/fencing.md");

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
    let (_, section) = DOCUMENT.split_once("## A database of your own").expect("the section");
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

/// The table of the document, with [`ROW`] and [`SLOT_ROWS`].
struct Accounts {
    database: Postgres,
    statements: BTreeMap<String, String>,
}

/// What a holder passes to the statements.
#[derive(Clone, Copy)]
struct Fence {
    row: &'static str,
    token: i64,
    floor: i64,
}

/// The row of a lock, and those of the slots of a semaphore of two.
const ROW: &str = "alice";
const SLOT_ROWS: [&str; 2] = ["slot 0", "slot 1"];

impl Fence {
    fn exclusive(token: i64) -> Fence {
        Fence { row: ROW, token, floor: token }
    }

    fn of_lock(held: &Held) -> Fence {
        Fence { row: ROW, token: held.token(), floor: held.floor() }
    }

    fn of_slot(held: &Held) -> Fence {
        Fence { row: SLOT_ROWS[held.slot() as usize], ..Fence::exclusive(held.token()) }
    }
}

impl Accounts {
    fn create() -> Accounts {
        let (database, statements) = (Postgres::start(), documented());
        let names: Vec<&str> = statements.keys().map(String::as_str).collect();
        assert_eq!(names, ["CREATE", "UPDATE balance", "UPDATE fence"]);
        database.run(&statements["CREATE"]);
        for row in SLOT_ROWS.iter().chain([&ROW]) {
            database.run(&format!("INSERT INTO account VALUES ('{row}', 100)"));
        }
        Accounts { database, statements }
    }

    fn run(&self, name: &str, Fence { row, token, floor }: Fence, balance: i64) -> String {
        let sql = self.statements[name].replace("$token", &token.to_string());
        let sql = sql.replace("$floor", &floor.to_string()).replace("$id", &format!("'{row}'"));
        self.database.run(&sql.replace("$balance", &balance.to_string()))
    }

    /// Whether the write is accepted.
    fn write(&self, fence: Fence, balance: i64) -> bool {
        self.run("UPDATE balance", fence, balance) == "UPDATE 1"
    }

    /// Raises the fence. Returns the balance, unless it is refused.
    fn read(&self, fence: Fence) -> Option<i64> {
        let printed = self.run("UPDATE fence", fence, 0);
        printed.strip_suffix("\nUPDATE 1").map(|balance| balance.parse().expect("a number"))
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn a_database_refuses_a_stale_holder() {
    let accounts = Accounts::create();
    let cluster = Cluster::start(1).await;
    let wire = WireClient::connect(&cluster.endpoint(0)).await;
    let (lease, first) = lock(&wire, "account/alice").await;
    let first = Fence::exclusive(first);
    assert!(accounts.write(first, 90));
    // The first holder loses its lease without noticing.
    wire.lease_revoke(lease).await.expect("the end of the lease");
    let second = Fence::exclusive(lock(&wire, "account/alice").await.1);
    assert!(accounts.write(first, 80), "the row has not seen the new holder yet");
    assert_eq!(accounts.read(second), Some(80));
    assert!(!accounts.write(first, 70));
    assert_eq!(accounts.read(first), None);
    assert!(accounts.write(second, 60));
    assert!(!accounts.write(first, 50));
    let row = accounts.database.run("SELECT balance, fence FROM account WHERE id = 'alice'");
    assert_eq!(row, format!("60|{}", second.token));
}

/// A member with sessions, whose holders each have a client of their own.
struct Holders {
    cluster: Cluster,
    wire: WireClient,
}

impl Holders {
    async fn start() -> Holders {
        let cluster = Cluster::start(1).await;
        eventually(SOON, "the cluster has sessions", || async {
            cluster.metric(0, "holdfast_cluster_version").await.filter(|version| *version >= 2.0)
        })
        .await;
        Holders { wire: WireClient::connect(&cluster.endpoint(0)).await, cluster }
    }

    async fn take(&self, request: impl FnOnce(&Client) -> Request) -> Held {
        let config = Config::default().endpoints(self.cluster.endpoints());
        let client = config.ttl(Duration::from_secs(60)).build().expect("a client");
        within(SOON, "the grant", request(&client).acquire()).await.expect("granted")
    }

    /// Ends the holder's lease, as a long pause of its process does.
    async fn expire(&self, held: Held) {
        self.wire.lease_revoke(held.lease()).await.expect("the end of the lease");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn a_database_accepts_living_readers_and_writers_and_refuses_those_that_were_succeeded() {
    let (accounts, holders) = (Accounts::create(), Holders::start().await);
    let older = holders.take(|client| client.read("alice")).await;
    let newer = holders.take(|client| client.read("alice")).await;
    let readers = [Fence::of_lock(&newer), Fence::of_lock(&older)];
    assert_eq!(readers.map(|reader| accounts.read(reader)), [Some(100); 2], "both hold");
    holders.expire(older).await;
    holders.expire(newer).await;

    let held = holders.take(|client| client.lock("alice")).await;
    let writer = Fence::of_lock(&held);
    assert!(accounts.write(writer, 90));
    assert_eq!(readers.map(|reader| accounts.read(reader)), [None; 2], "a writer has followed");

    held.downgrade().await.expect("a downgrade");
    let beside = holders.take(|client| client.read("alice")).await;
    assert_eq!(accounts.read(Fence::of_lock(&beside)), Some(90));
    assert_eq!(accounts.read(writer), Some(90), "it still holds, as a reader");
    holders.expire(held).await;
    holders.expire(beside).await;

    let held = holders.take(|client| client.lock("alice")).await;
    let writer = Fence::of_lock(&held);
    assert!(accounts.write(writer, 80));
    holders.expire(held).await;
    let reader = holders.take(|client| client.read("alice")).await;
    assert_eq!(accounts.read(Fence::of_lock(&reader)), Some(80));
    assert!(!accounts.write(writer, 70), "a reader has followed");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn a_database_refuses_a_former_holder_of_a_slot_while_an_older_holder_lives() {
    let (accounts, holders) = (Accounts::create(), Holders::start().await);
    let permit = || holders.take(|client| client.semaphore("exports", 2));
    let (oldest, expiring) = (permit().await, permit().await);
    let (living, former) = (Fence::of_slot(&oldest), Fence::of_slot(&expiring));
    assert!(accounts.write(former, 90) && accounts.write(living, 91), "both hold");
    holders.expire(expiring).await;
    let successor = permit().await;
    assert_eq!(accounts.read(Fence::of_slot(&successor)), Some(90), "it has the free slot");
    assert!(!accounts.write(former, 80));
    assert!(accounts.write(living, 81) && accounts.write(Fence::of_slot(&successor), 82));
}
