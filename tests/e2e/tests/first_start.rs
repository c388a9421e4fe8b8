//! `holdfast init`, and the first start of its members while a founder is missing.

use holdfast_e2e::Cluster;
use holdfast_e2e::check::{SOON, eventually};
use holdfast_e2e::program::{command, program};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

/// The first line of the first member's log that contains `part`.
async fn logged(cluster: &Cluster, part: &str) -> serde_json::Value {
    let find = || async {
        serde_json::from_str(cluster.log(0).lines().find(|it| it.contains(part))?).ok()
    };
    eventually(SOON, part, find).await
}

#[test]
fn only_an_init_that_connects_reads_the_variables_for_connecting() {
    for (name, value) in [
        ("ETCDCTL_CERT", "without-its-key.pem"),
        ("ETCDCTL_DIAL_TIMEOUT", "soon"),
        ("ETCDCTL_INSECURE_TRANSPORT", "perhaps"),
        ("HOLDFAST_ENDPOINT_ORDER", "sorted"),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        for (line, code) in [
            ("init a=127.0.0.1 b=127.0.0.2", 0),
            ("init --add c=127.0.0.3", 0),
            ("init --renew", 0),
            ("init --update --out absent", 2),
            ("init --recover=absent", 2),
        ] {
            let mut init = command(program());
            init.args(line.split(' ')).env(name, value).current_dir(&dir);
            let output = init.output().expect("it runs");
            assert_eq!(output.status.code(), Some(code), "{name}, {line}: {output:?}");
        }
    }
}

#[tokio::test]
async fn members_from_init_wait_for_all_founders_until_the_operator_follows_the_log() {
    const ADVICE: &str = "--holdfast-wait-for-founders=0s";
    let mut cluster = Cluster::prepare_init(program(), 3, &[]);
    cluster.spawn(0);
    cluster.spawn(1);
    let line = logged(&cluster, ADVICE).await;
    assert!(line["wait_left_s"].is_null(), "{line}");
    cluster.kill_all();
    for member in [0, 1] {
        cluster.add_flags(member, &[ADVICE]);
        cluster.spawn(member);
    }
    cluster.wait_until_serving(0).await;
}

#[tokio::test]
async fn an_unknown_error_of_a_connection_is_logged_and_not_blamed_on_certificates() {
    let mut cluster = Cluster::prepare_init(program(), 3, &[]);
    let listener =
        TcpListener::bind(("127.0.0.1", cluster.peer_port(1))).await.expect("a free port");
    let other_service = async {
        let mut callers = Vec::new();
        loop {
            let (mut caller, _) = listener.accept().await.expect("a connection");
            caller.write_all(b"220 another service\r\n").await.expect("a greeting");
            callers.push(caller);
        }
    };
    cluster.spawn(0);
    let line = tokio::select! {
        never = other_service => never,
        line = logged(&cluster, "corrupt message") => line.to_string(),
    };
    assert!(
        line.contains("cannot connect to this initial member") && !line.contains("certificate"),
        "{line}"
    );
}
