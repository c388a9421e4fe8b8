//! A real Kubernetes API server on loopback, which keeps its objects in Holdfast.

use std::fs;
use std::process::Command;
use std::time::Duration;

use holdfast_harness::certificates::Authority;
use holdfast_harness::ports::Port;
use holdfast_harness::wait::eventually_blocking;
use holdfast_harness::{Cluster, Process};
use serde_json::{Value, json};

use super::{attempt, repository, run};

const START_TIMEOUT: Duration = Duration::from_secs(120);
const LIFETIME: Duration = Duration::from_secs(900);

pub struct ApiServer {
    _process: Process,
    _port: Port,
    _authority: Authority,
    store: Cluster,
}

impl ApiServer {
    pub async fn start() -> ApiServer {
        let store = Cluster::start(1).await;
        store.extend_deadline(LIFETIME);
        let (port, authority) = (Port::reserve(), Authority::new());
        authority.sign("api");
        let token = format!("{:x}", rand::random::<u128>());
        let tokens = store.dir().join("tokens");
        fs::write(&tokens, format!("{token},admin,admin,system:masters\n")).expect("written");
        let server = format!("https://127.0.0.1:{}", port.number());
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": server, "certificate-authority": authority.file("ca")}}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        });
        fs::write(store.dir().join("kubeconfig"), config.to_string()).expect("written");

        let (certificate, key) = (authority.file("api"), authority.file("api.key"));
        let mut command = Command::new("kube-apiserver");
        command
            .args(["--etcd-servers", &store.endpoint(0)])
            .args(["--bind-address=127.0.0.1", "--advertise-address=127.0.0.1"])
            .args(["--secure-port", &port.number().to_string(), "--endpoint-reconciler-type=none"])
            .args(["--tls-cert-file", &certificate, "--tls-private-key-file", &key])
            .args([
                "--service-account-key-file",
                &certificate,
                "--service-account-signing-key-file",
                &key,
            ])
            .args(["--service-account-issuer", &server, "--service-cluster-ip-range=10.96.0.0/24"])
            .args(["--authorization-mode=RBAC", "--token-auth-file"])
            .arg(tokens);
        let process = Process::spawn(command, &store.dir().join("api.log"));
        let process = process.expect("kube-apiserver runs: `.ci/run operations` installs it");
        eventually_blocking(START_TIMEOUT, "the API server listens", || {
            assert_eq!(process.exit(), None, "{}", process.log());
            process.log().contains("Serving securely").then_some(())
        });
        let server = ApiServer { _process: process, _port: port, _authority: authority, store };
        eventually_blocking(START_TIMEOUT, "the API server is ready", || {
            attempt(server.client("kubectl").args(["get", "--raw", "/readyz"])).ok()
        });
        server
    }

    /// Makes a namespace that warns of any Pod below the Pod Security level `restricted`.
    pub fn namespace(&self, name: &'static str) -> Namespace<'_> {
        run(self.client("kubectl").args(["create", "namespace", name]));
        let label = "pod-security.kubernetes.io/warn=restricted";
        run(self.client("kubectl").args(["label", "namespace", name, label]));
        Namespace { server: self, name }
    }

    /// A command that knows of no other cluster.
    fn client(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        let home = self.store.dir();
        command.env("HOME", home).env("KUBECONFIG", home.join("kubeconfig"));
        command
    }
}

#[derive(Clone, Copy)]
pub struct Namespace<'a> {
    server: &'a ApiServer,
    pub name: &'static str,
}

impl Namespace<'_> {
    pub fn kubectl(&self) -> Command {
        let mut command = self.server.client("kubectl");
        command.args(["--namespace", self.name, "--warnings-as-errors"]);
        command
    }

    pub fn helm(&self) -> Command {
        let mut command = self.server.client("helm");
        command.args(["--namespace", self.name]);
        command
    }

    /// Runs `script` in the repository's root. Its `kubectl` and `helm` find the namespace in `HELM_NAMESPACE`.
    pub fn bash(&self, script: &str) -> Command {
        let mut command = self.server.client("bash");
        command.current_dir(repository("")).env("HELM_NAMESPACE", self.name).args(["-c", script]);
        command
    }

    /// An object such as `secret/NAME`, as the server has stored it.
    pub fn get(&self, object: &str) -> Value {
        let object = run(self.kubectl().args(["get", object, "--output=json"]));
        serde_json::from_str(&object).expect("JSON")
    }
}
