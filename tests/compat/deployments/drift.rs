//! Settings that no longer fit their cluster, as `status`, `check`, the metrics and the log show them.

use std::path::Path;

use holdfast_harness::ports::Port;
use holdfast_harness::program::command;

use crate::member::{Fixture, HOLDFAST, Member};

/// The folders of `holdfast init` for the members m0, m1 and so on.
struct Site {
    fixture: Fixture,
    ports: Vec<(Port, Port)>,
}

impl Site {
    fn new(size: usize) -> Site {
        let ports = (0..size).map(|_| Port::reserve_pair()).collect();
        let site = Site { fixture: Fixture::new(), ports };
        site.init("cluster");
        site
    }

    fn init(&self, folder: &str) {
        let ports = self.ports.iter().map(|(client, _)| client.number()).enumerate();
        let members = String::from_iter(ports.map(|(at, port)| format!(" m{at}=127.0.0.1:{port}")));
        let done = self.fixture.holdfast(&format!("init --out DIR/{folder}{members}"));
        assert!(done.status.success(), "{done:?}");
    }

    /// All members write to one log.
    fn start(&self) -> Vec<Member> {
        let lines =
            (0..self.ports.len()).map(|at| format!("--config-file cluster/m{at}/holdfast.yaml"));
        let members = Vec::from_iter(lines.map(|it| self.fixture.start(Path::new(HOLDFAST), &it)));
        members[0].eventually("a backup", || self.run("holdfast snapshot save backup").0);
        members[0].eventually("no note", || self.is_well());
        members
    }

    /// Whether `script` succeeds in the administrator's shell, and its output.
    fn run(&self, script: &str) -> (bool, String) {
        let script =
            format!("holdfast() {{ \"$0\" \"$@\"; }}; exec 2>&1; . cluster/admin.env; {script}");
        let mut shell = command(Path::new("/bin/bash"));
        shell.args(["-c", &script, HOLDFAST]).current_dir(self.fixture.folder.path());
        let done = shell.output().expect("bash runs");
        (done.status.success(), String::from_utf8_lossy(&done.stdout).into_owned())
    }

    #[track_caller]
    fn must(&self, script: &str) -> String {
        let (has_succeeded, text) = self.run(script);
        assert!(has_succeeded, "{script}: {text}");
        text
    }

    fn is_well(&self) -> bool {
        self.run("holdfast status").1.ends_with("\nall is well\n")
    }

    /// Whether `status` succeeds with this note.
    fn notes(&self, note: &str) -> bool {
        let (has_succeeded, text) = self.run("holdfast status");
        has_succeeded && text.contains(&format!("note: {note}"))
    }

    fn check(&self, at: usize) -> String {
        self.must(&format!("holdfast check --config-file cluster/m{at}/holdfast.yaml"))
    }
}

#[test]
#[ignore = "real clock"]
fn wrong_urls_and_a_stale_list_are_named_while_the_cluster_works() {
    let site = Site::new(3);
    let mut members = site.start();
    assert!(!site.check(0).contains("peer URL"));
    let (client, peer) = &site.ports[1];
    let update = "holdfast member update m1 --peer-urls https://127.0.0.1";
    site.must(&format!("{update}:{}", client.number()));
    members[0].eventually("a note", || site.notes("m0, m2: new connections to m1 fail"));
    // The other two commit the change, so m1 may apply it later.
    members[1].eventually("its note", || site.notes("m1: initial-advertise-peer-urls differs"));
    assert!(!site.must("holdfast status").contains("127.0.0.1"), "it needs no login");
    assert!(site.check(0).contains("warning: new connections to m1 fail"));
    assert!(site.check(1).contains(&format!("(stored: https://127.0.0.1:{})", client.number())));
    site.must(&format!("{update}:{}", peer.number()));
    members[0].eventually("no note", || site.is_well());

    members.pop().unwrap().stop();
    members[0].eventually("one line for the stopped member", || {
        let (_, text) = site.run("holdfast status");
        let is_alone = text.matches("problem: ").count() == 1 && !text.contains("note: ");
        is_alone && text.contains("problem: m2: it does not respond (")
    });
    members[0].eventually("the removal", || site.run("holdfast member remove m2").0);
    // A member from `init` joins with any list, and founds no second cluster.
    let status = site.must("holdfast status --wait 1m");
    assert!(!status.contains("initial-cluster"), "{status}");
    let stale = "sed -i 's/^holdfast-portable: .*/data-dir: data/; /^initial-cluster:/s|.$|,m9=https://127.0.0.1:1&|'";
    let own = site.must(&format!(
        "cd cluster/m0; cp holdfast.yaml own.yaml; {stale} own.yaml; holdfast check --config-file own.yaml"
    ));
    assert!(own.contains("initial-cluster does not list") && own.contains("(present: m0=https://"));

    drop(members);
    let url = peer.url();
    let (has_passed, text) = site.run(&format!(
        "holdfast check --name m1 --data-dir cluster/m1/data --listen-peer-urls {url} --initial-advertise-peer-urls {url}"
    ));
    assert!(!has_passed && text.contains("fault: initial-advertise-peer-urls"), "{text}");
}

#[test]
#[ignore = "real clock"]
fn a_foreign_certificate_is_loaded_only_once_its_authority_is_listed() {
    let site = Site::new(1);
    let member = site.start().remove(0);
    site.init("again");
    site.must("mv again/m0/server.pem cluster/m0/");
    member.reload();
    member.eventually("a note", || site.notes("m0: the certificate for clients is from"));
    assert!(site.check(0).contains("warning: the certificate for clients is from"));

    site.must("cat again/ca.crt >> cluster/m0/ca.crt");
    member.reload();
    member.wait_for_log("has another issuer");
    site.must("cp again/ca.crt cluster/");
    member.eventually("no note", || site.is_well());
}

#[test]
#[ignore = "real clock"]
fn logins_that_were_turned_off_are_named() {
    let site = Site::new(1);
    let metrics = site.fixture.expand("listen-metrics-urls: http://127.0.0.1:CLIENT");
    site.must(&format!("echo '{metrics}' >> cluster/m0/holdfast.yaml"));
    let member = site.start().remove(0);
    let scrape =
        r"exec 3<>/dev/tcp/127.0.0.1/CLIENT; printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3; cat <&3";
    let scrape = site.fixture.expand(scrape);
    assert!(site.must(&scrape).contains("holdfast_drift{kind=\"logins_off\"} 0"));
    site.must("holdfast auth disable");
    assert!(site.notes("m0: authentication is off"));
    assert!(site.must(&scrape).contains("holdfast_drift{kind=\"logins_off\"} 1"));
    member.wait_for_log("authentication is off");
    member.eventually("a warning", || site.check(0).contains("warning: authentication is off"));
    site.must("holdfast auth enable");
    assert!(site.is_well());
}

#[test]
#[ignore = "real clock"]
fn only_a_new_cluster_gets_a_default_ttl_and_further_folders_follow_the_present_ones() {
    const KEY: &str = "holdfast-default-session-ttl";
    let site = Site::new(1);
    let _member = site.start();
    let assert_ttl = |folder: &str, expected: &str| {
        let found = site.must(&format!("sed -n 's/^{KEY}: //p' {folder}/holdfast.yaml"));
        assert_eq!(found.trim(), expected, "{folder}");
    };
    let assert_kept = |expected: &str| {
        site.must("holdfast init --update");
        assert_ttl("cluster/m0", expected);
        site.must("rm cluster/m0/holdfast.yaml; holdfast init --update");
        assert_ttl("cluster/m0", expected);
        site.must("rm -rf again; holdfast init --recover cluster/m0 --out again");
        assert_ttl("again/m0", expected);
        site.must("rm -rf cluster/m1; holdfast init --add m1=127.0.0.2");
        assert_ttl("cluster/m1", expected);
        site.must("rm -r cluster/m1");
    };
    assert_kept("30s");
    site.must(&format!("sed -i 's/^{KEY}: .*/{KEY}: 1m/' cluster/m0/holdfast.yaml"));
    assert_kept("1m");
    // As release 0.5.0 has written them.
    site.must("sed -i /default.session.ttl/d cluster/m0/holdfast.yaml cluster/authority.json");
    assert_kept("");
}
