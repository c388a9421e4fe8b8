//! The manual's lines for Kubernetes run as printed, and change nothing while a member is down.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use holdfast_harness::program::program;

use super::api_server::ApiServer;
use super::pods::Pods;
use super::{attempt, printed, printed_at, run};

/// No kubelet or controller runs here. So `exec` enters the containers of [`Pods`], `delete` only reports its arguments,
/// and `rollout` reports the stored partition.
const KUBECTL: &str = r#"
kubectl() {
    case "$1 $2" in
        "exec -i") docker exec --interactive "$CONTAINERS$3" "${@:5}" ;;
        "cp backup.db") docker exec --interactive "$CONTAINERS${3%%:*}" sh -c "cat > ${3#*:}" < "$BACKUP" ;;
        exec*) [ "$3" != -c ] || set -- "$1" "$2" "${@:5}" ;;&
        exec*) docker exec "$CONTAINERS$2" "${@:4}" ;;
        delete*) echo "step: $*" ;;
        rollout*)
            partition=$(kubectl get "$3" --output 'jsonpath={.spec.updateStrategy.rollingUpdate.partition}')
            echo "step: restart from ${partition:-0}"
            ;;
        *) command kubectl --namespace "$HELM_NAMESPACE" "$@" ;;
    esac
}
"#;

#[tokio::test]
#[ignore = "needs docker kubernetes"]
async fn the_printed_lines_work_and_spare_a_cluster_with_a_member_down() {
    let server = ApiServer::start().await;
    let namespace = server.namespace("runbooks");
    run(&mut namespace.bash("helm install holdfast deploy/helm/holdfast --set auth.enabled=true"));
    let pods = Pods::new(namespace, "holdfast");
    let follow = |page: &str, heading: &str| -> Command {
        let mut bash = namespace.bash(&format!("{KUBECTL}{}", printed(page, heading)));
        bash.env("CONTAINERS", pods.container(""));
        bash.env("VALUES", "env.HOLDFAST_HOLD_VERSION=true");
        bash
    };
    let settings = || namespace.get("statefulset/holdfast")["spec"].clone();
    let installed = settings();
    (0..3).for_each(|member| pods.start(member, program()));
    pods.eventually(0, &["holdfast", "status"]);
    // This succeeds once the new cluster has reached the version that has the right.
    pods.eventually(0, &["holdfast", "user", "grant-backups", "root"]);
    run(&mut follow("kubernetes", "Backups without root"));
    let job = namespace.get("cronjob/holdfast-backup")["spec"].to_string();
    assert!(job.contains("backup-login") && !job.contains("holdfast-root"), "{job}");

    pods.stop(1);
    pods.back_up(program());
    for (page, heading) in [("upgrade", "Under Kubernetes"), ("kubernetes", "Grow to five")] {
        let refusal = attempt(&mut follow(page, heading)).expect_err(heading);
        assert!(refusal.contains("holdfast-1") && steps(&refusal).is_empty(), "{refusal}");
        assert_eq!(settings(), installed, "{heading}");
    }
    let refusal = attempt(&mut follow("members", "Under Kubernetes")).expect_err("it runs");
    assert!(refusal.contains("stop it first") && steps(&refusal).is_empty(), "{refusal}");
    pods.start(1, program());
    pods.eventually(0, &["holdfast", "status"]);

    let upgraded = run(&mut follow("upgrade", "Under Kubernetes"));
    assert_eq!(steps(&upgraded), ["restart from 2", "restart from 1", "restart from 0"]);
    assert!(settings().to_string().contains("HOLDFAST_HOLD_VERSION"));

    pods.stop(2);
    pods.wait_until_ready(&[0, 1]);
    let data = pods.volume("data-holdfast-2").join("data");
    fs::write(data.join("state/CURRENT"), "damage").expect("written");
    let mut replace = follow("members", "Under Kubernetes");
    let mut replace = replace.stdout(Stdio::piped()).spawn().expect("bash runs");
    let mut printed = BufReader::new(replace.stdout.take().expect("piped")).lines();
    assert!(printed.any(|line| line.expect("text") == "step: delete pod holdfast-2"));
    pods.start(2, program());
    assert!(replace.wait().expect("it ends").success());
    assert!(data.join("before-replace-1/state").exists());

    let backup = pods.back_up(program());
    let restore = |index| {
        let block = printed_at("backup", "Under Kubernetes", index);
        run(namespace
            .bash(&format!("{KUBECTL}{block}"))
            .env("CONTAINERS", pods.container(""))
            .env("BACKUP", &backup))
    };
    // The Pod that reads backups needs it, and no controller runs here that would make it.
    run(namespace.kubectl().args(["create", "serviceaccount", "default"]));
    assert_eq!(steps(&restore(0)), ["delete pod --selector app=holdfast"]);
    (0..3).for_each(|member| pods.stop(member));
    (0..3).for_each(|member| pods.start_init_container(member, 0, program()));
    restore(1);
    for member in 0..3 {
        assert_eq!(pods.end(member).0, 0);
        pods.start_init_container(member, 1, program());
        let (code, log) = pods.end(member);
        assert!(code == 0 && log.contains("data/before-restore-1"), "{log}");
        pods.start(member, program());
    }
    pods.wait_until_ready(&[0, 1, 2]);
    restore(2);
    assert!(pods.eventually(0, &["holdfast", "status"]).contains("grants no lock for another"));

    let partition = || settings()["updateStrategy"]["rollingUpdate"]["partition"].as_u64();
    run(&mut follow("kubernetes", "Grow to five"));
    assert_eq!(partition(), Some(3));
    restore(0);
    assert_eq!(partition().unwrap_or(0), 0, "a restore must reach every Pod");
}

/// What [`KUBECTL`] has reported.
fn steps(output: &str) -> Vec<&str> {
    output.lines().filter_map(|line| line.strip_prefix("step: ")).collect()
}
