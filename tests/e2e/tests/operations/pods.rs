//! Does the work of a kubelet: runs the Pods that the API server has stored, as containers on a private network.
//!
//! A container gets the command, variables, user, volumes and DNS names of its Pod. Its image is that of
//! `deploy/Dockerfile.binary`, with the program under test mounted into it, and this machine's libraries and tools.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use holdfast_harness::program::etcdctl;
use holdfast_harness::wait::eventually_blocking;
use serde_json::Value;
use tempfile::TempDir;

use super::api_server::Namespace;
use super::{attempt, items, repository, run, text};

pub const POD_TIMEOUT: Duration = Duration::from_secs(60);

/// The Pods of the StatefulSet and the CronJob of one cluster.
pub struct Pods<'a> {
    namespace: Namespace<'a>,
    /// The name of the StatefulSet, and of the Service for clients.
    name: &'static str,
    /// The name of the network and of the image, and the beginning of those of the containers.
    id: String,
    dir: TempDir,
}

impl<'a> Pods<'a> {
    pub fn new(namespace: Namespace<'a>, name: &'static str) -> Pods<'a> {
        let id = format!("holdfast-test-{}-{}", std::process::id(), namespace.name);
        let pods = Pods { namespace, name, id, dir: TempDir::new().expect("a directory") };
        let image = pods.dir.path().join("image");
        run(Command::new(repository("deploy/image-context")).arg(&image));
        // etcd's own etcdctl is mounted here. Through the image's link it would cover the program.
        fs::remove_file(image.join("bin/etcdctl")).expect("removed");
        for file in ["holdfast", "bin/etcdctl", "ca-certificates.crt"] {
            fs::write(image.join(file), "").expect("written");
        }
        run(docker(&["build", "--quiet", "--tag", &pods.id]).arg(image));
        run(&mut docker(&["network", "create", "--internal", &pods.id]));
        pods
    }

    /// The folder of the volume that a claim names.
    pub fn volume(&self, claim: &str) -> PathBuf {
        self.dir.path().join(claim)
    }

    /// Starts the Pod of a member as the StatefulSet describes it now, without its init containers.
    pub fn start(&self, member: usize, program: &Path) {
        self.start_container(member, "containers", 0, program);
    }

    pub fn start_init_container(&self, member: usize, index: usize, program: &Path) {
        self.start_container(member, "initContainers", index, program);
    }

    fn start_container(&self, member: usize, list: &str, index: usize, program: &Path) {
        let set = &self.stateful_set()["spec"];
        let (pod, spec) = (self.pod(member), &set["template"]["spec"]);
        let host = format!("{pod}.{}", text(&set["serviceName"]));
        let names = [format!("{host}.{}.svc", self.namespace.name), host, self.name.to_owned()];
        self.launch(&pod, &names, spec, &spec[list][index], program);
    }

    /// Runs the Pod of the CronJob, and returns the newest file in its volume.
    pub fn back_up(&self, program: &Path) -> PathBuf {
        let name = format!("{}-backup", self.name);
        let job = self.namespace.get(&format!("cronjob/{name}"));
        let spec = &job["spec"]["jobTemplate"]["spec"]["template"]["spec"];
        self.launch(&name, &[], spec, &spec["containers"][0], program);
        let (code, log) = self.end_of(&name);
        assert_eq!(code, 0, "{log}");
        let files = fs::read_dir(self.volume(&name)).expect("the volume");
        files.map(|file| file.expect("a file").path()).max().expect("a snapshot")
    }

    /// Waits until the three probes of each of these members succeed.
    pub fn wait_until_ready(&self, members: &[usize]) {
        let set = self.stateful_set();
        let container = &set["spec"]["template"]["spec"]["containers"][0];
        let probes = ["startupProbe", "livenessProbe", "readinessProbe"];
        for probe in probes.map(|probe| &container[probe]["httpGet"]) {
            // The manifests of 0.2.0 have no startup probe.
            let Some(path) = probe["path"].as_str() else { continue };
            let port = items(&container["ports"]).iter().find(|port| port["name"] == probe["port"]);
            let url = format!("http://127.0.0.1:{}{path}", port.expect("a port")["containerPort"]);
            for member in members {
                self.eventually(*member, &["curl", "--fail", "--max-time", "8", &url]);
            }
        }
    }

    /// A command in the container of a member.
    pub fn exec(&self, member: usize, words: &[&str]) -> Command {
        let mut command = docker(&["exec", &self.container(&self.pod(member))]);
        command.args(words);
        command
    }

    /// Repeats a command in the container of a member until it succeeds.
    pub fn eventually(&self, member: usize, words: &[&str]) -> String {
        eventually_blocking(POD_TIMEOUT, &format!("{words:?} in {}", self.pod(member)), || {
            let output = attempt(&mut self.exec(member, words));
            output.inspect_err(|_| std::thread::sleep(Duration::from_millis(300))).ok()
        })
    }

    /// Deletes the Pod of a member, which must stop in order. Its volume stays.
    pub fn stop(&self, member: usize) {
        run(&mut docker(&["stop", "--time", "30", &self.container(&self.pod(member))]));
        let (code, log) = self.end(member);
        assert_eq!(code, 0, "{log}");
    }

    /// Waits until the container of a member has ended, and returns its exit code and log.
    pub fn end(&self, member: usize) -> (i32, String) {
        self.end_of(&self.pod(member))
    }

    fn end_of(&self, pod: &str) -> (i32, String) {
        let container = self.container(pod);
        let limit = POD_TIMEOUT.as_secs().to_string();
        let code = run(Command::new("timeout").args([&limit, "docker", "wait", &container]));
        let log = log(&container);
        run(&mut docker(&["rm", "--volumes", &container]));
        (code.trim().parse().expect("an exit code"), log)
    }

    fn stateful_set(&self) -> Value {
        self.namespace.get(&format!("statefulset/{}", self.name))
    }

    fn pod(&self, member: usize) -> String {
        format!("{}-{member}", self.name)
    }

    /// The name of the container that runs `pod`.
    pub fn container(&self, pod: &str) -> String {
        format!("{}-{pod}", self.id)
    }

    fn launch(&self, pod: &str, names: &[String], spec: &Value, container: &Value, program: &Path) {
        let security = &spec["securityContext"];
        let mut command =
            docker(&["run", "--detach", "--read-only", "--no-healthcheck", "--cap-drop=ALL"]);
        command
            .args(["--name", &self.container(pod), "--label", &self.id, "--network", &self.id])
            // The name of a Pod that is down is not looked up anywhere else.
            .arg("--dns=127.0.0.1")
            .args(names.iter().map(|name| format!("--network-alias={name}")))
            .arg(format!("--user={}:{}", security["runAsUser"], security["runAsGroup"]))
            .args(container["workingDir"].as_str().map(|dir| format!("--workdir={dir}")))
            .args(["/lib", "/lib64", "/bin"].map(|dir| format!("--volume={dir}:{dir}:ro")))
            .arg(format!("--volume={}:/usr/local/bin/holdfast:ro", program.display()))
            .arg(format!("--volume={}:/usr/local/bin/etcdctl:ro", etcdctl().display()));
        for (name, value) in self.environment(pod, container) {
            command.arg(format!("--env={name}={value}"));
        }
        for mount in items(&container["volumeMounts"]) {
            let folder = self.provide(pod, spec, text(&mount["name"]));
            command.arg(format!("--volume={}:{}", folder.display(), text(&mount["mountPath"])));
        }
        let mut words = items(&container["command"]).iter().map(text);
        command.args(words.next().map(|first| format!("--entrypoint={first}")));
        run(command.arg(&self.id).args(words).args(items(&container["args"]).iter().map(text)));
    }

    /// As in Kubernetes, `$(NAME)` stands for a variable that comes earlier in the list.
    fn environment(&self, pod: &str, container: &Value) -> Vec<(String, String)> {
        let mut variables: Vec<(String, String)> = Vec::new();
        for variable in items(&container["env"]) {
            let source = &variable["valueFrom"];
            let value = match (variable["value"].as_str(), source["fieldRef"]["fieldPath"].as_str())
            {
                (Some(value), _) => {
                    variables.iter().fold(value.to_owned(), |text, (name, value)| {
                        text.replace(&format!("$({name})"), value)
                    })
                }
                (None, Some("metadata.name")) => pod.to_owned(),
                (None, Some("metadata.namespace")) => self.namespace.name.to_owned(),
                _ => {
                    let key = &source["secretKeyRef"];
                    let secret = self.namespace.get(&format!("secret/{}", text(&key["name"])));
                    decode(&secret["data"][text(&key["key"])])
                }
            };
            variables.push((text(&variable["name"]).to_owned(), value));
        }
        variables
    }

    /// The folder of a Pod's volume. It belongs to root and to the Pod's `fsGroup`.
    fn provide(&self, pod: &str, spec: &Value, name: &str) -> PathBuf {
        let volume = items(&spec["volumes"]).iter().find(|volume| volume["name"] == name);
        // Without an entry it comes from a template of the StatefulSet.
        let volume = volume.unwrap_or(&Value::Null);
        let claim = volume["persistentVolumeClaim"]["claimName"].as_str();
        let folder = self.volume(claim.unwrap_or(&format!("{name}-{pod}")));
        let number =
            |value: &Value| u32::try_from(value.as_u64().expect("a number")).expect("small");
        let share = |path: &Path, mode| {
            chown(path, None, Some(number(&spec["securityContext"]["fsGroup"]))).expect("root");
            fs::set_permissions(path, Permissions::from_mode(mode)).expect("changed");
        };
        fs::create_dir_all(&folder).expect("made");
        share(&folder, 0o770);
        if let Some(secret) = volume["secret"]["secretName"].as_str() {
            let secret = self.namespace.get(&format!("secret/{secret}"));
            for (file, content) in secret["data"].as_object().expect("data") {
                fs::write(folder.join(file), decode(content)).expect("written");
                share(&folder.join(file), number(&volume["secret"]["defaultMode"]));
            }
        }
        folder
    }
}

impl Drop for Pods<'_> {
    fn drop(&mut self) {
        let filter = format!("--filter=label={}", self.id);
        let containers = attempt(&mut docker(&["ps", "--all", "--format={{.Names}}", &filter]));
        let mut removals = Vec::new();
        for container in containers.as_deref().unwrap_or_default().lines() {
            if std::thread::panicking() {
                eprintln!("--- {container}:\n{}", log(container));
            }
            removals.push(docker(&["rm", "--force", "--volumes", container]));
        }
        removals.extend(["network", "image"].map(|kind| docker(&[kind, "rm", &self.id])));
        for error in removals.iter_mut().filter_map(|removal| attempt(removal).err()) {
            eprintln!("left behind: {error}");
        }
    }
}

fn docker(words: &[&str]) -> Command {
    let mut command = Command::new("docker");
    command.args(words);
    command
}

fn log(container: &str) -> String {
    let output = docker(&["logs", "--tail=30", container]).output().expect("docker runs");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

fn decode(value: &Value) -> String {
    String::from_utf8(BASE64_STANDARD.decode(text(value)).expect("base64")).expect("text")
}
