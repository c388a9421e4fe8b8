//! What users of etcdctl expect of every command: its variables, formats, help, and errors that say what to do.

use std::process::Output;

use holdfast_harness::Cluster;
use holdfast_harness::certificates::Authority;
use holdfast_harness::ports::Port;
use holdfast_harness::wait::eventually;

use crate::{LIMIT, Running, WAITS, code, is_etcd, member, run};

/// Runs the program with these variables, and without `--endpoints`.
async fn with(variables: &[(&str, &str)], arguments: &[&str]) -> Output {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_holdfast"));
    command.args(arguments).envs(variables.iter().copied()).kill_on_drop(true);
    let output = tokio::time::timeout(LIMIT, command.output()).await.expect("the process exits");
    output.expect("the program runs")
}

fn text(output: &Output) -> String {
    let both = [&output.stdout[..], &output.stderr[..]].concat();
    String::from_utf8(both).expect("it is text")
}

/// All commands that ask members, in a form that succeeds.
const CLIENT_COMMANDS: [&[&str]; 8] = [
    &["lock", "a", "--", "true"],
    &["elect", "a", "v", "--", "true"],
    &["locks"],
    &["elections"],
    &["health"],
    &["status"],
    &["version"],
    &["bench", "put", "--total=10", "--warmup=0", "--clients=1", "--key-space=1"],
];

#[tokio::test]
async fn every_command_finds_the_cluster_by_etcdctls_variables() {
    let (_cluster, at) = member().await;
    for arguments in CLIENT_COMMANDS {
        if is_etcd() && matches!(arguments[0], "lock" | "elect" | "locks" | "elections") {
            continue;
        }
        let variables = [("ETCDCTL_ENDPOINTS", at.as_str()), ("ETCDCTL_COMMAND_TIMEOUT", "1m30s")];
        let output = with(&variables, arguments).await;
        assert_eq!(code(&output), Some(0), "{arguments:?}");
        let unused = Port::reserve();
        let nowhere = format!("127.0.0.1:{}", unused.number());
        let variables =
            [("ETCDCTL_ENDPOINTS", nowhere.as_str()), ("ETCDCTL_COMMAND_TIMEOUT", "200ms")];
        let output = with(&variables, arguments).await;
        assert_ne!(code(&output), Some(0), "{arguments:?}");
        assert!(text(&output).contains(&nowhere), "{arguments:?}: {}", text(&output));
    }
}

#[tokio::test]
async fn an_env_file_is_read_before_flags_and_variables_are_checked() {
    let (cluster, at) = member().await;
    let file = cluster.dir().join("client.env");
    let file = file.to_str().expect("it is text");
    let get = ["get", "key", "--endpoints", &at, "--env-file", file];
    std::fs::write(file, "ETCDCTL_COMMAND_TIMEOUT=30s\n").expect("written");
    assert_eq!(code(&with(&[("ETCDCTL_COMMAND_TIMEOUT", "soon")], &get).await), Some(0));

    let with_cert = [&get[..], &["--cert", "absent.crt"]].concat();
    let refused = text(&with(&[], &with_cert).await);
    assert!(refused.contains("--key") && !refused.contains("absent."), "{refused}");
    std::fs::write(file, "ETCDCTL_KEY=absent.key\n").expect("written");
    let opened = text(&with(&[], &with_cert).await);
    assert!(opened.contains("absent."), "{opened}");
}

#[tokio::test]
async fn output_is_json_on_request() {
    if is_etcd() {
        return;
    }
    let (_cluster, at) = member().await;
    let mut leading = Running::spawn(&at, &["elect", "boss", "host:1", "--", "sh", "-c", WAITS]);
    leading.line().await.expect("the command prints its key");
    for arguments in &CLIENT_COMMANDS[2..] {
        let flag = run(&at, &[arguments, &["-w", "json"][..]].concat()).await;
        let variables = [("ETCDCTL_ENDPOINTS", at.as_str()), ("ETCDCTL_WRITE_OUT", "json")];
        for output in [flag, with(&variables, arguments).await] {
            assert_eq!(code(&output), Some(0), "{arguments:?}");
            let json: serde_json::Value = serde_json::from_slice(&output.stdout)
                .unwrap_or_else(|error| panic!("{arguments:?}: {error}: {}", text(&output)));
            if arguments[0] == "elections" {
                assert_eq!(json["holder"]["value"], "host:1");
            }
        }
    }
    let variables = [("ETCDCTL_ENDPOINTS", at.as_str()), ("ETCDCTL_WRITE_OUT", "json")];
    let value = with(&variables, &["get", "boss/", "--prefix", "--print-value-only"]).await;
    assert_eq!(value.stdout, b"host:1\n");
    let shown = run(&at, &["locks", "show", "boss"]).await;
    assert!(text(&shown).contains("value: host:1\n"), "{}", text(&shown));
    let mut holding = Running::spawn(&at, &["lock", "jobs", "-w", "json"]);
    let line = holding.line().await.expect("the key");
    let json: serde_json::Value = serde_json::from_str(&line).expect("an object");
    assert_eq!(json["fence"], format!("jobs={}", json["token"]));
    leading.unblock().await;
    assert_eq!(leading.code().await, Some(0));
}

#[tokio::test]
async fn help_is_short_and_a_shell_can_complete_commands() {
    for (arguments, has, lacks) in [
        (&["--help"][..], "holdfast lock deploy", "--initial-cluster"),
        (&["server", "--help"], "--initial-cluster", "holdfast lock deploy"),
        (&["lock", "--help"], "Examples:", "--initial-cluster"),
    ] {
        let output = with(&[], arguments).await;
        assert_eq!(code(&output), Some(0));
        let text = text(&output);
        assert!(text.contains(has) && !text.contains(lacks), "{arguments:?}: {text}");
        assert!(arguments != ["--help"] || text.lines().count() <= 60, "{text}");
    }
    let wrong = with(&[], &["locks", "-x"]).await;
    assert_eq!(code(&wrong), Some(2));
    assert!(!text(&wrong).contains("tip:"), "{}", text(&wrong));

    for shell in ["bash", "zsh", "fish"] {
        let script = text(&with(&[], &["completion", shell]).await);
        assert!(script.contains("elections") && script.contains("endpoints"), "{shell}");
    }
    let completes = "source <(\"$0\" completion bash); COMP_WORDS=(holdfast loc); COMP_CWORD=1; \
                     _holdfast holdfast loc holdfast; echo \"${COMPREPLY[@]}\"";
    let program = env!("CARGO_BIN_EXE_holdfast");
    let bash = std::process::Command::new("bash").args(["-c", completes, program]).output();
    assert_eq!(text(&bash.expect("bash runs")), "lock locks\n");
}

#[tokio::test]
async fn help_has_each_command_in_one_group() {
    use clap::Subcommand;
    let help = text(&with(&[], &["--help"]).await);
    assert!(help.contains("\nBackups:\n  snapshot "), "{help}");
    let clients = holdfast::cli::Command::augment_subcommands(clap::Command::new("holdfast"));
    let listed = clients.get_subcommands().filter(|command| !command.is_hide_set());
    for name in listed.map(clap::Command::get_name).chain(["server", "completion"]) {
        assert_eq!(help.matches(&format!("\n  {name}  ")).count(), 1, "{name}: {help}");
    }
}

#[tokio::test]
async fn a_carriage_return_is_dropped_from_a_variable_or_named_in_a_password() {
    let (_cluster, at) = member().await;
    let variables =
        [("ETCDCTL_DIAL_TIMEOUT", "9s\r"), ("ETCDCTL_CACERT", "\r"), ("ETCDCTL_PASSWORD", "pw\r")];
    let output = with(&variables, &["get", "k", "--endpoints", &at]).await;
    assert_eq!(code(&output), Some(0));
    assert!(text(&output).contains("ETCDCTL_PASSWORD ends with a carriage return"));
}

#[tokio::test]
async fn quotes_that_docker_has_kept_are_named_without_the_value() {
    let (_cluster, at) = member().await;
    for (name, value, is_named) in [
        ("ETCDCTL_USER", "'billing:s3cret'", true),
        ("ETCDCTL_USER", "billing:\"s3cret\"\r", true),
        ("ETCDCTL_PASSWORD", "'s3cret'", true),
        ("ETCDCTL_ENDPOINTS", &format!("\"http://{at}\""), true),
        ("ETCDCTL_DIAL_TIMEOUT", "'2s'", true),
        ("HOLDFAST_PASSWORD_FILE", "'/run/password'", true),
        ("ETCDCTL_PASSWORD", "'s3cret", false),
        ("GREETING", "'hello'", false),
    ] {
        let text = text(&with(&[("ETCDCTL_ENDPOINTS", &at), (name, value)], &["get", "k"]).await);
        let named = text.matches(&format!("quotes are part of the value of {name};")).count();
        assert_eq!(named, usize::from(is_named), "{value}: {text}");
        assert!(!text.contains("s3cret"), "{text}");
    }
}

/// One of two members is left: it answers, and reports that it has no quorum.
#[tokio::test]
async fn commands_report_a_lost_quorum() {
    if is_etcd() {
        return;
    }
    let mut cluster = Cluster::start(2).await;
    cluster.kill(1);
    let has_leader = || cluster.metric(0, "etcd_server_has_leader");
    eventually(LIMIT, "no leader", || async { has_leader().await.filter(|has| *has == 0.0) }).await;
    let at = format!("127.0.0.1:{}", cluster.client_port(0));
    for (arguments, expected) in [
        (&["lock", "a", "--try", "--", "true"][..], 76),
        (&["elect", "a", "v", "--try", "--", "true"], 76),
        (&["locks"], 76),
        (&["health"], 1),
    ] {
        let output = run(&at, arguments).await;
        assert_eq!(code(&output), Some(expected), "{arguments:?}");
        let text = text(&output);
        assert!(text.contains(&at) && text.contains("has no leader"), "{arguments:?}: {text}");
    }
}

#[tokio::test]
async fn tls_mistakes_get_a_hint() {
    let (authority, mut secure) = (Authority::new(), Cluster::prepare(1, &[]));
    let at = secure.serve_tls(0, &authority).replace("https://", "");
    secure.start_all().await;
    let variables =
        [("ETCDCTL_ENDPOINTS", at.as_str()), ("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "true")];
    let is_healthy =
        || async { with(&variables, &["health"]).await.status.success().then_some(()) };
    eventually(LIMIT, "it serves over TLS", is_healthy).await;
    let ca = authority.file("ca");
    let (_cluster, plain) = member().await;
    for arguments in CLIENT_COMMANDS {
        for (endpoint, hint) in [
            (&at, format!("{at}: it speaks TLS: write https://{at}")),
            (&format!("https://{plain}"), format!("it does not speak TLS: write http://{plain}")),
        ] {
            let variables = [
                ("ETCDCTL_ENDPOINTS", endpoint.as_str()),
                ("ETCDCTL_CACERT", ca.as_str()),
                ("ETCDCTL_COMMAND_TIMEOUT", "1s"),
            ];
            // A CA file would enable TLS for the first endpoint.
            let variables = if *endpoint == at { &variables[..1] } else { &variables[..] };
            let output = with(variables, arguments).await;
            assert_ne!(code(&output), Some(0), "{arguments:?}");
            let hint = hint.trim_start_matches(&format!("{at}: "));
            assert!(text(&output).contains(hint), "{arguments:?}: {}", text(&output));
        }
    }
}
