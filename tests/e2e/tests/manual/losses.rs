//! The administrator loses root's password or the whole folder, and regains control while jobs run.

use super::operator::{Operator, production, security};

/// Leaves the new password, which a shell must quote, in the administrator's `root.password`.
fn set_root_password(operator: &mut Operator) {
    let [rescue, _] = security("A lost root password");
    let machine = operator.hosts.on('a');
    machine.run(r#"echo "it's \$new: #1" > root.password"#);
    machine.run(&format!("{rescue} < root.password; mv root.password ../admin"));
    machine.run("grep 'requested through the data directory' member.log");
    operator.hosts.admin.fail("holdfast user list", "authentication failed");
}

fn copy_and_reload(operator: &mut Operator, files: &str) {
    let [_, reload] = production("Renew the certificates");
    operator.copy(files);
    for machine in operator.members.values() {
        operator.hosts.on(*machine).run(&reload);
    }
}

#[test]
#[ignore = "needs root namespaces"]
fn a_single_member_gets_a_new_root_password_under_running_jobs() {
    let mut operator = Operator::new("a");
    operator.set_up("a");
    let places = operator.start_jobs();
    set_root_password(&mut operator);
    operator.save_password();

    let [rescue, _] = security("A lost root password");
    let machine = operator.hosts.on('a');
    machine.run(&format!("echo third | {rescue} --keep-old 1h"));
    machine.fail(&format!("echo x | {}", rescue.replace("root", "nobody")), "nothing was changed");
    machine.fail(&format!("echo x | {rescue}/log"), "is not the data directory");
    machine.fail(&format!("printf %073d 0 | {rescue}"), "at most 72 bytes");
    operator.run("holdfast user list; holdfast user list --user root:third");
    operator.assert_jobs_continue(&places);

    let machine = operator.hosts.on('a');
    machine.fail(&format!("systemctl stop holdfast; echo x | {rescue}"), "no member runs");
    machine.run("systemctl enable --now holdfast");
    operator.run("holdfast user list --user root:third");
}

#[test]
#[ignore = "needs root namespaces"]
fn a_lost_folder_is_made_again_under_running_jobs() {
    let [recover, drop_old] = production("A lost folder");
    let mut operator = Operator::new("abc");
    operator.set_up("abc");
    let places = operator.start_jobs();
    operator.run("mv cluster lost; . lost/admin.env");
    set_root_password(&mut operator);

    operator.run("unset ${!ETCDCTL_@}; cp -r ../b/etc/holdfast/member survivor");
    operator.run(&recover);
    copy_and_reload(&mut operator, "{ca,peer-ca}.crt");
    operator.run("cp cluster/ca.crt jobs-ca.crt");
    operator.hosts.admin.fail(&drop_old, "a may still need the old CAs");
    copy_and_reload(&mut operator, "{peer,server}.pem");
    operator.run(&drop_old);
    copy_and_reload(&mut operator, "*");
    operator.run("cp cluster/ca.crt jobs-ca.crt");
    assert_eq!(operator.run("grep -hc BEGIN cluster/ca.crt cluster/?/*.crt | sort -u"), "1");

    // Only new connections show whether the new certificates work.
    operator.restart_all();
    operator.assert_jobs_continue(&places);
    operator.hosts.admin.fail("holdfast init --update --out lost", "certificate");
}
