//! Members whose name changes, or whose address is written in two ways.

use std::path::Path;

use crate::member::{Fixture, HOLDFAST};
use crate::{PLAIN, URLS, etcd, refuses};

/// The flags of the single member `name`, which `--initial-cluster` lists at `host`.
fn single(name: &str, host: &str) -> String {
    format!("{URLS} --data-dir DIR/data --name {name} --initial-cluster {name}=http://{host}:PEER")
}

/// etcd does the same for other names. It never resolves `localhost`, the only name that every machine has.
#[test]
fn the_initial_cluster_may_name_the_advertised_address_by_a_host_name() {
    let fixture = Fixture::new();
    refuses(&fixture, &single("a", "127.0.0.2"), "resolve to the same address");
    for _first_start_and_restart in 0..2 {
        let member = fixture.start(Path::new(HOLDFAST), &single("a", "localhost"));
        assert!(fixture.is_served(PLAIN), "{}", member.log());
    }
}

#[test]
fn a_member_is_restored_with_a_host_name_for_its_advertised_address() {
    let fixture = Fixture::new();
    fixture.write("file", include_bytes!("../../formats/data/etcd-3.5.snapshot"));
    let restored = fixture.holdfast(
        "restore DIR/file --data-dir DIR/data --name a --initial-cluster a=http://localhost:PEER \
         --initial-advertise-peer-urls http://127.0.0.1:PEER",
    );
    assert!(restored.status.success(), "{restored:?}");
    let member = fixture.start(Path::new(HOLDFAST), &single("a", "localhost"));
    assert!(fixture.is_served(PLAIN), "{}", member.log());
}

#[test]
#[ignore = "needs etcd"]
fn a_single_member_keeps_its_data_under_a_new_name_and_address() {
    for program in [Path::new(HOLDFAST), etcd()] {
        let fixture = Fixture::new();
        let member = fixture.start(program, &single("a", "127.0.0.1"));
        assert!(fixture.is_served(PLAIN), "{}", member.log());
        fixture.post("/v3/kv/put", "", r#"{"key": "a2V5", "value": "a2VwdA=="}"#);
        member.stop();
        let moved = "--initial-advertise-peer-urls http://127.0.0.2:PEER";
        let member = fixture.start(program, &format!("{} {moved}", single("b", "127.0.0.2")));
        assert!(fixture.is_served(PLAIN), "{}", member.log());
        assert!(fixture.post("/v3/kv/range", "", r#"{"key": "a2V5"}"#).contains("a2VwdA=="));
    }
}

#[test]
fn a_member_that_is_not_alone_keeps_its_name() {
    let (fixture, program) = (Fixture::new(), Path::new(HOLDFAST));
    let serve = |name| {
        let member = fixture.start(program, &single(name, "127.0.0.1"));
        assert!(fixture.is_served(PLAIN), "{}", member.log());
        member
    };
    serve("a").stop();
    let two = format!("{},c=http://127.0.0.1:1", single("b", "127.0.0.1"));
    refuses(&fixture, &two, r#"belongs to member "a", not "b""#);

    let member = serve("b");
    let learner = r#"{"peerURLs": ["http://127.0.0.1:1"], "isLearner": true}"#;
    let added = fixture.post("/v3/cluster/member/add", "", learner);
    assert!(added.starts_with("HTTP/1.1 200"), "{added}");
    member.stop();
    refuses(&fixture, &single("a", "127.0.0.1"), r#"belongs to member "b", not "a""#);
    serve("b").stop();
}

/// A configuration file replaces the unit's variables, and then the data go into the working directory.
#[test]
fn the_systemd_unit_starts_in_its_state_directory() {
    let unit = include_str!("../../../deploy/systemd/holdfast.service");
    let setting = |name| unit.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    assert_eq!(setting("WorkingDirectory="), format!("/var/lib/{}", setting("StateDirectory=")));
}
