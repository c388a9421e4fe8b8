//! Plain HTTP requests: from health probes, load balancers and Prometheus.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;
use holdfast_messages::pb::etcdserverpb::alarm_request::AlarmAction;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_messages::pb::etcdserverpb::{AlarmRequest, AlarmType, PutRequest, RangeRequest};

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

const HEALTHY: &str = r#"{"health":"true","reason":""}"#;
const NOT_FOUND: &str = "404 page not found\n";
const READY: &str = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n\
                     [+]non_learner ok\nok\n";

pub(super) struct Answer {
    pub status: u16,
    content_type: String,
    allow: Option<String>,
    pub body: String,
}

async fn ask(member: &Running, request: &str) -> Answer {
    ask_at(&member.endpoint, request).await
}

/// Sends `request`, which consists of a method and a target.
pub(super) async fn ask_at(endpoint: &str, request: &str) -> Answer {
    let address = endpoint.trim_start_matches("http://");
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("{request} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    within("an answer", stream.read_to_string(&mut answer)).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head and a body");
    let header = |name: &str| {
        let fields = head.lines().filter_map(|line| line.split_once(": "));
        let mut found = fields.filter(|(field, _)| field.eq_ignore_ascii_case(name));
        found.next().map(|(_, value)| value.to_owned())
    };
    Answer {
        status: head.split(' ').nth(1).expect("a status").parse().unwrap(),
        content_type: header("content-type").unwrap_or_default(),
        allow: header("allow"),
        body: body.to_owned(),
    }
}

async fn check(member: &Running, expected: &[(&str, u16, &str, &str)]) {
    for (request, status, content_type, body) in expected {
        let answer = ask(member, request).await;
        assert_eq!(
            (answer.status, answer.content_type.as_str(), answer.body.as_str()),
            (*status, *content_type, *body),
            "{request}"
        );
    }
}

#[tokio::test]
async fn version_and_health_probes_answer_like_etcd() {
    let cluster = cluster(1, &[]).await;
    let member = &cluster[0];
    let version = r#"{"etcdserver":"3.7.0","etcdcluster":"3.7.0","storage":"3.7.0"}"#;
    check(
        member,
        &[
            ("GET /version", 200, JSON, version),
            ("GET /health", 200, TEXT, HEALTHY),
            ("GET /health?serializable=true", 200, TEXT, HEALTHY),
            ("GET /livez", 200, TEXT, "ok\n"),
            ("GET /livez?verbose", 200, TEXT, "[+]serializable_read ok\nok\n"),
            ("GET /livez/serializable_read", 200, TEXT, "ok\n"),
            ("GET /livez/linearizable_read", 404, TEXT, NOT_FOUND),
            ("GET /readyz", 200, TEXT, "ok\n"),
            ("GET /readyz?verbose", 200, TEXT, READY),
            ("GET /readyz/non_learner?verbose", 200, TEXT, "[+]non_learner ok\nok\n"),
            ("GET /readyz/nothing", 404, TEXT, NOT_FOUND),
            ("GET /", 404, TEXT, NOT_FOUND),
            ("GET /v2/keys", 404, TEXT, NOT_FOUND),
        ],
    )
    .await;
    for path in ["/version", "/health", "/livez", "/readyz", "/readyz/non_learner"] {
        for method in ["POST", "PUT", "DELETE", "HEAD"] {
            let answer = ask(member, &format!("{method} {path}")).await;
            let body = if method == "HEAD" { "" } else { "Method Not Allowed\n" };
            assert_eq!((answer.status, answer.body.as_str()), (405, body), "{method} {path}");
            assert_eq!(answer.allow.as_deref(), Some("GET"), "{method} {path}");
        }
    }
}

#[tokio::test]
async fn probes_report_alarms_unless_they_are_excluded() {
    let cluster = cluster(1, &[]).await;
    let member = &cluster[0];
    let mut maintenance = MaintenanceClient::new(member.connect().await);
    let mut change = async |action: AlarmAction, alarm: AlarmType| {
        let member_id = member.node().identity().member_id.0;
        let request = AlarmRequest { action: action.into(), member_id, alarm: alarm.into() };
        maintenance.alarm(request).await.unwrap();
    };
    change(AlarmAction::Activate, AlarmType::Nospace).await;
    let no_space = "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n";
    check(
        member,
        &[
            ("GET /health", 503, TEXT, no_space),
            ("GET /health?serializable=true", 503, TEXT, no_space),
            ("GET /health?exclude=CORRUPT", 503, TEXT, no_space),
            ("GET /health?exclude=CORRUPT&exclude=NOSPACE", 200, TEXT, HEALTHY),
            ("GET /livez", 200, TEXT, "ok\n"),
            ("GET /readyz", 200, TEXT, "ok\n"),
        ],
    )
    .await;
    change(AlarmAction::Deactivate, AlarmType::Nospace).await;
    check(member, &[("GET /health", 200, TEXT, HEALTHY)]).await;
    change(AlarmAction::Activate, AlarmType::Corrupt).await;
    let corrupt = "{\"health\":\"false\",\"reason\":\"ALARM CORRUPT\"}\n";
    let damaged = "[-]data_corruption failed: alarm activated: CORRUPT\n";
    let one = format!("{damaged}\n");
    let not_ready = READY
        .replace("[+]data_corruption ok\n", damaged)
        .replace("]non_learner ok\nok\n", "]non_learner ok\n\n");
    check(
        member,
        &[
            ("GET /health", 503, TEXT, corrupt),
            ("GET /livez", 200, TEXT, "ok\n"),
            ("GET /readyz", 503, TEXT, &not_ready),
            ("GET /readyz/data_corruption", 503, TEXT, &one),
            ("GET /readyz?exclude=data_corruption", 200, TEXT, "ok\n"),
        ],
    )
    .await;
}

#[tokio::test]
async fn a_member_without_a_leader_is_live_and_not_ready() {
    let mut cluster = cluster(3, &[]).await;
    let member = cluster.remove(0);
    for other in cluster {
        other.kill().await;
    }
    let mut has_leader = member.node().replica.has_leader();
    within("the leader is lost", has_leader.wait_for(|has_leader| !has_leader)).await.unwrap();
    let no_leader = "{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n";
    check(
        &member,
        &[
            ("GET /health", 503, TEXT, no_leader),
            ("GET /health?serializable=true", 200, TEXT, HEALTHY),
            ("GET /livez", 200, TEXT, "ok\n"),
            ("GET /readyz?exclude=linearizable_read", 200, TEXT, "ok\n"),
        ],
    )
    .await;
    // Waits for a leader like any linearizable read.
    let answer = ask(&member, "GET /readyz").await;
    assert_eq!(answer.status, 503);
    assert!(answer.body.contains("\n[-]linearizable_read failed: "), "{}", answer.body);
}

/// The metrics in etcd's dashboard and alerts, with the labels that they use.
const METRICS: &[(&str, &[&str])] = &[
    ("etcd_cluster_version", &["cluster_version"]),
    ("etcd_debugging_lease_granted_total", &[]),
    ("etcd_debugging_lease_renewed_total", &[]),
    ("etcd_debugging_lease_revoked_total", &[]),
    ("etcd_debugging_mvcc_compact_revision", &[]),
    ("etcd_debugging_mvcc_current_revision", &[]),
    ("etcd_debugging_mvcc_keys_total", &[]),
    ("etcd_debugging_mvcc_pending_events_total", &[]),
    ("etcd_debugging_mvcc_slow_watcher_total", &[]),
    ("etcd_debugging_mvcc_watcher_total", &[]),
    ("etcd_debugging_server_watch_send_loop_control_stream_duration_seconds_bucket", &["le"]),
    ("etcd_debugging_server_watch_send_loop_progress_duration_seconds_bucket", &["le"]),
    ("etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds_sum", &[]),
    ("etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds_count", &[]),
    ("etcd_disk_backend_commit_duration_seconds_bucket", &["le"]),
    ("etcd_disk_backend_defrag_duration_seconds_count", &[]),
    ("etcd_disk_backend_snapshot_duration_seconds_count", &[]),
    ("etcd_disk_defrag_inflight", &[]),
    ("etcd_disk_wal_fsync_duration_seconds_bucket", &["le"]),
    ("etcd_disk_wal_write_bytes_total", &[]),
    ("etcd_mvcc_db_open_read_transactions", &[]),
    ("etcd_mvcc_db_total_size_in_bytes", &[]),
    ("etcd_mvcc_db_total_size_in_use_in_bytes", &[]),
    ("etcd_mvcc_hash_duration_seconds_count", &[]),
    ("etcd_mvcc_hash_rev_duration_seconds_count", &[]),
    ("etcd_network_active_peers", &["Local", "Remote"]),
    ("etcd_network_client_grpc_received_bytes_total", &[]),
    ("etcd_network_client_grpc_sent_bytes_total", &[]),
    ("etcd_network_known_peers", &["Local", "Remote"]),
    ("etcd_network_peer_received_bytes_total", &["From"]),
    ("etcd_network_peer_round_trip_time_seconds_bucket", &["To", "le"]),
    ("etcd_network_peer_sent_bytes_total", &["To"]),
    ("etcd_network_peer_sent_failures_total", &["To"]),
    ("etcd_server_apply_duration_seconds_bucket", &["version", "op", "success", "le"]),
    ("etcd_server_client_requests_total", &["type", "client_api_version"]),
    ("etcd_server_has_leader", &[]),
    ("etcd_server_heartbeat_send_failures_total", &[]),
    ("etcd_server_id", &["server_id"]),
    ("etcd_server_is_leader", &[]),
    ("etcd_server_is_learner", &[]),
    ("etcd_server_leader_changes_seen_total", &[]),
    ("etcd_server_learner_promote_successes", &[]),
    ("etcd_server_proposals_applied_total", &[]),
    ("etcd_server_proposals_committed_total", &[]),
    ("etcd_server_proposals_failed_total", &[]),
    ("etcd_server_proposals_pending", &[]),
    ("etcd_server_quota_backend_bytes", &[]),
    ("etcd_server_range_duration_seconds_bucket", &["success", "le"]),
    ("etcd_server_request_duration_seconds_bucket", &["type", "success", "le"]),
    ("etcd_server_slow_apply_total", &[]),
    ("etcd_server_slow_read_indexes_total", &[]),
    ("etcd_server_snapshot_apply_in_progress_total", &[]),
    ("etcd_server_version", &["server_version"]),
    ("grpc_server_handled_total", &["grpc_service", "grpc_method", "grpc_type", "grpc_code"]),
    ("grpc_server_handling_seconds_bucket", &["grpc_service", "grpc_method", "grpc_type", "le"]),
    ("grpc_server_started_total", &["grpc_service", "grpc_method", "grpc_type"]),
    ("os_fd_limit", &[]),
    ("os_fd_used", &[]),
    ("process_open_fds", &[]),
    ("process_resident_memory_bytes", &[]),
    ("process_start_time_seconds", &[]),
];

#[tokio::test]
async fn all_metrics_of_etcds_dashboard_exist() {
    let cluster = cluster(3, &["--metrics=extensive"]).await;
    for member in &cluster {
        let mut client = KvClient::new(member.connect().await);
        client.put(PutRequest { key: "k".into(), ..Default::default() }).await.unwrap();
        client.range(RangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
        let answer = ask(member, "GET /metrics").await;
        assert_eq!(
            (answer.status, answer.content_type.as_str()),
            (200, holdfast_base::metrics::CONTENT_TYPE)
        );
        for (name, labels) in METRICS {
            let mut samples = answer.body.lines().filter_map(|line| line.strip_prefix(name));
            let found = samples.any(|rest| {
                let has = |label: &&str| rest.contains(&format!("{label}=\""));
                let value = rest.rsplit(' ').next().and_then(|value| value.parse::<f64>().ok());
                rest.starts_with(['{', ' ']) && labels.iter().all(has) && value.is_some()
            });
            assert!(found, "no {name} with {labels:?} in:\n{}", answer.body);
        }
    }
}
