//! No message shows a secret that was given in the wrong place. The tests take the flags from the parser, so they cover
//! a new one too.

use std::collections::BTreeSet;
use std::process::Stdio;

use clap::{Arg, Args, Subcommand};
use holdfast_harness::ports::Port;
use holdfast_server::config::ServerArgs;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::{LIMIT, code, member, program, run};

/// Each secret has this in each of its parts. A message might change its case.
const MARK: &str = "s3cr3t";
/// It has no form, so only the flags of [`needs_file_or_url`] can hide it.
const PASSWORD: &str = "my S3cr3t!";

/// These have the form of a key in PEM, of two in base64, of a token and of a URL with a login.
fn secrets(port: u16) -> [String; 5] {
    let line = "S3cr3t+/".repeat(8);
    let body = format!("MI{}\n{line}\nS3cr3t==", &line[2..]);
    [
        format!("-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n"),
        format!("LS0t{line}=="),
        body,
        format!("eyJ{}.S3cr3t.S3cr3t", "S3cr3t".repeat(12)),
        format!("http://app:S3cr3t@127.0.0.1:{port}"),
    ]
}

fn needs_file_or_url(flag: &str) -> bool {
    ["-file", "-urls", "cacert", "cert", "key", "endpoints"].iter().any(|end| flag.ends_with(end))
        || ["user", "auth-token", "initial-cluster", "cors"].contains(&flag)
}

fn values_for(flag: &str, port: u16) -> impl Iterator<Item = String> {
    secrets(port).into_iter().chain(needs_file_or_url(flag).then(|| PASSWORD.to_owned()))
}

fn flags_with_values(line: &clap::Command) -> impl Iterator<Item = (&str, &Arg)> {
    let flags = line.get_arguments().filter(|flag| flag.get_action().takes_values());
    flags.filter_map(|flag| Some((flag.get_long()?, flag)))
}

/// Runs the program in a new folder, where `settings` is the file `settings.yaml`. Returns its output.
async fn output_of(words: &[String], variables: &[(&str, &str)], settings: &str) -> String {
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::write(folder.path().join("settings.yaml"), settings).expect("it is writable");
    let mut command = Command::new(program());
    command.args(words).envs(variables.iter().copied()).current_dir(folder.path());
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(LIMIT, output).await;
    let output = output.unwrap_or_else(|_| panic!("{words:?} does not exit")).expect("it runs");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[derive(Default)]
struct Findings {
    leaks: Vec<String>,
    hidden: usize,
}

impl Findings {
    fn note(&mut self, place: impl std::fmt::Debug, output: &str) {
        self.hidden += usize::from(output.contains("[not shown"));
        let leak = output.lines().find(|line| line.to_lowercase().contains(MARK));
        self.leaks.extend(leak.map(|line| format!("{place:?}\n    {line}")));
    }

    fn assert_none(&self) {
        assert!(self.leaks.is_empty(), "{}", self.leaks.join("\n"));
        assert!(self.hidden > 0, "no message was about a secret");
    }
}

/// Each command without subcommands, with the words that lead to it.
fn leaves(line: &clap::Command, words: &[String]) -> Vec<(Vec<String>, clap::Command)> {
    let inner = line
        .get_subcommands()
        .flat_map(|inner| leaves(inner, &[words, &[inner.get_name().to_owned()]].concat()));
    let own = (!words.is_empty() && !line.is_subcommand_required_set())
        .then(|| (words.to_vec(), line.clone()));
    own.into_iter().chain(inner).collect()
}

fn server_line() -> clap::Command {
    ServerArgs::augment_args(clap::Command::new("server"))
}

#[tokio::test]
async fn no_command_shows_a_secret_in_a_flag_a_variable_or_an_argument() {
    let (closed, mut findings) = (Port::reserve(), Findings::default());
    let nowhere = format!("127.0.0.1:{}", closed.number());
    let common = [("ETCDCTL_ENDPOINTS", nowhere.as_str()), ("ETCDCTL_COMMAND_TIMEOUT", "1ms")];
    let identity = |flag: &Arg| format!("{} {:?}", flag.get_id(), flag.get_help());
    // The test below has the server's flags, and most others are the same for many commands.
    let mut tried = BTreeSet::from_iter(server_line().get_arguments().map(identity));
    let line = holdfast::cli::Command::augment_subcommands(clap::Command::new("holdfast"));
    for (mut words, command) in leaves(&line, &[]) {
        // It would run until it is interrupted, and has only numbers.
        if words == ["demo"] {
            continue;
        }
        let name_length = words.len();
        for argument in command.get_positionals().filter(|it| it.is_required_set()) {
            let choice = argument.get_possible_values().first().map(|it| it.get_name().to_owned());
            words.push(choice.unwrap_or_else(|| "1".to_owned()));
        }
        for (at, secret) in (name_length..=words.len())
            .zip(secrets(closed.number()).into_iter().cycle().skip(tried.len()))
        {
            let words = [&words[..at], &[secret], words.get(at + 1..).unwrap_or_default()].concat();
            findings.note(&words, &output_of(&words, &common, "").await);
        }
        for (name, flag) in flags_with_values(&command) {
            // Each command reports a failed connection in its own way.
            let is_new = tried.insert(identity(flag));
            let skipped = if is_new {
                0
            } else if name == "endpoints" {
                3
            } else {
                continue;
            };
            for value in values_for(name, closed.number()).skip(skipped) {
                let mut words = words.clone();
                if matches!(name, "cacert" | "cert" | "key" | "password-file") {
                    words.extend(["--user=app", "--insecure-skip-tls-verify"].map(str::to_owned));
                    let partner = match name {
                        "cert" => Some("--key"),
                        "key" => Some("--cert"),
                        _ => None,
                    };
                    words.extend(partner.map(|it| format!("{it}=settings.yaml")));
                }
                if let Some(variable) = flag.get_env().and_then(|it| it.to_str()).filter(|_| is_new)
                {
                    let variables = [&common[..], &[(variable, &value)]].concat();
                    findings.note(variable, &output_of(&words, &variables, "").await);
                    let help = [&words[..], &["--help".to_owned()]].concat();
                    findings.note((variable, "--help"), &output_of(&help, &variables, "").await);
                }
                words.push(format!("--{name}={value}"));
                findings.note(&words, &output_of(&words, &common, "").await);
            }
        }
    }
    findings.assert_none();
}

#[tokio::test]
async fn no_check_of_a_server_shows_a_secret_in_a_flag_a_variable_or_a_file() {
    let (closed, mut findings) = (Port::reserve(), Findings::default());
    // With this, the files of TLS are read.
    let secure = [
        ("listen-client-urls", "https://127.0.0.1:1"),
        ("advertise-client-urls", "https://127.0.0.1:1"),
        ("listen-peer-urls", "https://127.0.0.1:2"),
        ("initial-advertise-peer-urls", "https://127.0.0.1:2"),
        ("cert-file", "settings.yaml"),
        ("key-file", "settings.yaml"),
        ("peer-cert-file", "settings.yaml"),
        ("peer-key-file", "settings.yaml"),
    ];
    let line = server_line();
    for (index, (name, _)) in flags_with_values(&line).enumerate() {
        for (way, value) in (index..).zip(values_for(name, closed.number())) {
            let others = secure.into_iter().filter(|(other, _)| *other != name);
            let all = Vec::from_iter(others.chain([(name, value.as_str())]));
            let output = check_with(&all, way).await;
            findings.note((name, way % WAYS), &output);
        }
    }
    for secret in values_for("key", closed.number()) {
        let token = format!("jwt,sign-method=HS256,priv-key={secret}");
        findings.note("priv-key", &check_with(&[("auth-token", &token)], 0).await);
        for settings in [secret.clone(), format!("name: a\nkey-file: {secret}")] {
            let words = ["check", "--config-file=settings.yaml"].map(str::to_owned);
            findings.note(&settings, &output_of(&words, &[], &settings).await);
        }
    }
    findings.assert_none();
}

const WAYS: usize = 4;

/// Gives the settings as flags, as variables, in a file or in a portable one.
async fn check_with(settings: &[(&str, &str)], way: usize) -> String {
    let (mut words, mut variables, mut file) =
        (vec!["check".to_owned()], Vec::new(), String::new());
    for (name, value) in settings {
        let prefix = if name.starts_with("holdfast-") { "" } else { "etcd-" };
        match way % WAYS {
            0 => words.push(format!("--{name}={value}")),
            1 => {
                variables.push((format!("{prefix}{name}").to_uppercase().replace('-', "_"), *value))
            }
            _ => file += &format!("{name}: {value:?}\n"),
        }
    }
    if !file.is_empty() {
        file += &format!("holdfast-portable: {}\n", way % WAYS == 3);
        words.push("--config-file=settings.yaml".to_owned());
    }
    let variables = Vec::from_iter(variables.iter().map(|(name, value)| (name.as_str(), *value)));
    output_of(&words, &variables, &file).await
}

/// As a word of its own, a key looks like a flag.
#[tokio::test]
async fn the_parser_shows_no_key() {
    let key =
        "-----BEGIN OPENSSH PRIVATE KEY-----\nS3cr3t\nS3cr3t\n-----END OPENSSH PRIVATE KEY-----";
    let mut findings = Findings::default();
    for line in [
        &["get", "a", "--key"][..],
        &["lock", "a"],
        &["--key-file"],
        &["server", "--key-file"],
        &[],
    ] {
        let words = Vec::from_iter(line.iter().chain([&key]).map(|it| (*it).to_owned()));
        findings.note(&words, &output_of(&words, &[], "").await);
    }
    findings.assert_none();
}

#[tokio::test]
async fn a_server_logs_no_secret() {
    let (folder, ports) =
        (tempfile::tempdir().expect("a folder"), [Port::reserve(), Port::reserve()]);
    let [client, peer] = ports.each_ref().map(|it| format!("http://127.0.0.1:{}", it.number()));
    let ([key, _, _, token, _], mut findings) = (secrets(1), Findings::default());
    let refused = ["server".to_owned(), format!("--data-dir=settings.yaml/{key}")];
    findings.note(&refused, &output_of(&refused, &[], "").await);

    // A token is a valid name, and so part of the name of the data directory.
    let mut server = Command::new(program());
    server.args(["--name", &token, "--listen-peer-urls", &peer]).current_dir(folder.path());
    server.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    let mut server = server.stderr(Stdio::piped()).kill_on_drop(true).spawn().expect("it runs");
    let mut log = BufReader::new(server.stderr.take().expect("it is piped")).lines();
    loop {
        let line = tokio::time::timeout(LIMIT, log.next_line()).await.expect("it starts");
        let line = line.expect("it is text").expect("it runs");
        findings.note("--name", &line);
        if line.contains("ready to serve client requests") {
            for words in [&["user", "add", "root:root"][..], &["auth", "enable"]] {
                assert_eq!(code(&run(&client, words).await), Some(0));
            }
            let login = ["get", "key", "--user=app:S3cr3t", "--password=other"];
            assert_eq!(code(&run(&client, &login).await), Some(1));
        } else if line.contains("a login has failed") {
            return findings.assert_none();
        }
    }
}

#[tokio::test]
async fn a_login_in_an_endpoint_that_answers_is_not_shown() {
    let ((_cluster, at), mut findings) = (member().await, Findings::default());
    for endpoint in [format!("http://app:S3cr3t@{at}"), format!("app:S3cr3t@{at}")] {
        for (command, format) in
            ["health", "status", "version"].into_iter().flat_map(|it| [(it, "table"), (it, "json")])
        {
            let words = [command, "-w", format, "--endpoints", &endpoint].map(str::to_owned);
            let output = output_of(&words, &[], "").await;
            assert!(
                format != "json" || serde_json::from_str::<serde_json::Value>(&output).is_ok(),
                "{output}"
            );
            findings.note(&words, &output);
        }
    }
    findings.assert_none();
}
