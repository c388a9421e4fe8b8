//! A bad night: six incidents in a cluster with TLS and lock traffic, watched by Prometheus with the shipped rules.
//!
//! Each incident must fire its alert, no alert may fire earlier, and the log of all members must tell the story in a
//! page. `--nocapture` prints that log.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use holdfast_harness::certificates::Authority;
use holdfast_harness::ports::Port;
use holdfast_harness::program::{command, program};
use holdfast_harness::wait::eventually_blocking;
use holdfast_harness::{Cluster, Exit, Process};
use rustix::process::Signal;
use serde_json::Value;

use super::prometheus::{Prometheus, RULES};
use super::{attempt, read, run, text};

const MAX_LOG_LINES: usize = 59;
const TIMEOUT: Duration = Duration::from_secs(60);
const QUOTA_BYTES: usize = 4_000_000;
const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// The only changes to the shipped rules: alert, its time, and the shorter one.
const SHORTER: [(&str, &str, &str); 7] = [
    ("HoldfastNoRecentBackup", "for: 1h", "for: 1s"),
    ("HoldfastMemberDown", "for: 3m", "for: 8s"),
    ("HoldfastNoQuorum", "for: 1m", "for: 8s"),
    ("HoldfastLockStuck", "> 900", "> 5"),
    ("HoldfastLockStuck", "for: 1m", "for: 1s"),
    ("HoldfastStoreNearlyFull", "for: 5m", "for: 1s"),
    ("HoldfastStoreFull", "for: 1m", "for: 2s"),
];

#[tokio::test]
#[ignore = "needs prometheus"]
async fn each_incident_of_a_night_fires_its_alert_and_the_log_tells_the_story() {
    let mut night = Night::begin().await;
    night.the_first_backup_is_missing();
    night.the_leader_dies_and_then_the_quorum().await;
    night.a_holder_is_paused();
    night.a_holder_hangs();
    night.live_data_fill_the_quota().await;
    night.the_certificate_expires();
    night.check_log();
    night.prometheus.check_rules();
    night.prometheus.check_dashboard();
}

struct Night {
    traffic: Traffic,
    cluster: Cluster,
    prometheus: Prometheus,
    authority: Authority,
    client: Client,
    _metrics_ports: [Port; 3],
    /// The alerts of the incidents so far.
    alerts: BTreeSet<String>,
    /// For each line that the log must have, in order, the parts of it.
    story: Vec<Vec<String>>,
}

impl Night {
    async fn begin() -> Night {
        // The times keep a busy machine from adding incidents of its own.
        let quota = format!("--quota-backend-bytes={QUOTA_BYTES}");
        let flags = [&quota, "--election-timeout=2000", "--warning-apply-duration=10s"];
        let mut cluster = Cluster::prepare(3, &flags);
        cluster.extend_deadline(Duration::from_secs(600));
        let authority = Authority::new();
        let (ca, pem) = (authority.file("ca"), issue(&authority, YEAR));
        let metrics_ports = [(); 3].map(|()| Port::reserve());
        let mut endpoints = Vec::new();
        for (member, metrics) in metrics_ports.iter().enumerate() {
            endpoints.push(cluster.serve_tls(member, &authority));
            cluster.set_flag(member, "--cert-file", &pem);
            cluster.set_flag(member, "--key-file", &pem);
            let peer_url = cluster.peer_url(member).replace("http:", "https:");
            cluster.advertise_peer(member, &peer_url);
            cluster.set_flag(member, "--listen-peer-urls", &peer_url);
            cluster.add_flags(member, &["--peer-cert-file", &pem, "--peer-key-file", &pem]);
            cluster.add_flags(member, &["--peer-trusted-ca-file", &ca]);
            cluster.add_flags(member, &["--listen-metrics-urls", &metrics.url()]);
            // The rules on jobs need their metrics. The night is shorter than their waiting period.
            cluster.add_flags(member, &["--holdfast-metrics-jobs", "nightly=26h"]);
        }
        cluster.start_all().await;
        let targets = metrics_ports.each_ref().map(|port| format!("127.0.0.1:{}", port.number()));
        let client = Client { endpoints: endpoints.join(","), ca };
        Night {
            traffic: Traffic::start(client.clone()),
            prometheus: Prometheus::start(&targets, &shortened_rules()),
            cluster,
            authority,
            client,
            _metrics_ports: metrics_ports,
            alerts: BTreeSet::new(),
            story: Vec::new(),
        }
    }

    fn the_first_backup_is_missing(&mut self) {
        self.fires("HoldfastNoRecentBackup");
        run(self.client.command(&["snapshot", "save"]).arg(self.cluster.dir().join("backup.db")));
        self.logs(&["a snapshot was sent"]);
        self.recovers(&["HoldfastNoRecentBackup"]);
    }

    async fn the_leader_dies_and_then_the_quorum(&mut self) {
        let first = self.cluster.leader().await;
        self.cluster.kill(first);
        let survivor = self.cluster.leader().await;
        let field = |field: &str, member| format!(r#""{field}":"{}""#, self.cluster.name(member));
        let (previous, leader) = (field("previous", first), field("leader", survivor));
        self.logs(&["the cluster has a new leader", &previous, &leader]);
        self.fires("HoldfastMemberDown");
        self.recovers(&[]);

        let second = 3 - first - survivor;
        self.cluster.kill(second);
        let missing = [first, second].map(|member| self.cluster.name(member).to_owned());
        self.logs(&["quorum lost", &missing[0], &missing[1]]);
        self.fires("HoldfastNoQuorum");
        for member in [first, second] {
            self.cluster.spawn(member);
        }
        self.logs(&["quorum regained"]);
        self.recovers(&["HoldfastNoQuorum", "HoldfastMemberDown"]);
    }

    fn a_holder_is_paused(&mut self) {
        let holder = self.hold("report", "--ttl=5s", "--owner=paused-host");
        holder.signal(Signal::STOP);
        self.logs(&["a holder lost its lock", "report", "paused-host", "expired"]);
        self.fires("HoldfastLockLost");
        self.recovers(&[]);
    }

    fn a_holder_hangs(&mut self) {
        let holder = self.hold("deploy", "--ttl=600s", "--owner=hung-host");
        let printed = holder.log();
        let token = printed.lines().find_map(|line| line.strip_prefix("deploy=")).expect("a fence");
        let waiters = ["first", "second", "third"].map(|waiter| {
            self.spawn(&["lock", "deploy", "--ttl=600s", "--owner", waiter, "--", "true"], waiter)
        });
        self.fires("HoldfastLockStuck");
        let release = ["locks", "release", "deploy", "--token", token, "--reason", "it hangs"];
        run(&mut self.client.command(&release));
        self.logs(&["a lock was released by force", "deploy", "hung-host", "it hangs"]);
        for waiter in waiters {
            let exit = eventually_blocking(TIMEOUT, "a waiter gets the lock", || waiter.exit());
            assert_eq!(exit, Exit::Code(0), "{}", waiter.log());
        }
        self.recovers(&["HoldfastLockStuck"]);
    }

    async fn live_data_fill_the_quota(&mut self) {
        let mut client = self.cluster.client(0).await;
        let mut put = async |percent: usize| {
            client.put(format!("data/{percent}"), vec![7; QUOTA_BYTES / 100], None).await
        };
        for percent in 0..85 {
            put(percent).await.expect("there is room");
        }
        self.logs(&["80 %"]);
        self.fires("HoldfastStoreNearlyFull");
        let mut percent = 85;
        let refusal = loop {
            assert!(percent <= 100, "the quota does not limit the store");
            match put(percent).await {
                Ok(_) => percent += 1,
                Err(refusal) => break refusal.to_string(),
            }
        };
        assert!(refusal.contains("database space exceeded"), "{refusal}");
        self.logs(&["raising alarm NOSPACE"]);
        self.fires("HoldfastStoreFull");
        let all = etcd_client::DeleteOptions::new().with_prefix();
        client.delete("data/", Some(all)).await.expect("deleting works");
        self.logs(&["cleared alarm NOSPACE"]);
        self.recovers(&["HoldfastStoreFull", "HoldfastStoreNearlyFull"]);
    }

    fn the_certificate_expires(&mut self) {
        // Members read their files every 10 s.
        let pem = issue(&self.authority, Duration::from_secs(12));
        self.logs(&["a certificate has expired", &pem]);
        self.fires("HoldfastCertificateExpired");
        let refused = self.traffic.failed.load(Ordering::Relaxed);
        eventually_blocking(TIMEOUT, "clients are refused again and again", || {
            (self.traffic.failed.load(Ordering::Relaxed) > refused + 1).then_some(())
        });
        issue(&self.authority, YEAR);
        self.logs(&["a certificate was reloaded", &pem]);
        self.recovers(&["HoldfastCertificateExpired"]);
    }

    /// Waits for the alert of the present incident. No other may have fired, apart from those of earlier incidents.
    fn fires(&mut self, alert: &str) {
        self.prometheus.wait_until_firing(alert);
        self.alerts.insert(alert.to_owned());
        assert_eq!(self.prometheus.fired(), self.alerts);
    }

    /// Waits until these alerts have ended and locks are granted. The next incident's alert may not have fired.
    fn recovers(&self, alerts: &[&str]) {
        alerts.iter().for_each(|alert| self.prometheus.wait_until_resolved(alert));
        let granted = self.traffic.granted.load(Ordering::Relaxed);
        eventually_blocking(TIMEOUT, "locks are granted", || {
            (self.traffic.granted.load(Ordering::Relaxed) > granted + 1).then_some(())
        });
        assert_eq!(self.prometheus.fired(), self.alerts);
    }

    /// Waits until the story continues with a line that has these parts.
    fn logs(&mut self, parts: &[&str]) {
        self.story.push(parts.iter().map(|part| (*part).to_owned()).collect());
        eventually_blocking(TIMEOUT, &format!("the log continues with {parts:?}"), || {
            std::thread::sleep(Duration::from_millis(200));
            let mut lines = self.log().into_iter();
            let mut has = |parts: &Vec<String>| {
                lines.any(|(_, line)| parts.iter().all(|part| line.contains(part)))
            };
            self.story.iter().all(&mut has).then_some(())
        });
    }

    /// The complete lines of all members in the order of time, each with its member.
    fn log(&self) -> Vec<(usize, String)> {
        let mut lines = Vec::new();
        for member in 0..self.cluster.size() {
            let log = self.cluster.log(member);
            let complete = log.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
            lines.extend(complete.map(|line| (member, line.to_owned())));
        }
        lines.sort_by_cached_key(|(_, line)| {
            let fields: Value = serde_json::from_str(line).unwrap_or_else(|_| panic!("{line}"));
            text(&fields["ts"]).to_owned()
        });
        lines
    }

    fn check_log(&self) {
        let mut log = self.log();
        // Only a program with assertions prints this at its start.
        log.retain(|(_, line)| !line.contains("this is a debug build"));
        for (member, line) in &log {
            println!("{} {line}", self.cluster.name(*member));
        }
        assert!(log.len() <= MAX_LOG_LINES, "the log has {} lines", log.len());
        assert!(!log.iter().any(|(_, line)| line.contains("openraft")));
    }

    fn hold(&self, lock: &str, ttl: &str, owner: &str) -> Process {
        let holder = self.spawn(&["lock", lock, ttl, owner], lock);
        let fence = format!("{lock}=");
        eventually_blocking(TIMEOUT, "it holds", || holder.log().contains(&fence).then_some(()));
        holder
    }

    fn spawn(&self, words: &[&str], log: &str) -> Process {
        Process::spawn(self.client.command(words), &self.cluster.dir().join(log)).expect("it runs")
    }
}

/// Replaces the certificate and the key of all members at once, and returns the file that has both.
pub fn issue(authority: &Authority, life: Duration) -> String {
    authority.sign_for("member", &["127.0.0.1"], SystemTime::now() + life);
    let parts = ["member", "member.key"].map(|it| fs::read(authority.file(it)).expect("signed"));
    let (draft, file) = (authority.file("draft"), authority.file("member.pem"));
    fs::write(&draft, parts.concat()).expect("written");
    fs::rename(draft, &file).expect("renamed");
    file
}

fn shortened_rules() -> String {
    let mut rules = read(RULES);
    for (alert, time, shorter) in SHORTER {
        let start = rules.find(&format!("- alert: {alert}\n")).expect(alert);
        let (rule, _) = rules[start..].split_once("runbook:").expect("its end");
        let at = start + rule.find(time).unwrap_or_else(|| panic!("{alert} has no `{time}`"));
        rules.replace_range(at..at + time.len(), shorter);
    }
    rules
}

/// Runs `holdfast` commands over TLS.
#[derive(Clone)]
struct Client {
    endpoints: String,
    ca: String,
}

impl Client {
    fn command(&self, words: &[&str]) -> Command {
        let mut command = command(program());
        command
            .env("ETCDCTL_ENDPOINTS", &self.endpoints)
            .env("ETCDCTL_CACERT", &self.ca)
            .args(words);
        command
    }
}

/// Takes one lock after the other, each over new connections, until it is dropped.
struct Traffic {
    granted: Arc<AtomicU64>,
    failed: Arc<AtomicU64>,
}

impl Traffic {
    fn start(client: Client) -> Traffic {
        let traffic = Traffic { granted: Arc::default(), failed: Arc::default() };
        let (granted, failed) = (Arc::downgrade(&traffic.granted), Arc::downgrade(&traffic.failed));
        std::thread::spawn(move || {
            for job in 0_u64.. {
                // A job that an outage interrupts must not add a lost or stuck lock to the night.
                let lock = format!("jobs/{job}");
                let words = ["lock", &lock, "--ttl=600s", "--wait=2s", "--", "true"];
                let counter =
                    if attempt(&mut client.command(&words)).is_ok() { &granted } else { &failed };
                let Some(counter) = counter.upgrade() else { return };
                counter.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(200));
            }
        });
        traffic
    }
}
