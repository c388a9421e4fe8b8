//! A restored cluster grants no lock, in any way, until the holders of the old cluster must have stopped.

use std::path::Path;
use std::time::{Duration, Instant};

use etcd_client::{Client, Compare, CompareOp, LockOptions, PutOptions, Txn, TxnOp};
use futures::future::{LocalBoxFuture, join_all};
use holdfast_e2e::check::{AFTER_ELECTION, SOON, status_of};
use holdfast_e2e::process::{Finished, run_program_to_end};
use holdfast_e2e::program::{etcdctl, program};
use holdfast_e2e::{Cluster, Exit, eventually};
use holdfast_harness::Release;
use tonic::Code;

const PAUSE: Duration = Duration::from_secs(20);
const LIMIT: Duration = Duration::from_secs(180);
const GUARD: &str = "the pause after a restore";

/// Runs `script` in a shell, with `$0` set to `program`.
async fn shell(cluster: &Cluster, program: &Path, script: &str) -> Finished {
    let script = format!("export ETCDCTL_ENDPOINTS={}; {script}", cluster.endpoints().join(","));
    let arguments = ["-c".to_owned(), script, program.display().to_string()];
    let finished = run_program_to_end(Path::new("sh"), cluster.dir(), &arguments, LIMIT).await;
    finished.unwrap_or_else(|| panic!("it has not ended: {}", arguments[1]))
}

async fn must(cluster: &Cluster, program: &Path, script: &str) -> Finished {
    let finished = shell(cluster, program, script).await;
    assert_eq!(finished.exit, Exit::Code(0), "{script}: {finished:?}");
    finished
}

/// Restores the `members` of `cluster` over their old data, and returns a time before its first election.
async fn restore(cluster: &mut Cluster, members: usize, options: &str) -> Instant {
    cluster.extend_deadline(2 * LIMIT);
    cluster.kill_all();
    for member in 0..members {
        let flags = cluster.identity(member).join(" ");
        must(cluster, program(), &format!("$0 restore saved --replace-data {options} {flags}"))
            .await;
    }
    let before = Instant::now();
    cluster.start_all().await;
    before
}

async fn new_lease(client: &mut Client, ttl_seconds: i64) -> i64 {
    client.lease_grant(ttl_seconds, None).await.expect("a lease").id()
}

/// The lock of python-etcd3, Patroni and others.
fn create_if_absent(key: &str, lease: i64) -> Txn {
    let put = TxnOp::put(key, "", Some(PutOptions::new().with_lease(lease)));
    Txn::new().when([Compare::create_revision(key, CompareOp::Equal, 0)]).and_then([put])
}

/// `cli` is the CLI of some release, with its library.
async fn every_caller_waits_and_is_then_served(cli: &Path) {
    let mut cluster = Cluster::start(3).await;
    must(&cluster, program(), "$0 snapshot save saved").await;
    let pause = format!("--holdfast-restore-pause {}s", PAUSE.as_secs());
    let began = restore(&mut cluster, 3, &pause).await;

    let cluster = &cluster;
    let acquire = format!("{}/v1/locks/acquire", cluster.endpoint(1));
    let post = |body: &str| {
        format!("until curl --silent --fail --json '{body}' {acquire}; do sleep 0.2; done")
    };
    let scripts = [
        (cli, "$0 lock session -- true".to_owned()),
        (cli, "$0 lock pool --limit 5 -- true".to_owned()),
        (cli, "$0 lock first --and second -- true".to_owned()),
        (cli, "$0 lock job --once monday -- true".to_owned()),
        (cli, "$0 elect leader me -- true".to_owned()),
        (cli, "until $0 lock tried --try -- true; do sleep 1; done".to_owned()),
        (cli, post(r#"{"name": "http", "wait_seconds": 30}"#)),
        (cli, post(r#"{"name": "http-try"}"#)),
        (etcdctl(), "$0 lock recipe true".to_owned()),
    ];
    let mut callers = Vec::<LocalBoxFuture<'_, &str>>::new();
    for (program, script) in &scripts {
        callers.push(Box::pin(async move {
            must(cluster, program, script).await;
            script.as_str()
        }));
    }
    callers.push(Box::pin(async {
        cluster.client(0).await.lock("without a lease", None).await.expect("the lock");
        "Lock"
    }));
    callers.push(Box::pin(async {
        let mut client = cluster.client(1).await;
        let lease = new_lease(&mut client, 600).await;
        client.campaign("campaign", "me", lease).await.expect("elected");
        "Campaign"
    }));
    callers.push(Box::pin(async {
        let mut client = cluster.client(2).await;
        let txn = create_if_absent("/locks/one-key", new_lease(&mut client, 600).await);
        eventually(LIMIT, "the key", || async { client.clone().txn(txn.clone()).await.ok() }).await;
        "one key"
    }));
    let timed = callers.into_iter().map(async |caller| (caller.await, began.elapsed()));
    for (caller, waited) in join_all(timed).await {
        assert!(waited >= PAUSE, "{caller} got its lock after {waited:?}");
    }
    assert!((0..3).all(|member| !cluster.log(member).contains("a holder lost its lock")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_kind_of_lock_is_granted_during_the_pause() {
    every_caller_waits_and_is_then_served(program()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs latest_release"]
async fn the_library_of_the_latest_release_waits_through_the_pause() {
    every_caller_waits_and_is_then_served(&Release::latest().program()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pause_covers_an_idle_session_and_outlasts_restarts_while_the_cluster_serves() {
    let mut cluster = Cluster::start_with(3, &["--holdfast-hold-version"]).await;
    let mut client = cluster.client(0).await;
    let [idle, holder] = [new_lease(&mut client, 900).await, new_lease(&mut client, 30).await];
    let with_lease = |lease| Some(LockOptions::new().with_lease(lease));
    client.lock("held", with_lease(holder)).await.expect("the lock");
    let config = holdfast_client::Config::default().endpoints(cluster.endpoints());
    let session = config.ttl(Duration::from_secs(600)).build().expect("a client");
    session.lock("earlier").acquire().await.expect("the lock").release().await.expect("released");
    must(&cluster, program(), "$0 snapshot save saved").await;
    restore(&mut cluster, 3, "").await;

    for _ in 0..2 {
        let status = must(&cluster, program(), "$0 status --wait 2m && $0 health").await.stdout;
        let (_, rest) = status.split_once("grants no lock for another ").expect(&status);
        let left: u64 = rest.split('s').next().and_then(|it| it.parse().ok()).expect(&status);
        assert!((61..=600).contains(&left), "{status}");
        let tried = shell(&cluster, program(), "$0 lock free --try -- true").await;
        assert!(tried.exit == Exit::Code(75) && tried.stderr.contains(GUARD), "{tried:?}");
        cluster.kill_all();
        cluster.start_all().await;
    }

    let mut client = cluster.client(1).await;
    let lease = new_lease(&mut client, 600).await;
    let registration = Some(PutOptions::new().with_lease(lease));
    client.put("services/a", "10.0.0.1", registration).await.expect("a put");
    client.lease_keep_alive(lease).await.expect("a new lease is renewed");
    let (code, text) = status_of(client.txn(create_if_absent("/locks/one-key", lease)).await);
    assert!(code == Code::Unavailable && text.contains("after a restore"), "{text}");
    assert!(status_of(client.leader("free").await).1.contains("no leader"));
    // Its client may hold a lock that the backup lacks.
    client.lease_keep_alive(idle).await.expect_err("a lease of the backup has ended");
    // Its place from the backup is the first, but another client may have had the lock since.
    assert!(status_of(client.lock("held", with_lease(holder)).await).1.contains("lease not found"));
    assert!(client.lease_time_to_live(holder, None).await.expect("the lease").ttl() > 60);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_cluster_ends_the_pause_by_itself_also_after_force_new_cluster() {
    let mut cluster = Cluster::start(1).await;
    cluster.kill(0);
    cluster.add_flags(0, &["--force-new-cluster", "--holdfast-restore-pause=5s"]);
    let began = Instant::now();
    cluster.restart(0).await;
    let is_over =
        || async { cluster.log(0).contains("the pause after the restore is over").then_some(()) };
    eventually(AFTER_ELECTION + SOON, "the end of the pause", is_over).await;
    assert!(began.elapsed() >= Duration::from_secs(5));
    let token = must(&cluster, program(), "$0 lock job --try -- sh -c 'echo $ETCD_LOCK_REV'").await;
    assert_eq!(token.stdout.trim().len(), 14, "{token:?}");
}
