//! A cluster's second year: everything changes under a holder and its standby, by the manual's commands.

use holdfast_e2e::program::program;
use holdfast_harness::Release;

use super::hosts::address;
use super::operator::{Operator, members, security};
use super::page::Page;

#[test]
#[ignore = "needs root namespaces latest_release"]
fn the_holder_outlasts_every_change() {
    // The latest release with a lower cluster version, so that the upgrade has one to hold.
    let release = Release::named("0.9.0");
    let mut operator = Operator::new("abcdefg");
    let install = format!("dpkg --install '{}'", release.program().display());
    operator.run(&install);
    operator.hosts.on('a').run(&install);
    operator.set_up("a");
    // The checks between restarts need the new binary.
    operator.run(&format!("dpkg --install '{}'", program().display()));
    let places = operator.start_jobs();

    hold_version(&mut operator, "abc");
    upgrade(&mut operator, 'a');
    operator.add('b');
    operator.add('c');
    roll_back(&mut operator, release);
    upgrade(&mut operator, 'a');
    let_version_rise(&mut operator, release);
    rotate_passwords(&mut operator);
    for (old, new) in [('a', 'd'), ('b', 'e'), ('c', 'f')] {
        operator.add(new);
        retire(&mut operator, old);
    }
    move_member(&mut operator, 'f', 'g');
    operator.hosts.on('d').run("systemctl stop holdfast");
    operator.replace('d', 'f');
    operator.restart_all();
    operator.assert_jobs_continue(&places);

    operator.run("holdfast snapshot save backup.db");
    operator.wait_until("holdfast status | grep -x 'all is well'");
}

fn under_systemd() -> [String; 3] {
    Page::read("docs/operate/upgrade.md").section("Under systemd")
}

fn hold_version(operator: &mut Operator, machines: &str) {
    let [hold, _, _] = under_systemd();
    for machine in machines.chars() {
        operator.hosts.on(machine).run("export ETCDCTL_CACERT=/etc/holdfast/member/ca.crt");
        operator.hosts.on(machine).run(&hold);
    }
}

fn upgrade(operator: &mut Operator, machine: char) {
    let [_, install, _] = under_systemd();
    operator.hosts.on(machine).run(&format!("PACKAGE='{}'\n{install}", program().display()));
    assert_runs_package(operator, machine);
}

/// The member `a` returns to `release`.
fn roll_back(operator: &mut Operator, release: Release) {
    let package = release.program();
    operator
        .hosts
        .on('a')
        .run(&format!(r#"PACKAGE='{}'; dpkg --install "$PACKAGE""#, package.display()));
    operator.hosts.on('a').run("systemctl stop holdfast; mv /var/lib/holdfast /var/lib/upgraded");
    operator.replace('a', 'a');
    assert_runs_package(operator, 'a');
}

/// Also waits until the next member may be restarted.
fn assert_runs_package(operator: &mut Operator, machine: char) {
    operator.hosts.on(machine).run(r#"test /proc/$(< /run/member.pid)/exe -ef "$PACKAGE""#);
    let [mut wait] = Page::read("docs/operate/upgrade.md").section("Upgrade");
    for absent in "bc".chars().filter(|name| !operator.members.contains_key(name)) {
        wait = wait.replace(&format!(",{}:2379", address(absent)), "");
    }
    operator.run(&wait);
    operator.settle();
}

fn let_version_rise(operator: &mut Operator, release: Release) {
    let [_, _, let_rise] = under_systemd();
    let has_old_version =
        format!("holdfast version | grep '^cluster version {}:'", release.cluster_version);
    for machine in "abc".chars() {
        operator.run(&has_old_version);
        operator.hosts.on(machine).run(&let_rise);
        operator.settle();
    }
    operator.wait_until(&format!("holdfast version && ! {has_old_version}"));
}

fn rotate_passwords(operator: &mut Operator) {
    let [change, show] = security("Rotate a password");
    // The old password must end within this test, or nothing would show that the jobs have the new one.
    let change = change.replace("--keep-old 1d", "--keep-old 15s");
    operator.run(&format!(
        "echo second > new.password; {change} < new.password; mv new.password billing.password"
    ));
    operator.run(&show);

    let [change_root] = security("Rotate root's password");
    let login = operator.run("echo $ETCDCTL_USER");
    operator.run(&format!("{{ {change_root}; }} <<< \"it's new\"; holdfast user list"));
    assert_ne!(operator.run("echo $ETCDCTL_USER"), login);
    operator.wait_until("{ holdfast get billing/key --user billing:first || true; } |& grep 'authentication failed'");
}

fn retire(operator: &mut Operator, name: char) {
    let [remove, disable] = members("Remove a member");
    let printed = operator.run(&remove.replace("remove a", &format!("remove {name}")));
    assert!(printed.contains(&disable), "{printed}");
    operator.hosts.on(name).run(&disable);
    operator.members.remove(&name);
    operator.settle();
    let start = format!("holdfast --config-file ../admin/cluster/{name}/holdfast.yaml");
    operator.hosts.on(name).fail(&start, "no member of the cluster has the peer URLs");
}

fn move_member(operator: &mut Operator, name: char, machine: char) {
    let [announce] = members("Move a member");
    let [_, disable] = members("Remove a member");
    operator.run(&announce.replace("c=10.0.0.7", &format!("{name}={}", address(machine))));
    operator.hosts.on(name).run(&disable);
    operator.hosts.on(machine).run(&format!("mv ../{name}/lib/holdfast /var/lib"));
    operator.install(name, machine);
}
