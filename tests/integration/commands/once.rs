//! What a caller of `--once` leaves behind, and advises, when it cannot run its job.

use serde_json::Value;
use tokio::process::Command;

use crate::{code, is_etcd, member, program, run};

#[tokio::test]
async fn a_refused_caller_notes_its_exit_code_and_prints_a_cure_that_works() {
    if is_etcd() {
        return;
    }
    let (_cluster, at) = member().await;
    let call = ["lock", "a b", "--once=-it's", "--attempts=1", "--", "sh", "-c", "exit 3"];
    let cure_works = async |expected: i32| {
        let refused = run(&at, &call).await;
        assert_eq!(code(&refused), Some(expected));
        let history = run(&at, &["locks", "history", "a b", "--limit=1", "--json"]).await;
        let latest: Value = serde_json::from_slice(&history.stdout).expect("one place");
        assert_eq!(latest["exit_code"], expected);
        assert_eq!(latest["end"], "released");
        let message = String::from_utf8(refused.stderr).expect("it is text");
        let cure = message.split('`').rev().nth(1).expect("the message ends with a command");
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(cure.replacen("holdfast", r#""$0""#, 1)).arg(program());
        let cured = shell.env("ETCDCTL_ENDPOINTS", &at).output().await.expect("the shell runs");
        assert_eq!(code(&cured), Some(0));
        assert_eq!(code(&run(&at, &call).await), Some(3));
    };
    assert_eq!(code(&run(&at, &call).await), Some(3));
    cure_works(77).await;
    assert_eq!(code(&run(&at, &["put", "a b.once/-it's", "unreadable"]).await), Some(0));
    cure_works(1).await;
}
