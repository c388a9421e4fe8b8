//! What the page on a secure cluster promises about updated folders, and about its commands while a member is down.

use super::operator::{Operator, production};

#[test]
#[ignore = "needs root namespaces"]
fn an_update_keeps_data_and_own_settings_and_its_folders_found_no_cluster() {
    let [update, _] = production("Update the folders");
    let mut operator = Operator::new("ab");
    operator.set_up("a");
    let admin = &mut operator.hosts.admin;
    admin.run("mkdir cluster/a/data; echo kept > cluster/a/data/file; echo 'log-level: warn' >> cluster/a/holdfast.yaml");
    admin.run("cp -r cluster before");
    admin.fail("holdfast init --add b=10.0.0.2", "first run `holdfast init --update`");
    admin.fail("holdfast init --update b=10.0.0.2", "announce it first");
    admin.fail("holdfast init --update --endpoints http://10.0.0.1:2379", "has no TLS");
    admin.fail("holdfast init --update --save-password --user root:wrong", "authentication failed");
    admin.fail("holdfast init --update --save-password --user billing:first", "give --user root");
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
        operator.hosts.on(name).fail(&start, "none of the members in --initial-cluster answers");
    }
}

#[test]
#[ignore = "needs root namespaces"]
fn the_printed_changes_fail_and_change_nothing_while_a_member_is_down() {
    let [add] = production("Add a member");
    let [retire, _] = production("Retire a member");
    let [relocate] = production("Move a member");
    let [set_aside, replace] = production("Replace a member");
    let [rescue] = production("A lost root password");
    let [stop, _, _] = production("Restore");
    let [update, restart] = production("Update the folders");
    let mut operator = Operator::new("abc");
    operator.set_up("abc");
    let members = operator.run("cp -r cluster before; holdfast member list");
    operator.hosts.on('b').run("systemctl stop holdfast");

    for (name, block) in [('d', add), ('c', retire), ('c', relocate)] {
        operator.hosts.admin.fail(&format!("NAME={name} HOST=10.0.0.4\n{block}"), "10.0.0.2");
    }
    let machine = operator.hosts.on('c');
    let process = machine.run("echo new > root.password; cat /run/member.pid");
    machine.fail(&format!("OTHERS=10.0.0.1:2379,10.0.0.2:2379\n{set_aside}"), "10.0.0.2");
    machine.fail(&restart, "does not answer");
    machine.fail(&rescue, "does not answer");
    machine.fail(&stop, "backup.db");
    machine.run(&format!("kill -0 {process}; test -f /var/lib/holdfast/member.json"));

    machine.run("systemctl stop holdfast");
    operator.hosts.admin.fail(&format!("NAME=c\n{replace}"), "10.0.0.");
    operator.hosts.admin.fail(&update, "10.0.0.");
    "bc".chars().for_each(|machine| operator.start(machine));
    operator.settle();
    assert_eq!(operator.run("diff -r before cluster; holdfast member list"), members);
}
