//! An administrator finds the user or the prefix that fills the cluster, and revokes that user's leases.

use futures::future::try_join_all;
use holdfast_harness::Cluster;
use holdfast_harness::wait::eventually;
use holdfast_messages::pb::etcdserverpb::auth_client::AuthClient;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::{AuthenticateRequest, LeaseGrantRequest, PutRequest};
use holdfast_messages::pb::holdfastpb::RevokeLeasesRequest;
use holdfast_messages::pb::holdfastpb::usage_client::UsageClient;
use serde_json::{Value, json};
use tonic::{Code, Request};

use crate::users::{Shell, assert_has};
use crate::{LIMIT, is_etcd, member, run};

async fn token(cluster: &Cluster, name: &str) -> String {
    let login = AuthenticateRequest { name: name.to_owned(), password: "pw".to_owned() };
    AuthClient::new(cluster.channel(0)).authenticate(login).await.unwrap().into_inner().token
}

fn by<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

async fn row(root: &Shell, user: &str) -> Value {
    let usage = root.json("usage").await;
    let mut users = usage["users"].as_array().unwrap().iter();
    users.find(|it| it["user"] == user).cloned().unwrap_or_default()
}

async fn await_latest_version(root: &Shell) {
    let has_no_note = || async { root.notes("usage").await.is_empty().then_some(()) };
    eventually(LIMIT, "the latest cluster version", has_no_note).await;
}

#[tokio::test]
async fn the_largest_prefix_is_first_and_can_be_divided() {
    let (cluster, at) = member().await;
    let shell = Shell::new(at);
    if is_etcd() {
        assert_has(&shell.refusal("usage").await, "needs Holdfast");
        return;
    }
    let client = KvClient::new(cluster.channel(0));
    let put = async |number: u32| {
        let key = format!("red/cache/{}/{number}", number % 2).into();
        client.clone().put(PutRequest { key, ..Default::default() }).await
    };
    try_join_all((100..700).map(put)).await.unwrap();
    shell.out("put z\x1b/k v").await;
    let usage = shell.json("usage").await;
    let largest = json!({"prefix": "cmVkL2NhY2hlLw==", "keys": 600, "size_bytes": 600 * (15 + 256), "is_flat": false});
    assert_eq!((&usage["prefixes"][0], &usage["keys"]), (&largest, &json!(601)));
    assert!(!shell.out("usage").await.contains('\x1b'));
    let divided = shell.out("usage red/cache/").await;
    assert_has(&divided, "300   red/cache/1/\n");
    assert_has(&divided, "600   (all)\n");
}

#[tokio::test]
async fn leases_without_a_user_are_revoked_by_the_name_of_their_row() {
    if is_etcd() {
        return;
    }
    let (cluster, at) = member().await;
    let mut client = LeaseClient::new(cluster.channel(0));
    for id in 1..=3 {
        client.lease_grant(LeaseGrantRequest { ttl: 600, id }).await.unwrap();
    }
    let unset = run(&at, &["user", "revoke-leases", ""]).await;
    assert_has(&String::from_utf8_lossy(&unset.stderr), "the name is empty");
    for revoked in [3, 0] {
        let output = run(&at, &["user", "revoke-leases", "(no user)"]).await;
        let expected = format!("Leases revoked: {revoked}\nRecords of jobs spared: 0\n");
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{output:?}");
    }
}

#[tokio::test]
async fn revoking_ends_one_users_leases_and_spares_its_finished_jobs() {
    if is_etcd() {
        return;
    }
    let (cluster, root) = Shell::with_teams().await;
    await_latest_version(&root).await;
    let red = root.of("red:pw");
    let (mut finished, _) = red.holder("lock red/nightly --once monday --retention 1h").await;
    finished.unblock().await;
    assert_eq!(finished.code().await, Some(0));
    let (job, _) = red.holder("lock red/job --owner first").await;
    let (mut other, _) = root.of("blue:pw").holder("lock blue/job").await;
    let (of_red, client) = (token(&cluster, "red").await, LeaseClient::new(cluster.channel(0)));
    let grant = async |id| {
        client.clone().lease_grant(by(&of_red, LeaseGrantRequest { ttl: 600, id })).await
    };
    try_join_all((1..=300).map(grant)).await.unwrap();

    for line in ["usage", "user revoke-leases blue", "user revoke-leases red --dry-run"] {
        assert_has(&red.refusal(line).await, "role root");
    }
    assert_has(&root.refusal("user revoke-leases rde").await, "is not a user");
    let [out, warning] = root.exits(0, "user revoke-leases red --dry-run").await;
    assert_eq!(out, "Leases to revoke: 301\nRecords of jobs to spare: 1\n");
    assert_has(&warning, "(holders: 1, waiters: 0):\nholdfast:   red/job: holder first\n");
    let before = row(&root, "red").await;
    assert_eq!([&before["sessions"], &before["places"], &before["leases"]], [1, 1, 302]);

    let [out, repeated] = root.exits(0, "user revoke-leases red").await;
    assert_eq!(out, "Leases revoked: 301\nRecords of jobs spared: 1\n");
    assert_eq!(repeated, warning);
    assert_eq!(job.code().await, Some(74));
    assert_has(&root.out("runs red/nightly monday").await, "succeeded");
    other.unblock().await;
    assert_eq!(other.code().await, Some(0));

    // Not red, whose job may have begun to open another session when it lost the first.
    root.of("blue:pw").lease().await;
    root.out("user delete blue").await;
    assert_has(&root.out("user revoke-leases blue").await, "revoked: 1\n");
}

#[tokio::test]
async fn a_member_checks_each_lease_again_before_it_revokes() {
    if is_etcd() {
        return;
    }
    let (cluster, root) = Shell::with_teams().await;
    await_latest_version(&root).await;
    let red = root.of("red:pw");
    let ids = [red.lease().await, red.lease().await, root.lease().await, "7".to_owned()];
    red.out(&format!("put red/job.once/1 record --lease {}", ids[0])).await;
    let leases = Vec::from(ids.map(|id| i64::from_str_radix(&id, 16).unwrap()));
    let revoke = async |caller: &str, user: &str| {
        let request = RevokeLeasesRequest { user: user.to_owned(), leases: leases.clone() };
        let request = by(&token(&cluster, caller).await, request);
        UsageClient::new(cluster.channel(0)).revoke_leases(request).await
    };
    assert_eq!(revoke("blue", "red").await.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(revoke("root", "").await.unwrap().get_ref().revoked, 0, "each has a user");
    let answer = revoke("root", "red").await.unwrap().into_inner();
    assert_eq!((answer.revoked, answer.spared), (1, 1));
}

#[tokio::test]
async fn connections_are_counted_once_at_all_members_that_answer() {
    if is_etcd() {
        return;
    }
    let mut cluster = Cluster::start_with(3, &["--bcrypt-cost=4"]).await;
    let shells = [0, 1, 2].map(|it| Shell::new(format!("127.0.0.1:{}", cluster.client_port(it))));
    for line in ["user add root:pw", "user add red:pw --prefix red/", "auth enable"] {
        shells[0].out(line).await;
    }
    let root = shells[0].of("root:pw");
    await_latest_version(&root).await;
    let mut jobs = Vec::new();
    for shell in &shells {
        jobs.push(shell.of("red:pw").holder("lock red/job --shared").await);
    }
    let expected =
        json!({"user": "red", "connections": 3, "sessions": 3, "places": 3, "leases": 3});
    let is_counted = || async { (row(&root, "red").await == expected).then_some(()) };
    eventually(LIMIT, "one connection for each job", is_counted).await;
    cluster.kill(2);
    assert_has(&root.notes("usage --command-timeout 25s").await, "connections of m3 are missing");
}
