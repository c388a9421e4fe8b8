//! TLS for clients and peers, and users identified by their certificates.

use std::process::Command;

use holdfast_e2e::certificates::Authority;
use holdfast_e2e::check::{SOON, eventually};
use holdfast_e2e::etcdctl::Output;
use holdfast_e2e::ports::Port;
use holdfast_e2e::program::program;
use holdfast_e2e::{Cluster, Etcdctl};

struct TlsCluster {
    cluster: Cluster,
    authority: Authority,
}

impl TlsCluster {
    /// A cluster that requires certificates from clients and peers. A client's certificate is its
    /// login.
    async fn start(size: usize) -> TlsCluster {
        let authority = Authority::new();
        for name in ["server", "root", "alice", "nobody"] {
            authority.sign(name);
        }
        let [ca, cert, key] = ["ca", "server", "server.key"].map(|name| authority.file(name));
        let flags = [
            format!("--cert-file={cert}"),
            format!("--key-file={key}"),
            format!("--trusted-ca-file={ca}"),
            "--client-cert-auth".to_owned(),
            format!("--peer-cert-file={cert}"),
            format!("--peer-key-file={key}"),
            format!("--peer-trusted-ca-file={ca}"),
            "--peer-client-cert-auth".to_owned(),
            "--peer-cert-allowed-cn=server".to_owned(),
            "--bcrypt-cost=4".to_owned(),
        ];
        let mut cluster = Cluster::prepare(size, &flags.each_ref().map(String::as_str));
        for member in 0..size {
            let urls: Vec<(String, String)> = cluster
                .arguments(member)
                .chunks(2)
                .filter(|pair| pair.len() == 2 && pair[1].contains("http://"))
                .map(|pair| (pair[0].clone(), pair[1].replace("http://", "https://")))
                .collect();
            urls.iter().for_each(|(flag, value)| cluster.set_flag(member, flag, value));
            // The certificate names only the first address.
            let port = cluster.client_port(member);
            let both = format!("https://127.0.0.1:{port},https://127.0.0.2:{port}");
            cluster.set_flag(member, "--listen-client-urls", &both);
            cluster.spawn(member);
        }
        let secure = TlsCluster { cluster, authority };
        for member in 0..size {
            eventually(SOON, "the member serves", async || {
                (secure.run("root", member, "get x").code == Some(0)).then_some(())
            })
            .await;
        }
        secure
    }

    fn endpoint(&self, member: usize) -> String {
        self.cluster.endpoint(member).replace("http://", "https://")
    }

    /// Runs etcdctl with the certificate of `user`.
    fn run(&self, user: &str, member: usize, line: &str) -> Output {
        let files = [
            ("--cacert", self.authority.file("ca")),
            ("--cert", self.authority.file(user)),
            ("--key", self.authority.file(&format!("{user}.key"))),
        ];
        let mut arguments: Vec<String> =
            files.into_iter().flat_map(|(flag, path)| [flag.to_owned(), path]).collect();
        arguments.extend(line.split(' ').map(str::to_owned));
        Etcdctl::at(&self.endpoint(member)).run(&arguments)
    }

    /// Asks in JSON with the certificate of `user`. Returns the answer and its status.
    fn json(&self, user: &str, path: &str, body: &str) -> String {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--write-out", "%{http_code}", "--data", body]);
        curl.args(["--cacert", &self.authority.file("ca"), "--cert", &self.authority.file(user)]);
        curl.args(["--key", &self.authority.file(&format!("{user}.key"))]);
        let output = curl.arg(self.endpoint(0) + path).output().expect("curl is installed");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("it is text")
    }

    #[track_caller]
    fn ok(&self, user: &str, member: usize, line: &str) -> String {
        let output = self.run(user, member, line);
        assert_eq!(output.code, Some(0), "{user}, {line}: {output:?}");
        output.stdout
    }

    #[track_caller]
    fn refused(&self, user: &str, line: &str, text: &str) {
        let output = self.run(user, 0, line);
        assert!(
            output.code != Some(0) && output.stderr.contains(text),
            "{user}, {line}: {output:?}"
        );
    }
}

#[tokio::test]
async fn members_and_clients_ask_each_other_for_certificates() {
    let secure = TlsCluster::start(3).await;
    secure.ok("alice", 0, "put greeting hello");
    for member in 0..3 {
        assert_eq!(secure.ok("alice", member, "get greeting --print-value-only"), "hello\n");
    }
    let ca = secure.authority.file("ca");
    let short = ["--command-timeout=1s", "--dial-timeout=1s", "get", "greeting"];
    let anonymous = Etcdctl::at(&secure.endpoint(0));
    anonymous.fails(&[["--cacert", &ca].as_slice(), &short].concat());
    Etcdctl::at(&secure.cluster.endpoint(0)).fails(&short);

    let run = |arguments: &[&str], endpoint: &str| {
        let mut command = Command::new(program());
        command.args(arguments).args(["--endpoints", endpoint, "--cacert", &ca]);
        command.args(["--cert", &secure.authority.file("alice")]);
        command.args(["--key", &secure.authority.file("alice.key")]);
        command
    };
    let health = run(&["health"], &secure.endpoint(1)).output().expect("the process runs");
    assert!(health.status.success(), "{health:?}");
    let locked = run(&["lock", "jobs"], &secure.endpoint(1))
        .args(["--", "true"])
        .output()
        .expect("the process runs");
    assert!(locked.status.success(), "{locked:?}");
    // The certificate is that of another host.
    let elsewhere = secure.endpoint(1).replace("127.0.0.1", "127.0.0.2");
    let health = run(&["health"], &elsewhere).output().expect("the process runs");
    let printed = format!("{health:?}");
    assert!(!health.status.success() && printed.contains("certificate"), "{printed}");
}

/// Members first listen with and without TLS, then are called with TLS, then drop the plain
/// listener.
#[tokio::test]
async fn members_move_to_tls_while_the_cluster_runs() {
    let authority = Authority::new();
    authority.sign("server");
    let flags = ["peer-cert-file=server", "peer-key-file=server.key", "peer-trusted-ca-file=ca"];
    let flags = flags.map(|flag| {
        let (flag, file) = flag.split_once('=').expect("written above");
        format!("--{flag}={}", authority.file(file))
    });
    let mut cluster = Cluster::prepare(3, &flags.each_ref().map(String::as_str));
    let secure: Vec<(Port, String)> = (0..3)
        .map(|_| {
            let port = Port::reserve();
            let url = format!("https://127.0.0.1:{}", port.number());
            (port, url)
        })
        .collect();
    for (member, (_, url)) in secure.iter().enumerate() {
        let both = format!("http://127.0.0.1:{},{url}", cluster.peer_port(member));
        cluster.set_flag(member, "--listen-peer-urls", &both);
        cluster.spawn(member);
    }
    for member in 0..3 {
        cluster.wait_until_serving(member).await;
    }
    let etcdctl = Etcdctl::all(&cluster);
    let listed = etcdctl.lines(&["member", "list"]);
    for line in &listed {
        let fields: Vec<&str> = line.split(", ").collect();
        let member = (0..3).find(|member| cluster.name(*member) == fields[2]).expect("it is ours");
        etcdctl.ok(&["member", "update", fields[0], "--peer-urls", &secure[member].1]);
    }
    for (member, (_, url)) in secure.iter().enumerate() {
        cluster.kill(member);
        cluster.set_flag(member, "--listen-peer-urls", url);
        cluster.spawn(member);
        cluster.wait_until_serving(member).await;
        etcdctl.ok(&["put", "moved", url]);
    }
    // Two are a majority only if they reach each other.
    cluster.kill(0);
    cluster.wait_until_serving(1).await;
    Etcdctl::member(&cluster, 2).ok(&["put", "moved", "all"]);
}

#[tokio::test]
async fn a_certificate_is_a_login() {
    let secure = TlsCluster::start(1).await;
    for line in [
        "user add root --no-password",
        "role add root",
        "user grant-role root root",
        "user add alice --new-user-password=secret",
        "role add app",
        "role grant-permission app readwrite app/ app0",
        "user grant-role alice app",
        "auth enable",
    ] {
        secure.ok("root", 0, line);
    }
    secure.ok("root", 0, "put other 1");
    secure.ok("alice", 0, "put app/a 1");
    assert_eq!(secure.ok("alice", 0, "get app/a --print-value-only"), "1\n");
    secure.refused("alice", "put other 2", "etcdserver: permission denied");
    secure.refused("alice", "user list", "etcdserver: permission denied");
    secure.refused("nobody", "get app/a", "etcdserver: permission denied");
    secure.refused("nobody", "put app/a 2", "etcdserver: permission denied");
    // An explicit login takes precedence over the certificate.
    secure.ok("nobody", 0, "--user=alice:secret put app/a 2");
    secure.refused("root", "--user=alice:secret put other 2", "etcdserver: permission denied");
    // The JSON gateway accepts only tokens, and reports that to a client that has only a
    // certificate.
    let range = r#"{"key":"YXBwL2E="}"#;
    for _ in 0..50 {
        let refused = secure.json("alice", "/v3/kv/range", range);
        assert!(
            refused.starts_with("CommonName of client") && refused.ends_with("\n400"),
            "{refused}"
        );
    }
    secure.ok("root", 0, "auth disable");
    let read = secure.json("alice", "/v3/kv/range", range);
    assert!(read.contains(r#""value":"Mg==""#) && read.ends_with("200"), "{read}");
    secure.ok("nobody", 0, "put other 2");
}
