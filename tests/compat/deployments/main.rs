//! Deployments of etcd, started with their own command lines, variables and files.
//!
//! Some tests also run etcd, to show that it starts with them as well.

// Real processes, in real time.
#![allow(clippy::disallowed_methods)]

mod drift;
mod member;
mod names;
mod observed;
mod restored;
mod starting;

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;

use holdfast_harness::Exit;
use holdfast_harness::ports::Port;
use holdfast_harness::program::etcd;

use member::{Fixture, HOLDFAST};

/// A member's own URLs, without TLS.
const URLS: &str = "--listen-client-urls http://127.0.0.1:CLIENT --advertise-client-urls http://127.0.0.1:CLIENT \
                    --listen-peer-urls http://127.0.0.1:PEER --initial-advertise-peer-urls http://127.0.0.1:PEER \
                    --initial-cluster default=http://127.0.0.1:PEER";

const PLAIN: &str = "--endpoints http://127.0.0.1:CLIENT";

/// The arguments, the files to prepare, and how clients reach the member.
struct Deployment {
    line: &'static str,
    prepare: fn(&Fixture),
    client_flags: &'static str,
    /// Whether etcd 3.5 starts with it.
    in_etcd: bool,
}

/// As Ansible's templates write it.
const CONFIG_FILE: &str = "name: 'node1'
data-dir: DIR/data
wal-dir:
listen-client-urls: http://127.0.0.1:CLIENT
advertise-client-urls: http://127.0.0.1:CLIENT
listen-peer-urls: http://127.0.0.1:PEER
initial-advertise-peer-urls: http://127.0.0.1:PEER
initial-cluster: node1=http://127.0.0.1:PEER
quota-backend-bytes: 4_294_967_296
strict-reconfig-check: yes
enable-pprof: off
client-transport-security:
  client-cert-auth: no
  auto-tls: No
log-outputs: [stderr]
";

const DEPLOYMENTS: [Deployment; 9] = [
    // The etcd service of Milvus' compose file.
    Deployment {
        line: "-advertise-client-urls=http://127.0.0.1:CLIENT -listen-client-urls http://127.0.0.1:CLIENT \
               --data-dir DIR/etcd -listen-peer-urls http://127.0.0.1:PEER",
        prepare: |_| {},
        client_flags: PLAIN,
        in_etcd: true,
    },
    Deployment {
        line: "--config-file DIR/etcd.yml",
        prepare: |fixture| fixture.write("etcd.yml", fixture.expand(CONFIG_FILE).as_bytes()),
        client_flags: PLAIN,
        in_etcd: true,
    },
    // Saved by a Windows editor.
    Deployment {
        line: "--config-file DIR/etcd.yml",
        prepare: |fixture| {
            let text = format!("\u{feff}{}", fixture.expand(CONFIG_FILE).replace('\n', "\r\n"));
            fixture.write("etcd.yml", text.as_bytes());
        },
        client_flags: PLAIN,
        in_etcd: true,
    },
    // One certificate for the server, its clients and the authority of both.
    Deployment {
        line: "--data-dir DIR/data --listen-peer-urls http://127.0.0.1:PEER --listen-client-urls \
               https://127.0.0.1:CLIENT --advertise-client-urls https://127.0.0.1:CLIENT --client-cert-auth \
               --cert-file DIR/crt --key-file DIR/key --trusted-ca-file DIR/crt",
        prepare: Fixture::write_self_signed,
        client_flags: "--endpoints https://127.0.0.1:CLIENT --cacert DIR/crt --cert DIR/crt --key DIR/key",
        in_etcd: true,
    },
    // Both kinds of URLs on one port, and a certificate that the member makes.
    Deployment {
        line: "--auto-tls --data-dir DIR/data --listen-peer-urls http://127.0.0.1:PEER --listen-client-urls \
               http://127.0.0.1:CLIENT,https://127.0.0.1:CLIENT --advertise-client-urls https://127.0.0.1:CLIENT",
        prepare: |_| {},
        client_flags: "--endpoints http://127.0.0.1:CLIENT,https://127.0.0.1:CLIENT --insecure-skip-tls-verify",
        in_etcd: true,
    },
    Deployment {
        line: "--auto-tls --data-dir DIR/data --listen-peer-urls http://127.0.0.1:PEER --listen-client-urls \
               https://127.0.0.1:CLIENT --advertise-client-urls https://127.0.0.1:CLIENT",
        prepare: |_| {},
        client_flags: "--endpoints https://127.0.0.1:CLIENT --cacert DIR/data/fixtures/client/cert.pem",
        in_etcd: true,
    },
    // Certificates that members make, between them.
    Deployment {
        line: "--peer-auto-tls --data-dir DIR/data --listen-peer-urls https://127.0.0.1:PEER \
               --initial-advertise-peer-urls https://127.0.0.1:PEER --initial-cluster \
               default=https://127.0.0.1:PEER --listen-client-urls http://127.0.0.1:CLIENT \
               --advertise-client-urls http://127.0.0.1:CLIENT",
        prepare: |_| {},
        client_flags: PLAIN,
        in_etcd: true,
    },
    // The log on another disk, lines in a file, no syncs.
    Deployment {
        line: "--data-dir DIR/data --wal-dir DIR/wal --log-outputs DIR/etcd.log --enable-log-rotation \
               --unsafe-no-fsync --listen-peer-urls http://127.0.0.1:PEER --listen-client-urls \
               http://127.0.0.1:CLIENT --advertise-client-urls http://127.0.0.1:CLIENT",
        prepare: |_| {},
        client_flags: PLAIN,
        in_etcd: true,
    },
    // As the API server's own tests start it.
    Deployment {
        line: "--data-dir DIR/data --listen-client-urls http://127.0.0.1:CLIENT,unix://DIR/sock \
               --advertise-client-urls unix://DIR/sock --listen-peer-urls http://127.0.0.1:0",
        prepare: |_| {},
        client_flags: PLAIN,
        in_etcd: false,
    },
];

#[test]
#[ignore = "needs etcd"]
fn configurations_of_etcd_start_holdfast() {
    for program in [Path::new(HOLDFAST), etcd()] {
        let is_etcd = program != Path::new(HOLDFAST);
        for Deployment { line, prepare, client_flags, in_etcd } in DEPLOYMENTS {
            if is_etcd && !in_etcd {
                continue;
            }
            let fixture = Fixture::new();
            prepare(&fixture);
            for start in ["first", "second"] {
                let member = fixture.start(program, line);
                assert!(
                    fixture.is_served(client_flags),
                    "{start}: {program:?} {line}: {}",
                    member.log()
                );
                member.stop();
            }
        }
    }
}

#[test]
fn a_command_for_etcds_image_runs_a_member() {
    let fixture = Fixture::new();
    let _member =
        fixture.start(Path::new(HOLDFAST), &format!("/usr/local/bin/etcd -data-dir DIR/d {URLS}"));
    assert!(fixture.is_served(PLAIN));
    let version = fixture.holdfast("etcd --version");
    assert!(version.stdout.starts_with(b"etcd Version: 3."), "{version:?}");
    // Its health check.
    let link = fixture.path("etcdctl");
    std::os::unix::fs::symlink(HOLDFAST, &link).unwrap();
    let etcdctl = |line: &str| {
        let line = fixture.expand(line);
        std::process::Command::new(&link).args(line.split_whitespace()).output().unwrap()
    };
    let healthy = etcdctl("--endpoints=127.0.0.1:CLIENT endpoint health");
    assert!(healthy.status.success(), "{healthy:?}");
    let other = etcdctl("get x");
    assert!(String::from_utf8_lossy(&other.stderr).contains("run etcd's own etcdctl"), "{other:?}");
}

#[test]
fn clients_on_the_same_machine_may_use_a_socket_and_http_may_have_a_port_of_its_own() {
    let fixture = Fixture::new();
    let http = Port::reserve();
    let line = format!(
        "--data-dir DIR/data --listen-client-urls http://127.0.0.1:CLIENT --advertise-client-urls \
         http://127.0.0.1:CLIENT --listen-peer-urls http://127.0.0.1:PEER --listen-client-http-urls \
         unix://DIR/sock,http://127.0.0.1:{} --host-whitelist localhost",
        http.number()
    );
    let member = fixture.start(Path::new(HOLDFAST), &line);
    assert!(fixture.is_served(PLAIN), "{}", member.log());
    let get = |host: &str| {
        let mut socket = UnixStream::connect(fixture.path("sock")).unwrap();
        write!(socket, "GET /version HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")
            .unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).unwrap();
        answer
    };
    assert!(get("localhost:2379").contains("etcdserver"));
    assert!(get("evil.example").starts_with("HTTP/1.1 421"));
    let at_client_port = fixture.post("/v3/kv/range", "", "{}");
    assert!(at_client_port.starts_with("HTTP/1.1 404"), "{at_client_port}");
    member.stop();
    assert!(!fixture.path("sock").exists());
}

/// In a network of its own, where no other machine can reach the member.
#[test]
#[ignore = "needs namespaces"]
fn every_interface_includes_ipv6() {
    let fixture = Fixture::new();
    let script = "ip link set lo up || exit 9
        PROGRAM --data-dir DIR/data --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls \
            http://127.0.0.1:2379 2> DIR/stderr & member=$!
        served=1
        for attempt in $(seq 100); do
            PROGRAM health --endpoints http://127.0.0.1:2379,http://[::1]:2379 && { served=0; break; }
            sleep 0.2
        done
        kill $member; wait $member; exit $served";
    let run = |script: &str| {
        let mut command = std::process::Command::new("unshare");
        let script = fixture.expand(script).replace("PROGRAM", HOLDFAST);
        command.args(["--user", "--map-root-user", "--net", "sh", "-c", &script]);
        command.status().is_ok_and(|status| status.success())
    };
    assert!(run(script), "{:?}", std::fs::read_to_string(fixture.path("stderr")));
}

/// Asserts that the start fails with exit code 2 and that the last log line contains `message`.
#[track_caller]
fn refuses(fixture: &Fixture, line: &str, message: &str) {
    let (code, last) = fixture.start(Path::new(HOLDFAST), line).refusal();
    assert!(
        code == Exit::Code(2) && last.contains(&fixture.expand(message)),
        "{line}: {code:?} {last}"
    );
}

#[test]
fn no_empty_cluster_begins_where_etcd_has_its_data() {
    let fixture = Fixture::new();
    std::fs::create_dir_all(fixture.path("data/member/snap")).unwrap();
    fixture.write("data/member/snap/db", b"keys");
    let import = "holdfast restore DIR/data/member/snap/db --data-dir DIR/data.holdfast";
    refuses(&fixture, &format!("--data-dir DIR/data {URLS}"), import);
    // Neither had a --data-dir.
    std::fs::rename(fixture.path("data"), fixture.path("default.etcd")).unwrap();
    refuses(
        &fixture,
        URLS,
        "holdfast restore default.etcd/member/snap/db --data-dir default.holdfast",
    );
    assert!(!fixture.path("default.holdfast").exists());
}

#[test]
#[ignore = "needs etcd"]
fn a_member_with_data_ignores_the_initial_flags() {
    let fixture = Fixture::new();
    let first = format!("--data-dir DIR/data {URLS}");
    let member = fixture.start(Path::new(HOLDFAST), &first);
    assert!(fixture.is_served(PLAIN), "{}", member.log());
    member.stop();
    for changed in [
        "--initial-cluster-state existing",
        "--initial-cluster-token another",
        "--initial-cluster-state new --initial-cluster other=http://10.0.0.9:2380",
        "--initial-advertise-peer-urls http://127.0.0.1:1",
    ] {
        for program in [Path::new(HOLDFAST), etcd()] {
            if program != Path::new(HOLDFAST) {
                let member = fixture.start(program, &format!("--data-dir DIR/of-etcd {URLS}"));
                assert!(fixture.is_served(PLAIN));
                member.stop();
            }
            let data = if program == Path::new(HOLDFAST) { "data" } else { "of-etcd" };
            let line = format!("--data-dir DIR/{data} {URLS} {changed}");
            let member = fixture.start(program, &line);
            assert!(fixture.is_served(PLAIN), "{program:?} {changed}: {}", member.log());
            member.stop();
        }
    }
    refuses(
        &fixture,
        &format!("--data-dir DIR/new {URLS} --initial-cluster other=http://10.0.0.9:2380"),
        "--initial-cluster does not list this member",
    );
    assert!(!fixture.path("new").exists());
}

#[test]
fn an_unusable_tls_file_is_reported_with_a_remedy() {
    let fixture = Fixture::new();
    // rcgen makes neither short keys nor certificates of version 1.
    fixture.write("short.crt", include_bytes!("certificates/short.crt"));
    fixture.write("short.key", include_bytes!("certificates/short.key"));
    fixture.write("v1.crt", include_bytes!("certificates/v1.crt"));
    fixture.write("v1.key", include_bytes!("certificates/v1.key"));
    let line = |name: &str| {
        format!(
            "--data-dir DIR/data --listen-client-urls https://127.0.0.1:CLIENT --advertise-client-urls \
             https://127.0.0.1:CLIENT --listen-peer-urls http://127.0.0.1:PEER --cert-file DIR/{name}.crt --key-file \
             DIR/{name}.key"
        )
    };
    refuses(
        &fixture,
        &line("short"),
        "DIR/short.crt: its RSA key has less than 2048 bits; make another one with",
    );
    refuses(&fixture, &line("v1"), "DIR/v1.crt: it is of X.509 version 1; sign it again");
}

#[test]
fn force_new_cluster_makes_one_cluster_from_the_last_member() {
    force_new_cluster("");
}

#[test]
fn force_new_cluster_works_with_a_wal_dir() {
    force_new_cluster("--wal-dir DIR/wal");
}

fn force_new_cluster(flags: &str) {
    let fixture = Fixture::new();
    let line = format!("--data-dir DIR/data {flags} {URLS}");
    let member = fixture.start(Path::new(HOLDFAST), &line);
    assert!(fixture.is_served(PLAIN), "{}", member.log());
    let put = fixture.post("/v3/kv/put", "", r#"{"key": "YQ==", "value": "Yg=="}"#);
    assert!(put.starts_with("HTTP/1.1 200"), "{put}");
    // One more, which never runs.
    let add = r#"{"peerURLs": ["http://127.0.0.1:1"], "isLearner": true}"#;
    let added = fixture.post("/v3/cluster/member/add", "", add);
    assert!(added.starts_with("HTTP/1.1 200"), "{added}");
    member.stop();
    let forced = format!("{line} --force-new-cluster");
    let mut clusters = Vec::new();
    for start in ["made a new cluster of this member", "--force-new-cluster has no effect"] {
        let member = fixture.start(Path::new(HOLDFAST), &forced);
        assert!(fixture.is_served(PLAIN), "{}", member.log());
        member.wait_for_log(start);
        let found = fixture.post("/v3/kv/range", "", r#"{"key": "YQ=="}"#);
        assert!(found.contains(r#""value":"Yg==""#), "{found}");
        let members = fixture.post("/v3/cluster/member/list", "", "{}");
        assert_eq!(members.matches("peerURLs").count(), 1, "{members}");
        let id = members.split(r#""cluster_id":""#).nth(1).unwrap();
        clusters.push(id.split('"').next().unwrap().to_owned());
        member.stop();
    }
    assert_eq!(clusters[0], clusters[1]);
}

/// Logs in as root on `fixture`, and returns the token.
fn log_in(fixture: &Fixture) -> String {
    let answer = fixture.post("/v3/auth/authenticate", "", r#"{"name": "root", "password": "p"}"#);
    let token = answer.split(r#""token":""#).nth(1).unwrap_or_else(|| panic!("{answer}"));
    token.split('"').next().unwrap().to_owned()
}

#[test]
#[ignore = "needs etcd"]
fn a_jwt_is_valid_on_every_server_with_its_key() {
    let fixture = Fixture::new();
    fixture.write_key();
    let auth = "--auth-token jwt,sign-method=RS256,pub-key=DIR/pub,priv-key=DIR/key,ttl=10m";
    let mut tokens = Vec::new();
    for program in [Path::new(HOLDFAST), etcd()] {
        let data = if program == Path::new(HOLDFAST) { "own" } else { "of-etcd" };
        let line = format!("--data-dir DIR/{data} {URLS} {auth}");
        let member = fixture.start(program, &line);
        assert!(fixture.is_served(PLAIN), "{program:?}: {}", member.log());
        for (path, json) in [
            ("/v3/auth/user/add", r#"{"name": "root", "password": "p"}"#),
            ("/v3/auth/role/add", r#"{"name": "root"}"#),
            ("/v3/auth/user/grant", r#"{"user": "root", "role": "root"}"#),
            ("/v3/auth/enable", "{}"),
        ] {
            let answer = fixture.post(path, "", json);
            assert!(answer.starts_with("HTTP/1.1 200"), "{path}: {answer}");
        }
        tokens.push(log_in(&fixture));
        member.stop();
    }
    // Signed tokens survive a restart, unlike simple ones; so do those that the other program
    // issued.
    let member = fixture.start(Path::new(HOLDFAST), &format!("--data-dir DIR/own {URLS} {auth}"));
    assert!(fixture.is_served(PLAIN), "{}", member.log());
    for token in &tokens {
        let users = fixture.post("/v3/auth/user/list", token, "{}");
        assert!(users.starts_with("HTTP/1.1 200") && users.contains("root"), "{users}");
    }
    let forged = fixture.post("/v3/auth/user/list", &format!("{}x", tokens[0]), "{}");
    assert!(forged.contains("invalid auth token"), "{forged}");
    // Any change of users makes earlier tokens void.
    let added = fixture.post("/v3/auth/role/add", &tokens[0], r#"{"name": "r"}"#);
    assert!(added.starts_with("HTTP/1.1 200"), "{added}");
    let late = fixture.post("/v3/auth/user/list", &tokens[0], "{}");
    assert!(late.contains("revision of auth store is old"), "{late}");
    assert!(
        fixture.post("/v3/auth/user/list", &log_in(&fixture), "{}").starts_with("HTTP/1.1 200")
    );
}

/// All members share one self-signed certificate, and another cluster is their discovery service.
#[test]
fn members_bootstrap_by_discovery_with_a_shared_certificate() {
    let registry = Fixture::new();
    let member = registry.start(Path::new(HOLDFAST), &format!("--data-dir DIR/data {URLS}"));
    assert!(registry.is_served(PLAIN), "{}", member.log());
    // /_etcd/registry/t/_config/size: 3
    let size = r#"{"key": "L19ldGNkL3JlZ2lzdHJ5L3QvX2NvbmZpZy9zaXpl", "value": "Mw=="}"#;
    let put = registry.post("/v3/kv/put", "", size);
    assert!(put.starts_with("HTTP/1.1 200"), "{put}");

    let fixtures = [(); 3].map(|()| Fixture::new());
    fixtures[0].write_self_signed();
    let shared = fixtures[0].folder.path().display().to_string();
    let files = format!(
        "--peer-cert-file {shared}/crt --peer-key-file {shared}/key --peer-trusted-ca-file {shared}/crt \
         --peer-client-cert-auth"
    );
    let line = |name: &str| {
        format!(
            "--name {name} --data-dir DIR/data --listen-client-urls http://127.0.0.1:CLIENT \
             --advertise-client-urls http://127.0.0.1:CLIENT --listen-peer-urls https://127.0.0.1:PEER \
             --initial-advertise-peer-urls https://127.0.0.1:PEER --discovery-token t --discovery-endpoints \
             http://127.0.0.1:{} {files}",
            registry.client_port()
        )
    };
    let start = |name: &str, fixture: &Fixture| fixture.start(Path::new(HOLDFAST), &line(name));
    // Two are listed and stopped. The third has the whole list then, and is stopped before the cluster begins.
    for (name, fixture) in [("b", &fixtures[1]), ("c", &fixtures[2])] {
        let member = start(name, fixture);
        member.wait_for_log("waiting for the other members to be listed");
        member.stop();
    }
    let first = start("a", &fixtures[0]);
    first.wait_for_log("starting with this data directory");
    first.wait_for_file("data/member.json");
    first.stop();
    let members = [start("a", &fixtures[0]), start("b", &fixtures[1]), start("c", &fixtures[2])];
    for (fixture, member) in fixtures.iter().zip(&members) {
        assert!(fixture.is_served(PLAIN), "{}", member.log());
    }
    let listed = fixtures[0].post("/v3/cluster/member/list", "", "{}");
    assert_eq!(listed.matches("peerURLs").count(), 3, "{listed}");
    let late = Fixture::new();
    let (code, last) = start("d", &late).refusal();
    assert!(code == Exit::Code(2) && last.contains("the cluster of 3 members is full"), "{last}");
}
