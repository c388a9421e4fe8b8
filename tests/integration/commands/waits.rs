//! A request that occupies one name and waits for another is shown as waiting.

use serde_json::Value;

use crate::Running;
use crate::users::Shell;

/// Reads a watch until its lock has a holder with this value of `waits_for`.
async fn await_holder(watch: &mut Running, waits_for: Value) {
    loop {
        let line = watch.line().await.expect("the watch continues");
        let lock: Value = serde_json::from_str(&line).unwrap();
        if !lock["holder"].is_null() {
            return assert_eq!(lock["holder"]["waits_for"], waits_for, "{line}");
        }
    }
}

#[tokio::test]
async fn a_request_is_shown_with_a_missing_name_that_the_user_may_read() {
    let (_cluster, root) = Shell::with_teams().await;
    let red = root.of("red:pw");
    let mut obstacles = [root.job("lock red/busy"), root.job("lock blue/busy")];
    for obstacle in &mut obstacles {
        obstacle.line().await.expect("it holds");
    }
    let mut watch =
        Running::spawn(&root.at, &["locks", "watch", "red/free", "--json", "--user=red:pw"]);
    let mut all = root.job("lock red/free --and red/busy --and blue/busy --owner=all");
    await_holder(&mut watch, "red/busy".into()).await;
    for line in ["locks", "locks list red/", "locks show red/free"] {
        for (shell, expected) in [(&root, "waits for blue/busy"), (&red, "waits for red/busy")] {
            let table = shell.out(line).await;
            assert!(table.contains(expected) && !table.contains("holder"), "{line}: {table}");
            assert_eq!(table.matches("waits for").count(), 1, "{line}: {table}");
        }
    }
    let lock = red.json("locks show red/free").await;
    assert_eq!([&lock["holding"], &lock["waiting"], &lock["holder"]["slot"]], [1, 0, 0]);
    assert_eq!(lock["holders"][0]["waits_for"], "red/busy");

    // Neither release changes a key of the watched lock.
    obstacles[0].unblock().await;
    await_holder(&mut watch, "".into()).await;
    assert!(red.out("locks show red/free").await.contains("waits for another lock"));
    obstacles[1].unblock().await;
    await_holder(&mut watch, Value::Null).await;
    all.line().await.expect("it has all three");
    let table = red.out("locks show red/free").await;
    assert!(table.contains("holder") && !table.contains("waits"), "{table}");
}
