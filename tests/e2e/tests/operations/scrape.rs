//! A real Prometheus scrapes a cluster from `holdfast init` with the configuration that the manual prints.

use std::fs;
use std::path::Path;
use std::time::Duration;

use holdfast_harness::Process;
use holdfast_harness::certificates::Authority;
use holdfast_harness::ports::Port;
use holdfast_harness::program::{command, program};
use holdfast_harness::wait::eventually_blocking;
use rustix::process::Signal;
use tempfile::TempDir;

use super::night::issue;
use super::prometheus::{Prometheus, RULES};
use super::{items, printed, read, run};

const NAMES: [&str; 3] = ["a", "b", "c"];
const TIMEOUT: Duration = Duration::from_secs(60);
/// Members must load a certificate within this time, because they refuse one that has expired.
const SHORT_LIFE: Duration = Duration::from_secs(8);

#[test]
#[ignore = "needs prometheus"]
fn a_secure_cluster_is_scraped_and_its_expired_certificates_raise_their_own_alert() {
    let dir = TempDir::new().expect("a directory");
    let ports = NAMES.map(|_| Port::reserve_pair());
    let targets = ports.each_ref().map(|(client, _)| format!("127.0.0.1:{}", client.number()));
    let listed = NAMES.iter().zip(&targets).map(|(name, target)| format!("{name}={target}"));
    run(command(program()).arg("init").args(listed).arg("--out").arg(dir.path()));
    let folders = NAMES.map(|name| dir.path().join(name));

    // The certificates of `init` last at least a day, so a second authority signs the one that expires.
    let authority = Authority::new();
    let trusted = [dir.path().join("ca.crt"), authority.file("ca").into()];
    let trusted = trusted.map(|file| fs::read_to_string(file).expect("a certificate")).concat();
    for folder in &folders {
        fs::write(folder.join("ca.crt"), &trusted).expect("written");
    }
    let members = folders.each_ref().map(|folder| start_member(folder, "first.log"));
    let prometheus = start_prometheus(&targets, &trusted);
    prometheus.wait_for(r#"sum(etcd_server_has_leader{job="holdfast"}) == 3"#);

    let expiring = issue(&authority, SHORT_LIFE);
    for (member, folder) in members.iter().zip(&folders) {
        fs::copy(&expiring, folder.join("server.pem")).expect("copied");
        member.signal(Signal::HUP);
    }
    prometheus.wait_for(r#"count(ALERTS{alertname="HoldfastCertificateExpired"}) == 3"#);

    // Open connections outlast their certificate, but not a restart.
    drop(members);
    let members = folders.each_ref().map(|folder| start_member(folder, "second.log"));
    eventually_blocking(TIMEOUT, "Prometheus refuses each member's certificate", || {
        members.iter().all(|member| member.log().contains("rejected connection")).then_some(())
    });
    // By then every group of rules has been evaluated without the members' metrics.
    prometheus.wait_for(r#"count(ALERTS{alertname="HoldfastMemberDown"} offset 3s and on (instance) max_over_time(up[4s]) == 0) == 3"#);
    for (alert, count) in [("HoldfastCertificateExpired", 3), ("HoldfastNoQuorum", 0)] {
        let active = prometheus.query(&format!(r#"ALERTS{{alertname="{alert}"}}"#));
        assert_eq!(items(&active).len(), count, "{alert}: {active}");
    }
}

fn start_member(folder: &Path, log: &str) -> Process {
    let mut member = command(program());
    member.arg("--config-file").arg(folder.join("holdfast.yaml"));
    Process::spawn(member, &folder.join(log)).expect("the program runs")
}

/// Only the addresses and the intervals differ from the manual.
fn start_prometheus(targets: &[String], trusted: &str) -> Prometheus {
    let mut config = printed("monitoring", "Metrics").replace("15s", "1s");
    config += "global: {evaluation_interval: 1s}\n";
    for (number, target) in (1..).zip(targets) {
        let example = format!("10.0.0.{number}:2379");
        assert!(config.contains(&example), "{config}");
        config = config.replace(&example, target);
    }
    let dir = TempDir::new().expect("a directory");
    fs::write(dir.path().join("prometheus.yml"), config).expect("written");
    fs::write(dir.path().join("alerts.yml"), read(RULES)).expect("written");
    fs::write(dir.path().join("ca.crt"), trusted).expect("written");
    Prometheus::start_in(dir)
}
