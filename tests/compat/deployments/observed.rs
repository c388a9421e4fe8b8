//! What an operator sees of a cluster in its log and its metrics.

use std::path::Path;
use std::time::Duration;

use holdfast_harness::Cluster;
use holdfast_harness::program::{command, program};
use holdfast_harness::wait::eventually;
use holdfast_messages::pb::etcdserverpb as etcd;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::holdfastpb::session_request::{Enter, Open, Request, Want};
use holdfast_messages::pb::holdfastpb::{AcquireRequest, ForceReleaseRequest, SessionRequest};
use serde_json::{Value, json};
use time::OffsetDateTime;

const LIMIT: Duration = Duration::from_secs(40);

/// The lines of a member whose message begins with `message`.
fn lines(cluster: &Cluster, member: usize, message: &str) -> Vec<Value> {
    let log = cluster.log(member);
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.filter(|line| line["msg"].as_str().unwrap().starts_with(message)).collect()
}

/// Waits for a line with this message that has all of `fields`.
async fn line(cluster: &Cluster, member: usize, message: &str, fields: Value) -> Value {
    let has_fields =
        |line: &Value| fields.as_object().unwrap().iter().all(|(name, it)| line[name] == *it);
    let find = || async { lines(cluster, member, message).into_iter().find(has_fields) };
    let found = tokio::time::timeout(LIMIT, eventually(2 * LIMIT, message, find)).await;
    found.unwrap_or_else(|_| panic!("no {message:?} with {fields} in:\n{}", cluster.log(member)))
}

async fn wait_for_metric(cluster: &Cluster, member: usize, name: &str, is_it: fn(f64) -> bool) {
    let found = || async { cluster.metric(member, name).await.filter(|value| is_it(*value)) };
    eventually(LIMIT, name, found).await;
}

async fn sum(cluster: &Cluster, name: &str) -> f64 {
    let mut sum = 0.0;
    for member in 0..cluster.size() {
        sum += cluster.metric(member, name).await.expect(name);
    }
    sum
}

fn holdfast(words: &[&str]) -> std::process::Output {
    command(program()).args(words).output().unwrap()
}

#[tokio::test]
async fn locks_are_counted_everywhere_and_each_loss_once() {
    const EXPIRED: &str = r#"holdfast_locks_lost_total{prefix="",cause="expired"}"#;
    const HELD: &str = r#"holdfast_locks_held{prefix="jobs/"}"#;
    const WAITERS: &str = r#"holdfast_lock_waiters{prefix="jobs/"}"#;
    let flags = ["--holdfast-metrics-lock-prefixes=j,jobs/"];
    let mut cluster = Cluster::start_with(3, &flags).await;
    let via = (cluster.leader().await + 1) % 3;
    let mut locks = LocksClient::new(cluster.channel(via));
    let acquire = |name: &'static str, owner: &str, ttl_seconds| AcquireRequest {
        name: name.into(),
        owner: owner.into(),
        ttl_seconds,
        ..Default::default()
    };
    let hung = locks.acquire(acquire("jobs/a", "hung", 600)).await.unwrap().into_inner();
    let open = Request::Open(Open { owner: String::new(), ttl_seconds: 600 });
    let (sender, requests) = futures::channel::mpsc::unbounded();
    let send = |request| sender.unbounded_send(SessionRequest { request: Some(request) }).unwrap();
    send(open);
    let mut waiter = locks.session(requests).await.unwrap().into_inner();
    waiter.message().await.unwrap();
    let wants = vec![Want { name: "jobs/a".into(), weight: 1, limit: 1, ..Want::default() }];
    send(Request::Enter(Enter { id: 1, wants, ..Enter::default() }));
    locks.acquire(acquire("other\n", "paused", 2)).await.unwrap();

    let find = || async { (0..3).find(|it| !lines(&cluster, *it, "a holder lost").is_empty()) };
    let counter = eventually(LIMIT, "the loss", find).await;
    let fields = json!({"lock": "other\\n", "owner": "paused", "cause": "expired"});
    line(&cluster, counter, "a holder lost its lock", fields).await;
    assert_eq!(
        (sum(&cluster, EXPIRED).await, sum(&cluster, "holdfast_sessions").await),
        (1.0, 1.0)
    );
    // The start replays the loss, which the state on disk does not have yet.
    let restarted = if counter == via { (via + 1) % 3 } else { counter };
    cluster.kill(restarted);
    cluster.restart(restarted).await;
    assert_eq!(cluster.metric(restarted, EXPIRED).await, Some(0.0));
    let logged = (0..3).flat_map(|member| lines(&cluster, member, "a holder lost its lock"));
    assert_eq!(logged.count(), 1);
    for member in 0..3 {
        wait_for_metric(&cluster, member, HELD, |held| held == 1.0).await;
        wait_for_metric(&cluster, member, WAITERS, |waiters| waiters == 1.0).await;
        for age in ["hold", "wait"] {
            let name = format!(r#"holdfast_lock_oldest_{age}_seconds{{prefix="jobs/"}}"#);
            wait_for_metric(&cluster, member, &name, |seconds| seconds >= 1.0).await;
        }
        assert_eq!(cluster.metric(member, r#"holdfast_locks_held{prefix="j"}"#).await, Some(0.0));
    }

    let (name, token) = ("jobs/a".into(), hung.token);
    let force = ForceReleaseRequest { name, token, by: "me".into(), reason: "hangs".into() };
    locks.force_release(force).await.unwrap();
    line(&cluster, via, "a lock was released by force", json!({"owner": "hung", "waiters": 1}))
        .await;
    let mut fenced =
        tonic::Request::new(etcd::PutRequest { key: "k".into(), ..Default::default() });
    fenced.metadata_mut().insert("holdfast-fence", format!("jobs/a={token}").parse().unwrap());
    etcd::kv_client::KvClient::new(cluster.channel(via)).put(fenced).await.unwrap_err();
    for (name, expected) in [
        (r#"holdfast_locks_lost_total{prefix="jobs/",cause="forced"}"#, 1.0),
        (r#"holdfast_lock_hold_seconds_count{prefix="jobs/"}"#, 1.0),
        (r#"holdfast_lock_wait_seconds_count{prefix="jobs/"}"#, 2.0),
        (r#"holdfast_lock_wait_seconds_bucket{prefix="jobs/",le="0.256"}"#, 1.0),
        ("holdfast_fences_refused_total", 1.0),
    ] {
        assert_eq!(sum(&cluster, name).await, expected, "{name}");
    }
    assert_eq!(cluster.metric(via, WAITERS).await, Some(0.0));
}

#[tokio::test]
async fn the_log_names_leaders_and_the_members_that_a_quorum_lacks() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.leader().await;
    cluster.kill(first);
    let second = cluster.leader().await;
    let third = 3 - first - second;
    let [first_name, second_name, third_name] =
        [first, second, third].map(|member| cluster.name(member).to_owned());
    let failed = json!({"previous": first_name, "cause": "the previous leader failed"});
    line(&cluster, second, "the cluster has a new leader", failed).await;
    line(&cluster, third, "the cluster has a new leader", json!({"leader": second_name})).await;
    // A member that has never reached the first one reports it only after a grace, and its return only after that report.
    for member in [second, third] {
        line(&cluster, member, "a member does not answer", json!({"member": first_name})).await;
    }

    cluster.kill(third);
    let mut missing = [first_name.clone(), third_name];
    missing.sort();
    line(&cluster, second, "quorum lost", json!({"missing": missing.join(","), "needed": 2})).await;
    cluster.restart(first).await;
    line(&cluster, second, "quorum regained", json!({})).await;
    line(&cluster, second, "a member answers again", json!({"member": first_name})).await;

    let leader = cluster.leader().await;
    cluster.terminate(leader, LIMIT).await;
    let successor = first + second - leader;
    line(&cluster, successor, "the cluster has a new leader", json!({"cause": "handed over"}))
        .await;
}

#[tokio::test]
async fn changes_are_logged_with_their_caller_and_refused_ones_are_not() {
    use etcd::alarm_request::AlarmAction;
    let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
    let mut members = etcd::cluster_client::ClusterClient::new(cluster.channel(0));
    let url = "http://127.0.0.1:1";
    let add = etcd::MemberAddRequest { peer_ur_ls: vec![url.into()], is_learner: true };
    let id = members.member_add(add).await.unwrap().into_inner().member.unwrap().id;
    members.member_remove(etcd::MemberRemoveRequest { id }).await.unwrap();
    members.member_remove(etcd::MemberRemoveRequest { id }).await.unwrap_err();
    let mut maintenance = etcd::maintenance_client::MaintenanceClient::new(cluster.channel(0));
    for action in [AlarmAction::Activate, AlarmAction::Deactivate, AlarmAction::Deactivate] {
        let alarm = etcd::AlarmType::Corrupt.into();
        let request = etcd::AlarmRequest { action: action.into(), member_id: 9, alarm };
        maintenance.alarm(request).await.unwrap();
    }
    let mut auth = etcd::auth_client::AuthClient::new(cluster.channel(0));
    let (name, password) = ("root".to_owned(), "hunter2".to_owned());
    let root = etcd::AuthUserAddRequest { name, password, ..Default::default() };
    auth.user_add(root.clone()).await.unwrap();
    auth.user_add(root.clone()).await.unwrap_err();
    let grant = etcd::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    auth.user_grant_role(grant).await.unwrap();
    auth.auth_enable(etcd::AuthEnableRequest {}).await.unwrap();
    let login = etcd::AuthenticateRequest { name: root.name, password: root.password };
    let token = auth.authenticate(login).await.unwrap().into_inner().token;
    let mut role = tonic::Request::new(etcd::AuthRoleAddRequest { name: "a\nb".into() });
    role.metadata_mut().insert("token", token.parse().unwrap());
    auth.role_add(role).await.unwrap();

    line(&cluster, 0, "a role was added", json!({"role": "a\\nb", "user": "root"})).await;
    for (message, field, value) in [
        ("a member was added", "peer_urls", url),
        ("a member was removed", "member", url),
        ("an alarm was raised", "alarm", "CORRUPT"),
        ("an alarm was disarmed", "alarm", "CORRUPT"),
        ("a user was added", "account", "root"),
        ("a role was granted", "role", "root"),
    ] {
        let found = lines(&cluster, 0, message);
        assert!(found.len() == 1 && found[0][field] == value, "{message}: {found:?}");
        assert!(found[0]["client"].as_str().unwrap().starts_with("127.0.0.1:"));
    }
    assert!(!cluster.log(0).contains("hunter2"));
}

#[tokio::test]
async fn only_a_backup_sets_the_age_of_the_backup_and_a_restart_keeps_it() {
    const AT: &str = "holdfast_last_snapshot_timestamp_seconds";
    const AGE: &str = "holdfast_backup_age_seconds";
    let mut cluster = Cluster::start(1).await;
    let endpoint = cluster.endpoint(0);
    assert!(holdfast(&["compare", &endpoint, &endpoint]).status.success());
    assert_eq!(cluster.metric(0, AT).await, Some(0.0));
    assert_eq!(cluster.metric(0, AGE).await, Some(f64::INFINITY));
    let file = cluster.dir().join("backup").display().to_string();
    assert!(holdfast(&["snapshot", "save", "--endpoints", &endpoint, &file]).status.success());
    let at = cluster.metric(0, AT).await.filter(|at| *at > 0.0).expect("a time");
    cluster.terminate(0, LIMIT).await;
    cluster.restart(0).await;
    assert_eq!(cluster.metric(0, AT).await, Some(at));
    assert!(cluster.metric(0, AGE).await.unwrap().is_finite());
}

/// Writes a self-signed certificate of a year that ends in `days`, with its key. Returns its end.
fn write_certificate(file: &Path, days: i64) -> f64 {
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name.push(rcgen::DnType::CommonName, "m");
    params.not_after = OffsetDateTime::now_utc() + time::Duration::days(days);
    params.not_before = params.not_after - time::Duration::days(365);
    let key = rcgen::KeyPair::generate().unwrap();
    let (draft, certificate) = (file.with_extension("new"), params.self_signed(&key).unwrap());
    std::fs::write(&draft, certificate.pem() + &key.serialize_pem()).unwrap();
    std::fs::rename(draft, file).unwrap();
    params.not_after.unix_timestamp() as f64
}

#[tokio::test]
async fn an_expired_certificate_is_named_and_its_successor_is_loaded_without_a_connection() {
    let mut cluster = Cluster::prepare(1, &[]);
    let authority = holdfast_harness::certificates::Authority::new();
    let url = cluster.serve_tls(0, &authority);
    let file = authority.file("both");
    let expired_at = write_certificate(Path::new(&file), -1);
    cluster.set_flag(0, "--cert-file", &file);
    cluster.set_flag(0, "--key-file", &file);
    cluster.start_all().await;
    let metric = |name| format!(r#"holdfast_certificate_{name}{{file="{file}",subject="CN=m"}}"#);
    let expiry = metric("expiry_timestamp_seconds");
    assert_eq!(cluster.metric(0, &expiry).await, Some(expired_at));
    line(&cluster, 0, "a certificate has expired", json!({"file": file})).await;
    for _ in 0..2 {
        let health = holdfast(&["health", "--endpoints", &url, "--cacert", &file]);
        assert!(!health.status.success());
    }

    let renewed_until = write_certificate(Path::new(&file), 10);
    line(&cluster, 0, "a certificate was reloaded", json!({"file": file})).await;
    line(&cluster, 0, "a certificate expires soon", json!({"file": file})).await;
    assert_eq!(cluster.metric(0, &expiry).await, Some(renewed_until));
    assert_eq!(cluster.metric(0, &metric("expires_soon")).await, Some(1.0));
    cluster.terminate(0, LIMIT).await;
    let rejected = lines(&cluster, 0, "rejected connection");
    assert!(rejected.len() >= 2 && rejected[1]["repeated"].is_u64(), "{rejected:?}");
    let error = rejected[0]["error"].as_str().unwrap();
    assert!(error.contains(&format!("{file}: it expired at 2")), "{error}");
}

#[tokio::test]
async fn a_member_that_the_others_would_refuse_does_not_start() {
    let mut cluster = Cluster::prepare(2, &[]);
    let file = cluster.dir().join("peer").display().to_string();
    write_certificate(Path::new(&file), -1);
    let url = format!("https://127.0.0.1:{}", cluster.peer_port(0));
    cluster.advertise_peer(0, &url);
    cluster.set_flag(0, "--listen-peer-urls", &url);
    for flag in ["--peer-cert-file", "--peer-key-file", "--peer-trusted-ca-file"] {
        cluster.add_flags(0, &[flag, &file]);
    }
    cluster.spawn(0);
    cluster.wait_for_exit(0, LIMIT).await;
    let log = cluster.log(0);
    assert!(log.contains(&format!("holdfast: TLS: {file}: the certificate expired at 2")), "{log}");
}
