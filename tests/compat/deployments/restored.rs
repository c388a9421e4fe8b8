//! Members that are restored with the very command line that starts them.

use std::path::Path;
use std::thread;

use crate::member::{Fixture, HOLDFAST};
use crate::{CONFIG_FILE, PLAIN, URLS};

fn restore(fixture: &Fixture, line: &str) {
    fixture.write("file", include_bytes!("../../formats/data/etcd-3.5.snapshot"));
    let restored = fixture.holdfast(&format!("restore DIR/file {line}"));
    assert!(restored.status.success(), "{line}: {restored:?}");
}

fn has_keys(fixture: &Fixture) -> bool {
    let everything = r#"{"key": "AA==", "range_end": "AA==", "count_only": true}"#;
    fixture.is_served(PLAIN) && fixture.post("/v3/kv/range", "", everything).contains("\"count\"")
}

#[test]
fn restore_takes_the_flags_and_the_file_of_a_member() {
    let flags =
        format!("{URLS} --data-dir DIR/data --wal-dir DIR/wal --log-level warn --enable-pprof");
    for line in [&flags, &flags.replace("--", "-"), "--config-file DIR/config"] {
        let fixture = Fixture::new();
        fixture.write("config", fixture.expand(CONFIG_FILE).as_bytes());
        restore(&fixture, line);
        let member = fixture.start(Path::new(HOLDFAST), line);
        assert!(has_keys(&fixture), "{line}: {}", member.log());
    }
}

#[test]
fn members_that_are_restored_with_discovery_form_one_cluster() {
    let registry = Fixture::new();
    let member = registry.start(Path::new(HOLDFAST), &format!("--data-dir DIR/data {URLS}"));
    assert!(registry.is_served(PLAIN), "{}", member.log());
    // /_etcd/registry/t/_config/size: 2
    let size = r#"{"key": "L19ldGNkL3JlZ2lzdHJ5L3QvX2NvbmZpZy9zaXpl", "value": "Mg=="}"#;
    registry.post("/v3/kv/put", "", size);
    let (urls, _) = URLS.split_once("--initial-cluster").unwrap();
    let discovery =
        format!("--discovery-token t --discovery-endpoints 127.0.0.1:{}", registry.client_port());
    let founders = ["a", "b"].map(|name| {
        (Fixture::new(), format!("--name {name} --data-dir DIR/data {urls} {discovery}"))
    });
    thread::scope(|scope| {
        for (fixture, line) in &founders {
            scope.spawn(|| restore(fixture, line));
        }
    });
    let members =
        founders.each_ref().map(|(fixture, line)| fixture.start(Path::new(HOLDFAST), line));
    for ((fixture, _), member) in founders.iter().zip(&members) {
        assert!(has_keys(fixture), "{}", member.log());
        let listed = fixture.post("/v3/cluster/member/list", "", "{}");
        assert_eq!(listed.matches("peerURLs").count(), 2, "{listed}");
    }
}

#[test]
fn the_command_that_a_member_prints_beside_the_data_of_etcd_works() {
    let fixture = Fixture::new();
    std::fs::create_dir_all(fixture.path("data/member/snap")).unwrap();
    fixture.write("data/member/snap/db", include_bytes!("../../formats/data/etcd-3.5.snapshot"));
    let (urls, _) = URLS.split_once("--initial-cluster").unwrap();
    let flags = format!("--name a --initial-cluster-token t --data-dir DIR/data {urls}");
    let (_, advice) = fixture.start(Path::new(HOLDFAST), &flags).refusal();
    let command = advice.split('`').nth(1).and_then(|it| it.strip_prefix("holdfast "));
    let restored = fixture.holdfast(command.expect(&advice));
    assert!(restored.status.success(), "{advice}: {restored:?}");
    let flags = format!("{flags} --data-dir DIR/data.holdfast");
    let member = fixture.start(Path::new(HOLDFAST), &flags);
    assert!(has_keys(&fixture), "{}", member.log());
    assert!(!member.log().contains("has changed since the first start"), "{}", member.log());
}
