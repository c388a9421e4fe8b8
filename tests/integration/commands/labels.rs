//! `--label` of the commands that take a lock, and the warning of a holder that is in the way.

use std::process::Stdio;
use std::time::Duration;

use holdfast_messages::pb::holdfastpb::Kind;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::time::timeout;

use crate::users::{Shell, assert_has};
use crate::{LIMIT, Running, WAITS, holder, holdfast, member};

const ODD_LABEL: &str = "--label=order\n7\x1b[2J";
const SHOWN_LABEL: &str = r#"(label "order\n7\x1b[2J")"#;

#[tokio::test]
async fn each_command_has_its_label_and_kind_and_a_refused_waiter_shows_the_label_as_text() {
    let (cluster, at) = member().await;
    let shell = Shell::new(at);
    let mut jobs = Vec::new();
    for line in ["lock a", "lock b --once=1", "elect c value"] {
        jobs.push(shell.holder(&format!("{line} {ODD_LABEL}")).await);
    }
    shell.out(&format!("locks acquire d --ttl=5m {ODD_LABEL}")).await;
    let kinds = [("a", Kind::Lock), ("b", Kind::Once), ("c", Kind::Election), ("d", Kind::Lock)];
    for (name, kind) in kinds {
        let place = holder(&cluster.channel(0), name).await;
        assert_eq!((format!("--label={}", place.label).as_str(), place.kind()), (ODD_LABEL, kind));
        for line in [
            format!("lock {name} --try -- true"),
            format!("lock {name} --wait=1ms -- true"),
            format!("elect {name} other --try -- true"),
            format!("locks acquire {name} --ttl=5m --try"),
        ] {
            let [_, refusal] = shell.exits(75, &line).await;
            assert_has(&refusal, SHOWN_LABEL);
            assert_eq!(refusal.lines().count(), 1, "{refusal}");
        }
    }
}

#[tokio::test]
async fn a_waiting_step_names_the_label_and_an_id_finds_a_lock_that_has_one() {
    let (_cluster, at) = member().await;
    let shell = Shell::new(at.clone());
    shell.out(&format!("locks acquire a --id=1 --ttl=5m {ODD_LABEL}")).await;
    let mut command = holdfast(&at, &["locks", "acquire", "a", "--id=2", "--ttl=5m", "--label=2"]);
    let mut waiter = Running::start(command.stderr(Stdio::piped()));
    let mut notes = BufReader::new(waiter.child.stderr.take().unwrap()).lines();
    let note = timeout(LIMIT, notes.next_line()).await.expect("it reports its wait");
    assert_has(&note.unwrap().unwrap(), SHOWN_LABEL);
    shell.out("locks renew a --id=1").await;
    assert_eq!(shell.notes("locks release a --id=1").await, "");
    assert_eq!(waiter.code().await, Some(0));
}

#[tokio::test]
async fn a_nested_command_inherits_the_variable_but_not_the_flag() {
    let (cluster, at) = member().await;
    let program = holdfast_harness::program::program();
    let inner = ["lock", "inner", "--endpoints", &at, "--", "sh", "-c", WAITS];
    for variable in ["pipeline 7", ""] {
        let mut command = holdfast(&at, &["lock", "outer", "--label=step", "--"]);
        command.arg(program).args(inner).env("HOLDFAST_LABEL", variable);
        let mut job = Running::start(&mut command);
        job.line().await.expect("it has both locks");
        assert_eq!(holder(&cluster.channel(0), "outer").await.label, "step");
        assert_eq!(holder(&cluster.channel(0), "inner").await.label, variable);
        job.unblock().await;
        assert_eq!(job.code().await, Some(0));
    }
}

#[tokio::test]
async fn a_label_of_more_than_256_bytes_is_a_wrong_usage() {
    let (_cluster, at) = member().await;
    let (shell, longest) = (Shell::new(at), "é".repeat(128));
    for line in
        ["lock a LABEL -- true", "elect b v LABEL -- true", "locks acquire c --ttl=1m LABEL"]
    {
        shell.out(&line.replace("LABEL", &format!("--label={longest}"))).await;
        let [_, error] =
            shell.exits(2, &line.replace("LABEL", &format!("--label={longest}x"))).await;
        assert_has(&error, "at most 256 bytes");
    }
}

#[tokio::test]
async fn a_holder_that_keeps_others_waiting_warns_once_unless_it_is_quiet() {
    let (_cluster, at) = member().await;
    let (shell, mut holders, mut waiters) = (Shell::new(at.clone()), Vec::new(), Vec::new());
    // The last one warns, and has begun to block after the others.
    for own in [&["lock", "a", "--quiet"][..], &["elect", "b", "v"], &["lock", "c"]] {
        let arguments = [own, &["--label=slow", "--ttl=8s", "--", "sh", "-c", WAITS]].concat();
        let mut job = Running::start(holdfast(&at, &arguments).stderr(Stdio::piped()));
        job.line().await.expect("it holds");
        let notes = BufReader::new(job.child.stderr.take().unwrap());
        holders.push((job, notes));
        waiters.push(shell.job(&format!("lock {} --owner=next --label=urgent", own[1])));
    }
    let mut warning = String::new();
    timeout(LIMIT, holders[2].1.read_line(&mut warning)).await.expect("it warns").unwrap();
    assert_has(&warning, r#"warning: lock "c" (label "slow") has kept others waiting for "#);
    assert_has(&warning, r#"next (label "urgent")"#);
    // Each holder renews twice more, which is when a member reports.
    tokio::time::sleep(Duration::from_secs(4)).await;
    for (mut job, mut notes) in holders {
        job.unblock().await;
        assert_eq!(job.code().await, Some(0));
        let mut further = String::new();
        notes.read_to_string(&mut further).await.unwrap();
        assert_eq!(further, "");
    }
}
