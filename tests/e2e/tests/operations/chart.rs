//! The Helm chart and the plain manifests: a real API server stores them, and real members run with their settings.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use holdfast_harness::Release;
use holdfast_harness::certificates::Authority;
use holdfast_harness::program::program;
use serde_json::json;
use tempfile::TempDir;

use super::api_server::{ApiServer, Namespace};
use super::pods::Pods;
use super::{attempt, items, read, repository, run};

const CHART: &str = "deploy/helm/holdfast";
const OPEN: &str = "auth.enabled=false";
const MANIFESTS: [&str; 2] = ["holdfast.yaml", "backup.yaml"];
/// A release from before the chart and the latest one, each with its commit and a namespace.
const RELEASES: [[&str; 3]; 1] = [["0.9.0", "e830751", "latest"]];
const ALL: [usize; 3] = [0, 1, 2];

#[test]
#[ignore = "needs kubernetes"]
fn the_plain_manifests_are_those_of_the_chart_and_name_this_release() {
    run(Command::new("helm")
        .args(["lint", "--strict", "--set", "auth.enabled=true"])
        .arg(repository(CHART)));
    let fresh = TempDir::new().expect("a directory");
    run(Command::new(repository("deploy/kubernetes/generate")).arg(fresh.path()));
    let version = run(Command::new(program()).arg("--version"));
    let image = format!("image: \"{}\"", version.trim().replace(' ', ":"));
    for file in MANIFESTS {
        let generated = fs::read_to_string(fresh.path().join(file)).expect("generated");
        let is_current = generated == read(&format!("deploy/kubernetes/{file}"));
        assert!(is_current, "{file} differs from the chart: run deploy/kubernetes/generate");
        assert!(generated.contains(&image), "Chart.yaml does not give {image}");
    }
}

#[test]
#[ignore = "needs kubernetes"]
fn memory_follows_the_quota_and_values_that_cannot_work_are_refused() {
    let render_only = |values: &str| {
        let mut helm = Command::new("helm");
        attempt(helm.args(["template", "locks"]).arg(repository(CHART)).args(["--set", values]))
    };
    let undecided = render_only("members=3").expect_err("logins are not chosen");
    assert!(undecided.contains("choose auth.enabled"), "{undecided}");
    let render = |values: &str| render_only(&format!("{OPEN},{values}"));
    let large = render("quota=8Gi,storage.size=20Gi").expect("rendered");
    for part in ["\"8589934592\"", "memory: 10496Mi", "memory: 24576Mi"] {
        assert!(large.contains(part), "{part}: {large}");
    }
    for (values, reason) in [
        ("members=2", "1, 3, 5, 7"),
        ("quota=2G", "Mi|Gi|Ti"),
        ("replicas=5", "replicas"),
        ("backup.keep=0", "keep"),
        ("quota=8Gi", "the volumes have 10Gi, but a member needs 17664Mi"),
        ("memory.limit=2Gi", "a member needs 2816Mi for a quota of 2Gi"),
        ("memory.limit=3Gi,memory.request=4Gi", "more than memory.limit"),
        ("tls.peers.enabled=false,tls.peers.secretName=own", "tls.peers.enabled is false"),
        ("tls.clients.requireCertificate=true", "needs tls.clients.secretName"),
        ("env.ETCD_QUOTA_BACKEND_BYTES=1", "the chart derives it"),
        ("podLabels.app=other", "the chart sets it"),
    ] {
        let refusal = render(values).expect_err(values);
        assert!(refusal.contains(reason), "{values}: {refusal}");
    }
}

/// One test, because an API server takes long to start.
#[tokio::test]
#[ignore = "needs docker kubernetes latest_release"]
async fn clusters_run_with_the_settings_that_kubernetes_stores() {
    let server = ApiServer::start().await;
    for [release, commit, namespace] in RELEASES {
        the_plain_manifests_upgrade_those_of(release, commit, server.namespace(namespace));
    }
    let snapshot =
        the_default_chart_is_upgraded_and_loses_a_volume(server.namespace("default-values"));
    a_chart_with_own_secrets_begins_from_a_snapshot(server.namespace("own-values"), &snapshot);
}

fn the_plain_manifests_upgrade_those_of(release: &str, commit: &str, namespace: Namespace) {
    let apply = |file: &Path| {
        run(namespace.kubectl().args(["apply", "--validate=strict", "--filename"]).arg(file))
    };
    let released = TempDir::new().expect("a directory");
    for file in MANIFESTS {
        let object = format!("{commit}:deploy/kubernetes/{file}");
        let manifest = run(Command::new("git").current_dir(repository("")).args(["show", &object]));
        fs::write(released.path().join(file), manifest).expect("written");
    }
    apply(released.path());
    let pods = Pods::new(namespace, "holdfast");
    ALL.into_iter().for_each(|member| pods.start(member, &Release::named(release).program()));
    pods.wait_until_ready(&ALL);
    pods.eventually(0, &["etcdctl", "put", "key", "kept"]);

    let applied = apply(&repository("deploy/kubernetes"));
    assert!(applied.contains("statefulset.apps/holdfast configured"), "{applied}");
    for member in ALL.into_iter().rev() {
        pods.stop(member);
        pods.start(member, program());
        pods.wait_until_ready(&[member]);
    }
    assert_has_the_key(&pods, 0);
    pods.back_up(program());
}

/// Returns a snapshot that the CronJob has saved.
fn the_default_chart_is_upgraded_and_loses_a_volume(namespace: Namespace) -> Vec<u8> {
    helm(namespace, OPEN).expect("installed");
    let pods = Pods::new(namespace, "locks-holdfast");
    ALL.into_iter().for_each(|member| pods.start(member, program()));
    pods.wait_until_ready(&ALL);
    pods.eventually(0, &["etcdctl", "put", "key", "kept"]);
    let peer_port = ["curl", "--insecure", "https://127.0.0.1:2380"];
    let certificate =
        ["--cert", "/etc/holdfast/peers/tls.crt", "--key", "/etc/holdfast/peers/tls.key"];
    run(pods.exec(0, &peer_port).args(certificate));
    attempt(&mut pods.exec(0, &peer_port)).expect_err("a caller without a certificate is refused");

    let secret = || namespace.get("secret/locks-holdfast-peers")["data"].clone();
    let before = secret();
    helm(namespace, "quota=1Gi").expect("upgraded");
    assert!(secret() == before, "the upgrade has replaced the certificates");
    for values in ["members=1", "tls.peers.enabled=false"] {
        let refusal = helm(namespace, values).expect_err(values);
        assert!(
            refusal.contains("cannot change, because the cluster was bootstrapped as"),
            "{refusal}"
        );
    }

    pods.stop(2);
    fs::remove_dir_all(pods.volume("data-locks-holdfast-2")).expect("removed");
    pods.start(2, program());
    let (code, log) = pods.end(2);
    assert!(code == 2 && log.contains("it has lost its data"), "{log}");
    remove_and_add(&pods, 2);
    pods.start(2, program());
    pods.wait_until_ready(&[2]);
    assert_has_the_key(&pods, 2);

    helm(namespace, "members=5").expect("it may grow");
    [3, 4].into_iter().for_each(|member| pods.start(member, program()));
    for member in [3, 4] {
        let name = format!("locks-holdfast-{member}");
        let url = format!("https://{name}.locks-holdfast-peers:2380");
        pods.eventually(0, &["holdfast", "member", "add", &name, "--peer-urls", &url]);
        pods.wait_until_ready(&[member]);
        assert_has_the_key(&pods, member);
    }
    fs::read(pods.back_up(program())).expect("a snapshot")
}

fn a_chart_with_own_secrets_begins_from_a_snapshot(namespace: Namespace, snapshot: &[u8]) {
    let clients = format!("*.locks-holdfast-peers.{}.svc", namespace.name);
    create_tls_secret(namespace, "peers", &["*.locks-holdfast-peers"]);
    create_tls_secret(namespace, "clients", &["locks-holdfast", &clients]);
    // The Pod that reads backups needs it, and no controller runs here that would make it.
    run(namespace.kubectl().args(["create", "serviceaccount", "default"]));
    let login = ["--from-literal=username=saver", "--from-literal=password=for a test"];
    run(namespace.kubectl().args(["create", "secret", "generic", "login"]).args(login));
    let values = "tls.peers.secretName=peers,tls.clients.secretName=clients,tls.clients.requireCertificate=true,\
        auth.enabled=true,extraVolumes[0].name=more,extraVolumes[0].emptyDir.medium=Memory,\
        env.ETCD_BCRYPT_COST=4,restore.enabled=true,restore.flags={--forget-leases},\
        networkPolicy.clientsFrom[0].podSelector.matchLabels.app=web,nodeSelector.disk=fast,\
        tolerations[0].operator=Exists,image.pullSecrets={registry},podLabels.team=a";
    helm(namespace, values).expect("installed");
    // Helm ignores warnings.
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, run(namespace.helm().args(["get", "manifest", "locks"]))).expect("written");
    let dry_run = ["apply", "--server-side", "--force-conflicts", "--dry-run=server", "--filename"];
    run(namespace.kubectl().args(dry_run).arg(file.path()));
    let policy = namespace.get("networkpolicy/locks-holdfast");
    let rules = items(&policy["spec"]["ingress"]).iter();
    let admitted = rules.map(|rule| (rule["ports"][0]["port"].clone(), items(&rule["from"]).len()));
    assert!(admitted.eq([(json!(2380), 1), (json!(2379), 2), (json!(2381), 0)]), "{policy}");

    let pods = Pods::new(namespace, "locks-holdfast");
    for member in ALL {
        pods.start_init_container(member, 0, program());
        let received = pods.volume(&format!("restore-locks-holdfast-{member}"));
        fs::write(received.join("snapshot.db"), snapshot).expect("written");
        run(&mut pods.exec(member, &["touch", "/restore/go"]));
    }
    for member in ALL {
        assert_eq!(pods.end(member).0, 0);
        pods.start_init_container(member, 1, program());
        let (code, log) = pods.end(member);
        assert_eq!(code, 0, "{log}");
        pods.start_init_container(member, 2, program());
        assert_eq!(pods.end(member).0, 0);
        pods.start_init_container(member, 1, program());
        assert_eq!(pods.end(member).0, 1, "a repeated init container must not restore again");
        pods.start(member, program());
    }
    pods.wait_until_ready(&ALL);
    assert_has_the_key(&pods, 0);

    // A restored cluster has another id than the flags give.
    helm(namespace, "restore.enabled=false").expect("upgraded");
    pods.stop(2);
    fs::remove_dir_all(pods.volume("data-locks-holdfast-2")).expect("removed");
    pods.start(2, program());
    remove_and_add(&pods, 2);
    pods.wait_until_ready(&[2]);
    assert_has_the_key(&pods, 2);

    run(&mut pods.exec(0, &["holdfast", "health"]));
    attempt(&mut pods.exec(0, &["holdfast", "get", "key", "--user="]))
        .expect_err("a login is required");
    pods.back_up(program());
    run(&mut pods.exec(0, &["holdfast", "user", "add", "saver:for a test"]));
    run(&mut pods.exec(0, &["holdfast", "user", "grant-role", "saver", "root"]));
    helm(namespace, "backup.userSecretName=login").expect("upgraded");
    pods.back_up(program());
}

/// Installs or upgrades the release `locks`.
fn helm(namespace: Namespace, values: &str) -> Result<String, String> {
    let upgrade = ["upgrade", "--install", "--reuse-values", "--set", values, "locks"];
    attempt(namespace.helm().args(upgrade).arg(repository(CHART)))
}

fn create_tls_secret(namespace: Namespace, name: &str, hosts: &[&str]) {
    let authority = Authority::new();
    authority.sign_for("member", hosts, SystemTime::now() + Duration::from_secs(100 * 86_400));
    let files = [("ca.crt", "ca"), ("tls.crt", "member"), ("tls.key", "member.key")];
    let files = files.map(|(key, file)| format!("--from-file={key}={}", authority.file(file)));
    run(namespace.kubectl().args(["create", "secret", "generic", name]).args(files));
}

fn remove_and_add(pods: &Pods, member: usize) {
    pods.eventually(0, &["holdfast", "member", "replace", &format!("locks-holdfast-{member}")]);
}

fn assert_has_the_key(pods: &Pods, member: usize) {
    assert_eq!(pods.eventually(member, &["etcdctl", "get", "key"]), "key\nkept\n");
}
