//! What the page on a secure cluster promises about updated folders, and about its commands while a member is down.

use super::operator::{Operator, members, production, security};

#[test]
#[ignore = "needs root namespaces"]
fn an_update_keeps_data_and_own_settings_and_its_folders_found_no_cluster() {
    let [update] = production("Update the folders");
    let mut operator = Operator::new("ab");
    operator.set_up("a");
    let admin = &mut operator.hosts.admin;
    admin.run("mkdir cluster/a/data; echo kept > cluster/a/data/file; echo 'log-level: warn' >> cluster/a/holdfast.yaml");
    admin.run("cp -r cluster before");
    admin.fail("holdfast init --add b=10.0.0.2", "use `holdfast member add NAME=HOST`");
    admin.fail("holdfast init --update b=10.0.0.2", "announce it first");
    admin.fail("holdfast init --update --endpoints http://10.0.0.1:2379", "has no TLS");
    admin.fail("holdfast init --update --save-password --user root:wrong", "authentication failed");
    admin.fail("holdfast init --update --save-password --user billing:first", "pass --user root");
    admin.fail("holdfast init --recover cluster/a", "is not empty");
    admin.run("diff -r before cluster");

    admin.run(&update);
    let changes =
        admin.run("{ diff -rN -x authority.json before cluster || true; } | grep '^[<>]'");
    assert_eq!(changes, "> initial-cluster-state: existing");
    assert!(admin.run(&update).contains("cluster/a: unchanged"));

    admin.run(r#"mv cluster "it's moved"; . "it's moved/admin.env"; (cd /; holdfast user list)"#);
    admin.run("holdfast init --update --out it*; sh -ec '. ./it*/admin.env; holdfast user list'");
    admin.run("mv it* cluster; rm -r cluster/a cluster/admin.env");
    admin.run("holdfast init --update --save-password; unset ${!ETCDCTL_@}; . cluster/admin.env; holdfast user list");
    admin.run("holdfast init --add b=10.0.0.2");

    operator.hosts.on('a').run("systemctl stop holdfast");
    for name in "ab".chars() {
        let start = format!("holdfast --config-file ../admin/cluster/{name}/holdfast.yaml");
        operator.hosts.on(name).fail(&start, "none of the members in --initial-cluster responds");
    }
}

#[test]
#[ignore = "needs root namespaces"]
fn the_first_folder_of_a_member_founds_no_second_cluster() {
    let mut operator = Operator::new("abc");
    operator.set_up("a");
    operator.run("mv cluster/a first; holdfast user passwd root:new; . cluster/admin.env");
    operator.run("grep -x 'initial-cluster-state: existing' cluster/a/holdfast.yaml");
    "bc".chars().for_each(|name| operator.add(name));
    let places = operator.start_jobs();

    // Its list still has only itself, and a copy of the first files does not withdraw the mark.
    let machine = operator.hosts.on('a');
    machine.run("systemctl stop holdfast; rm -r /var/lib/holdfast; cp ../admin/first/* /etc/holdfast/member");
    machine.fail("systemctl enable --now holdfast", "");
    machine.run("grep 'must join its existing cluster' member.log");
    operator.replace('a', 'a');
    operator.assert_jobs_continue(&places);

    for name in "abc".chars() {
        operator.hosts.on(name).run("systemctl stop holdfast; rm -r /var/lib/holdfast");
    }
    // The files of a new `init` do found a cluster, although the earlier mark is still there.
    operator.run("mv cluster old");
    operator.set_up("abc");
    for name in "abc".chars() {
        operator.hosts.on(name).run("systemctl restart holdfast");
    }
    for name in "abc".chars() {
        operator.hosts.on(name).run("systemctl stop holdfast; rm -r /var/lib/holdfast");
    }
    "abc".chars().for_each(|name| operator.start(name));
    for name in "abc".chars() {
        operator.hosts.on(name).run("flock /run/member.lock grep 'restore a backup' member.log");
    }
}

#[test]
#[ignore = "needs root namespaces"]
fn a_damaged_member_returns_with_an_outdated_folder_and_keeps_its_old_data() {
    let [replace, wait] = members("Replace a member");
    let [start] = members("Under systemd");
    let mut operator = Operator::new("abcd");
    operator.set_up("abc");
    let places = operator.start_jobs();
    operator.add('d');

    for (round, file) in [(1, "member.json"), (2, "state/CURRENT")] {
        let machine = operator.hosts.on('c');
        machine.run(&format!("systemctl stop holdfast; echo damage > /var/lib/holdfast/{file}"));
        machine.fail(&start, "");
        // The second command finds a member that has no name in the cluster yet.
        operator.run(&format!("{replace}\n{replace}"));
        let machine = operator.hosts.on('c');
        machine
            .run(&format!("{start}; grep damage /var/lib/holdfast/before-replace-{round}/{file}"));
        operator.run(&wait);
    }
    operator.restart_all();
    operator.hosts.on('c').run("test ! -e /var/lib/holdfast/before-replace-3");
    operator.assert_jobs_continue(&places);
}

#[test]
#[ignore = "needs root namespaces"]
fn the_printed_changes_fail_and_change_nothing_while_a_member_is_down() {
    let [add] = members("Add a member");
    let [remove, _] = members("Remove a member");
    let [relocate] = members("Move a member");
    let [replace, wait] = members("Replace a member");
    let [rescue, _] = security("A lost root password");
    let [update] = production("Update the folders");
    let [restart] = production("Change a setting");
    let mut operator = Operator::new("abc");
    operator.set_up("abc");
    let listed = operator.run("cp -r cluster before; holdfast member list");
    let admin = &mut operator.hosts.admin;
    admin.fail(&replace, "stop it first");
    admin.fail("holdfast member add c=10.0.0.4", "is a member already");
    admin.fail("holdfast member add d=10.0.0.3:2380", "would share a port");
    admin.fail("holdfast member add ../d=10.0.0.4", "a name has");
    admin.fail("holdfast member add d", "either NAME=HOST");
    admin.fail("holdfast member add d=10.0.0.4 --cacert jobs-ca.crt", "load its admin.env");
    operator.hosts.on('b').run("systemctl stop holdfast");

    let admin = &mut operator.hosts.admin;
    admin.fail(&add, "first repair b");
    admin.fail(&relocate, "first repair b");
    admin.fail(&remove, "unhealthy");
    admin.fail(&wait.replace("5m", "1s"), "b: it does not respond");
    let machine = operator.hosts.on('c');
    machine.fail(&restart, "does not respond");
    machine.run("kill -0 $(< /run/member.pid); systemctl stop holdfast");

    operator.hosts.admin.fail(&replace, "10.0.0.");
    operator.hosts.admin.fail(&update, "10.0.0.");
    operator.hosts.on('a').fail(&format!("echo new | {rescue}"), "nothing was changed");
    "bc".chars().for_each(|machine| operator.start(machine));
    operator.settle();
    assert_eq!(
        operator.run("diff -r before cluster; holdfast user list > users; holdfast member list"),
        listed
    );
}
