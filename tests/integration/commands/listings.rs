//! A listing has each readable lock once. No name or value that a client stores breaks it, or reaches the terminal unescaped.

use holdfast_messages::pb::etcdserverpb::auth_client::AuthClient;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::{AuthRoleAddRequest, LeaseGrantRequest, PutRequest};
use tonic::transport::Channel;

use crate::browsers::metric;
use crate::users::Shell;
use crate::{code, member, member_with, run};

const HOSTILE: &str = "a\n\x1b[31m\u{9B}\u{2028}\u{202E}b";

/// Makes one lease the holder of each name, with the name as the proclaimed value if it is short enough.
async fn hold(at: &str, names: &[&str]) -> Channel {
    let channel = Channel::from_shared(format!("http://{at}")).unwrap().connect().await.unwrap();
    let grant = LeaseGrantRequest { ttl: 600, id: 1 };
    LeaseClient::new(channel.clone()).lease_grant(grant).await.unwrap();
    for name in names {
        let value = if name.len() < 500_000 { name.to_string() } else { String::new() };
        let (key, value) = (format!("{name}/1").into(), value.into());
        let put = PutRequest { key, value, lease: 1, ..PutRequest::default() };
        KvClient::new(channel.clone()).put(put).await.unwrap();
    }
    channel
}

async fn output(at: &str, arguments: &[&str]) -> String {
    let output = run(at, arguments).await;
    assert_eq!(code(&output), Some(0), "{arguments:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn the_longest_names_are_cut_in_tables_and_whole_in_json() {
    let (_cluster, at) = member().await;
    let names = ["a".repeat(65_536), "b".repeat(1_570_000), "c".repeat(1_570_000), "d".into()];
    hold(&at, &names.each_ref().map(String::as_str)).await;
    for (command, rows) in [("locks", 4), ("elections", 2)] {
        let table = output(&at, &[command]).await;
        assert!(table.lines().count() == 1 + rows && table.len() < 2_000, "{command}");
    }
    let json = output(&at, &["locks", "--json"]).await;
    let name = |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["name"].take();
    assert!(json.lines().map(name).eq(names));
}

#[tokio::test]
async fn names_keep_their_script_and_lose_their_control_characters() {
    let ((_cluster, at), (_other, other_at)) = tokio::join!(member(), member());
    let channel = hold(&at, &[HOSTILE, "größe"]).await;
    let role = AuthRoleAddRequest { name: format!("größe{HOSTILE}") };
    AuthClient::new(channel).role_add(role).await.unwrap();
    let compared = run(&at, &["compare", &at, &other_at]).await;
    assert_eq!(code(&compared), Some(1));
    let mut outputs = vec![String::from_utf8(compared.stdout).unwrap()];
    for arguments in [&["locks"][..], &["elections"], &["elections", "--json"]] {
        outputs.push(output(&at, arguments).await);
    }
    for text in outputs {
        let rest = text.replace("größe", "");
        assert!(rest != text && rest.is_ascii() && !rest.contains('\x1b'), "{text:?}");
    }
}

#[tokio::test]
async fn a_listing_of_several_pages_has_one_header_and_each_lock_once() {
    let (_cluster, at) = member().await;
    let names = Vec::from_iter((0..1_100).map(|number| format!("job/{number:04}")));
    hold(&at, &Vec::from_iter(names.iter().map(String::as_str))).await;
    for command in ["locks", "elections"] {
        let table = output(&at, &[command]).await;
        let first_cells = table.lines().map(|line| line.split_once(' ').unwrap().0);
        assert!(
            first_cells.eq(["NAME"].into_iter().chain(names.iter().map(String::as_str))),
            "{table}"
        );
    }
}

#[tokio::test]
async fn a_team_lists_exactly_the_locks_that_it_may_read_and_surveys_nothing() {
    let (_cluster, at) = member_with(&["--bcrypt-cost=4"]).await;
    let many = Vec::from_iter((0..1_001).map(|number| format!("red/{number:04}")));
    let mut readable = Vec::from_iter(many.iter().map(String::as_str));
    readable.extend(["red", "red-2", "red-2/a", "m5", "m7/x", "n", "o/a", "t1", "t2/a", "z"]);
    let others = ["blue", "m", "m4", "o", "o/b", "one", "re", "red-1", "reds", "t3", "y"];
    hold(&at, &[&readable[..], &others].concat()).await;
    let shell = Shell::new(at.clone());
    for line in ["user add root:pw", "user add red:pw --prefix red/", "put unused/key value"] {
        shell.out(line).await;
    }
    let prefixes = ["red-2/", "t1", "t2", "unused/"].map(|it| format!("{it} --prefix"));
    for range in prefixes.iter().map(String::as_str).chain(["m5 o/b", "one/1", "z --from-key"]) {
        shell.out(&format!("role grant-permission red read {range}")).await;
    }
    shell.out("auth enable").await;
    let red = shell.of("red:pw");
    readable.sort_unstable();
    for (line, prefix) in [("locks", ""), ("elections ls red", "red")] {
        let [table, notes] = red.exits(0, line).await;
        let listed = Vec::from_iter(table.lines().skip(1).map(|it| it.split_once(' ').unwrap().0));
        let expected = readable.iter().copied().filter(|name| name.starts_with(prefix));
        assert_eq!(listed, Vec::from_iter(expected), "{line}");
        assert!(notes.contains("only the locks that your roles may read"), "{notes}");
    }
    assert!(red.refusal("locks ls blue").await.contains("permission denied"));
    // Each page of a survey visits all locks.
    let calls = async |method| metric(&at, "grpc_server_started_total", method).await;
    assert_eq!(calls("\"Survey\"").await, 0);
    assert!((1..40).contains(&calls("\"List\"").await));
}
