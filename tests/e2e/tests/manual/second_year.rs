//! A cluster's second year: everything changes under a holder and its standby, by the manual's commands.

use holdfast_e2e::program::program;
use holdfast_harness::Release;

use super::hosts::address;
use super::operator::{Operator, TTL_SECONDS, production};
use super::page::Page;

#[test]
#[ignore = "needs root namespaces latest_release"]
fn the_holder_outlasts_every_change_and_no_job_overlaps_it_after_a_restore() {
    // The latest release with a lower cluster version, so that the upgrade has one to hold.
    let release = Release::named("0.8.0");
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
    let [update, _] = production("Update the folders");
    operator.run(&update);
    operator.copy("holdfast.yaml");
    add(&mut operator, 'b');
    add(&mut operator, 'c');
    roll_back(&mut operator, release);
    upgrade(&mut operator, 'a');
    let_version_rise(&mut operator, release);
    rotate_passwords(&mut operator);
    for (old, new) in [('a', 'd'), ('b', 'e'), ('c', 'f')] {
        add(&mut operator, new);
        retire(&mut operator, old);
    }
    move_member(&mut operator, 'f', 'g');
    replace(&mut operator, 'd', "10.0.0.5:2379,10.0.0.7:2379");
    operator.restart_all();
    operator.assert_jobs_continue(&places);

    restore_into_new_folders(&mut operator);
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
    replace(operator, 'a', "10.0.0.2:2379,10.0.0.3:2379");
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
    let page = Page::read("docs/operate/security.md");
    let [change, show] = page.section("Rotate a password");
    // The old password must end within this test, or nothing would show that the jobs have the new one.
    let change = change.replace("--keep-old 1d", "--keep-old 15s");
    operator.run(&format!(
        "echo second > new.password; {change} < new.password; mv new.password billing.password"
    ));
    operator.run(&show);

    let [change_root] = page.section("Rotate root's password");
    let login = operator.run("echo $ETCDCTL_USER");
    operator.run(&change_root);
    assert_ne!(operator.run("echo $ETCDCTL_USER"), login);
    operator.wait_until("{ holdfast get billing/key --user billing:first || true; } |& grep 'authentication failed'");
}

fn add(operator: &mut Operator, name: char) {
    let [announce] = production("Add a member");
    operator.run(&format!("NAME={name} HOST={}\n{announce}", address(name)));
    install(operator, name, name);
}

fn retire(operator: &mut Operator, name: char) {
    let [remove, disable] = production("Retire a member");
    operator.run(&format!("NAME={name}\n{remove}"));
    operator.hosts.on(name).run(&disable);
    operator.members.remove(&name);
    operator.copy("holdfast.yaml");
    operator.settle();
    let start = format!("holdfast --config-file ../admin/cluster/{name}/holdfast.yaml");
    operator.hosts.on(name).fail(&start, "no member of the cluster has the peer URLs");
}

fn move_member(operator: &mut Operator, name: char, machine: char) {
    let [announce] = production("Move a member");
    let [_, disable] = production("Retire a member");
    operator.run(&format!("NAME={name} HOST={}\n{announce}", address(machine)));
    operator.hosts.on(name).run(&disable);
    operator.hosts.on(machine).run(&format!("mv ../{name}/lib/holdfast /var/lib"));
    install(operator, name, machine);
}

fn replace(operator: &mut Operator, name: char, others: &str) {
    let [set_aside, announce] = production("Replace a member");
    operator.hosts.on(name).run(&format!("OTHERS={others}\n{set_aside}"));
    operator.run(&format!("NAME={name}\n{announce}"));
    install(operator, name, name);
}

fn install(operator: &mut Operator, name: char, machine: char) {
    operator.members.insert(name, machine);
    operator.copy("*");
    operator.start(machine);
    operator.settle();
}

fn restore_into_new_folders(operator: &mut Operator) {
    let [save, _, _] = production("Back up");
    let [stop, restore, _] = production("Restore");
    operator.run("holdfast put billing/key saved");
    operator.run(&save);
    operator.wait_until("holdfast status | grep -x 'all is well'");
    operator.run(r#"echo "${ETCDCTL_USER#root:}" > root.password; mv cluster old"#);
    operator.make_folders("abc");
    for machine in "abcdeg".chars() {
        operator.hosts.on(machine).run(&format!("cp ../admin/backup.db .\n{stop}"));
    }
    for machine in "abc".chars() {
        operator.hosts.on(machine).type_in(&format!("LONGEST_TTL={TTL_SECONDS}\n{restore}"));
    }
    for machine in "abc".chars() {
        let printed = operator.hosts.on(machine).finish();
        for advice in ["its passwords apply", "--save-password", "ca.crt"] {
            assert!(printed.contains(advice), "{printed}");
        }
    }
    operator.run("flock --nonblock work true");
    operator.settle();
    operator.hosts.admin.fail("holdfast get billing/key", "authentication failed");
    operator.save_password();
    assert_eq!(operator.run("holdfast get billing/key --print-value-only"), "saved");

    operator.wait_until("grep second-job jobs.log");
    assert_eq!(
        operator.run("cat jobs.log"),
        "first-job works\nfirst-job exits with 74\nsecond-job works"
    );
}
