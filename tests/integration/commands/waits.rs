//! A request that occupies one name and waits for another is shown as waiting.

use holdfast_messages::pb::etcdserverpb::AuthenticateRequest;
use holdfast_messages::pb::etcdserverpb::auth_client::AuthClient;
use holdfast_messages::pb::holdfastpb::FindWaitsRequest;
use holdfast_messages::pb::holdfastpb::find_waits_request::Holder;
use holdfast_messages::pb::holdfastpb::waits_client::WaitsClient;
use serde_json::Value;
use tonic::{Code, Request};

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

#[tokio::test]
async fn the_call_refuses_unreadable_locks_and_too_many_holders() {
    let (cluster, _) = Shell::with_teams().await;
    let login = AuthenticateRequest { name: "red".into(), password: "pw".into() };
    let login = AuthClient::new(cluster.channel(0)).authenticate(login).await.unwrap();
    for (name, count, expected) in [
        ("red/gone", 1_000, Ok(0)),
        ("red/gone", 1_001, Err(Code::InvalidArgument)),
        ("blue/gone", 1, Err(Code::PermissionDenied)),
    ] {
        let holders = vec![Holder { name: name.into(), token: 1 }; count];
        let mut request = Request::new(FindWaitsRequest { holders });
        request.metadata_mut().insert("token", login.get_ref().token.parse().unwrap());
        let answer = WaitsClient::new(cluster.channel(0)).find_waits(request).await;
        assert_eq!(answer.map(|it| it.get_ref().waits.len()).map_err(|it| it.code()), expected);
    }
}
