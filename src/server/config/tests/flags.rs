//! The flags of etcd's releases.

use super::*;
use crate::tls::IdentityFiles;

/// All flags of etcd 3.5 to 3.7. Each must have an effect here, or be ignored or rejected; none is unknown.
const ETCD_FLAGS: &str = "
    name data-dir wal-dir snapshot-count heartbeat-interval election-timeout initial-election-tick-advance
    listen-peer-urls listen-client-urls listen-client-http-urls max-snapshots max-wals quota-backend-bytes
    backend-bbolt-freelist-type backend-batch-interval backend-batch-limit max-txn-ops max-request-bytes
    max-concurrent-streams enable-grpc-gateway grpc-keepalive-min-time grpc-keepalive-interval
    grpc-keepalive-timeout socket-reuse-port socket-reuse-address raft-read-timeout raft-write-timeout
    initial-advertise-peer-urls initial-cluster initial-cluster-state initial-cluster-token
    advertise-client-urls discovery discovery-fallback discovery-proxy discovery-srv discovery-srv-name
    discovery-token discovery-endpoints discovery-dial-timeout discovery-request-timeout
    discovery-keepalive-time discovery-keepalive-timeout discovery-insecure-transport
    discovery-insecure-skip-tls-verify discovery-cert discovery-key discovery-cacert discovery-user
    discovery-password strict-reconfig-check pre-vote auto-compaction-retention auto-compaction-mode
    enable-v2 v2-deprecation cert-file key-file client-cert-auth client-cert-file client-key-file
    client-crl-file client-cert-allowed-hostname trusted-ca-file auto-tls peer-cert-file peer-key-file
    peer-client-cert-auth peer-trusted-ca-file peer-cert-allowed-cn peer-cert-allowed-hostname peer-auto-tls
    peer-client-cert-file peer-client-key-file peer-skip-client-san-verification self-signed-cert-validity
    peer-crl-file cipher-suites cors host-whitelist tls-min-version tls-max-version auth-token bcrypt-cost
    auth-token-ttl enable-pprof metrics listen-metrics-urls logger log-outputs log-level log-format
    enable-log-rotation log-rotation-config-json disable-log-sampling enable-distributed-tracing
    distributed-tracing-address distributed-tracing-service-name distributed-tracing-instance-id
    distributed-tracing-sampling-rate proxy proxy-failure-wait proxy-refresh-interval proxy-dial-timeout
    proxy-write-timeout proxy-read-timeout corrupt-check-time compact-hash-check-time compaction-batch-limit
    compaction-sleep-interval watch-progress-notify-interval downgrade-check-time warning-apply-duration
    warning-unary-request-duration memory-mlock bootstrap-defrag-threshold-megabytes max-learners
    snapshot-catchup-entries unsafe-no-fsync force-new-cluster feature-gates config-file
    experimental-initial-corrupt-check experimental-corrupt-check-time experimental-enable-v2v3
    experimental-compact-hash-check-enabled experimental-compact-hash-check-time
    experimental-enable-lease-checkpoint experimental-enable-lease-checkpoint-persist
    experimental-compaction-batch-limit experimental-compaction-sleep-interval
    experimental-peer-skip-client-san-verification experimental-watch-progress-notify-interval
    experimental-downgrade-check-time experimental-memory-mlock experimental-warning-apply-duration
    experimental-warning-unary-request-duration experimental-txn-mode-write-with-shared-buffer
    experimental-bootstrap-defrag-threshold-megabytes experimental-stop-grpc-service-on-defrag
    experimental-enable-distributed-tracing experimental-distributed-tracing-address
    experimental-distributed-tracing-service-name experimental-distributed-tracing-instance-id
    experimental-distributed-tracing-sampling-rate experimental-max-learners
    experimental-snapshot-catchup-entries experimental-set-member-localaddr
";

#[test]
fn every_flag_of_etcd_is_known() {
    let unknown: Vec<&str> =
        ETCD_FLAGS.split_whitespace().filter(|flag| args::named(flag).is_none()).collect();
    assert!(unknown.is_empty(), "{unknown:?}");
}

#[test]
fn unsupported_flags_are_refused() {
    for flag in ["--discovery=https://discovery.example", "--proxy=on"] {
        let line = refusal(&[flag]);
        assert!(line.contains("is not supported: "), "{flag}: {line}");
        let (name, value) = flag.trim_start_matches("--").split_once('=').unwrap();
        let name = variable(name);
        let error = check_in(&[], &[(&name, value)]).unwrap_err();
        assert_eq!(error.to_string(), line, "{name}");
    }
}

#[test]
fn flags_that_cannot_change_safety_warn() {
    let config = check_in(
        &["--pre-vote=false", "--grpc-keepalive-min-time=5s", "--logger=capnslog"],
        &[("ETCD_EXPERIMENTAL_MAX_LEARNERS", "2"), ("ETCD_MAX_SNAPSHOTS", "5")],
    )
    .unwrap();
    assert_eq!(config.warnings[0], "--pre-vote has no effect: pre-vote is always enabled");
    let warned: Vec<&str> = config
        .warnings
        .iter()
        .map(|warning| warning.split_once(" has no effect: ").unwrap().0)
        .collect();
    assert_eq!(warned, ["--pre-vote", "--logger", "--grpc-keepalive-min-time", "--max-snapshots"]);
}

#[test]
fn a_flag_beats_the_environment_for_unsupported_flags_too() {
    assert!(check_in(&["--proxy=off"], &[("ETCD_PROXY", "on")]).is_ok());
}

#[test]
fn certificates_are_generated_only_if_none_are_configured() {
    let urls =
        ["--listen-client-urls=https://10.0.0.1:2379", "--advertise-client-urls=https://a:1"];
    let with = |flags: &[&str]| config(&[urls.as_slice(), flags].concat()).tls;
    let tls = with(&["--auto-tls", "--self-signed-cert-validity=3", "--data-dir=d"]);
    let [made] = tls.self_signed.as_slice() else { panic!("{:?}", tls.self_signed) };
    let folder = PathBuf::from("d/fixtures/client");
    let files = IdentityFiles { cert: folder.join("cert.pem"), key: folder.join("key.pem") };
    assert_eq!((&made.files, made.years), (&files, 3));
    assert_eq!(made.hosts, ["10.0.0.1", "127.0.0.1", "::1", "a", "localhost"]);
    assert_eq!(tls.clients.unwrap().identity, files);
    assert!(with(&["--auto-tls", "--cert-file=c", "--key-file=k"]).self_signed.is_empty());
    assert!(refusal(&["--auto-tls"]).contains("--auto-tls asks for TLS, but no URL"));

    let peers =
        ["--listen-peer-urls=https://127.0.0.1:2380", "--initial-advertise-peer-urls=https://a:2"];
    let tls = config(&[peers.as_slice(), &["--peer-auto-tls"]].concat()).tls;
    let calling = tls.outgoing.unwrap();
    assert!(calling.skip_verify && calling.identity == Some(tls.peers.unwrap().identity));
    // With a trusted authority, certificates can be verified after all.
    let flags = ["--peer-auto-tls", "--peer-trusted-ca-file=a"];
    assert!(!config(&[peers.as_slice(), &flags].concat()).tls.outgoing.unwrap().skip_verify);
}

#[test]
fn log_outputs_are_configurable() {
    let log = |flags: &[&str]| config(flags).log;
    assert_eq!(log(&["--log-level=INFO"]).level, LevelFilter::INFO);
    for severe in ["--log-level=error", "--log-level=panic", "--log-level=fatal"] {
        assert_eq!(log(&[severe]).level, LevelFilter::ERROR);
    }
    assert_eq!(log(&["--log-outputs=default,stderr"]).outputs, [LogOutput::Stderr]);
    let both = [LogOutput::Stdout, LogOutput::File("/var/log/etcd.log".into())];
    assert_eq!(log(&["--log-outputs=stdout,/var/log/etcd.log"]).outputs, both);
    let rotated = ["--log-outputs=a.log", "--enable-log-rotation"];
    let standard = Rotation { max_bytes: 100 << 20, max_age_days: 0, max_backups: 0 };
    assert_eq!(log(&rotated).rotation, Some(standard));
    let json = r#"--log-rotation-config-json={"maxsize": 1, "maxage": 2, "maxbackups": 3}"#;
    let own = Rotation { max_bytes: 1 << 20, max_age_days: 2, max_backups: 3 };
    assert_eq!(log(&[rotated.as_slice(), &[json]].concat()).rotation, Some(own));
    let warned = config(&["--enable-log-rotation"]);
    assert_eq!((warned.log.rotation, warned.warnings.len()), (None, 1));
    let broken = [rotated.as_slice(), &["--log-rotation-config-json={"]].concat();
    assert!(refusal(&broken).starts_with("--log-rotation-config-json="));
}

#[test]
fn only_one_source_of_members_is_allowed() {
    let flags = ["--discovery-srv=example.org", "--discovery-srv-name=a"];
    let records = SrvRecords { domain: "example.org".into(), service: Some("a".into()) };
    assert_eq!(config(&flags).discovery, Some(Discovery::Srv(records)));
    let empty_list = [flags.as_slice(), &["--initial-cluster="]].concat();
    assert_eq!(config(&empty_list).discovery, config(&flags).discovery);
    let both = [flags.as_slice(), &["--initial-cluster=default=http://localhost:2380"]].concat();
    assert!(refusal(&both).contains("set only one of them"));

    let flags = ["--discovery-token=t", "--discovery-endpoints=a:1,b:1", "--discovery-user=u:p"];
    let config = config(&flags);
    assert!(!format!("{config:?}").contains("\"p\""));
    let Some(Discovery::Registry(registry)) = config.discovery else { panic!("{config:?}") };
    assert_eq!((registry.token.as_str(), registry.endpoints.len()), ("t", 2));
    assert_eq!(registry.user.unwrap().0, "u");
    assert!(refusal(&flags[..1]).contains("needs --discovery-endpoints"));
}

#[test]
fn unsafe_options_warn() {
    let unsafe_member = config(&["--unsafe-no-fsync"]);
    assert!(!unsafe_member.fsync_enabled && unsafe_member.warnings.len() == 1);
    assert!(config(&["--force-new-cluster"]).force_new_cluster);
    assert_eq!(config(&["--wal-dir=/wal"]).wal_dir, Some("/wal".into()));
    let hosts = |text: &str| config(&[&format!("--host-whitelist={text}")]).allowed_hosts;
    assert_eq!(hosts("A.example, b"), Some(vec!["a.example".to_owned(), "b".to_owned()]));
    assert_eq!((hosts("*"), hosts("")), (None, None));
}
