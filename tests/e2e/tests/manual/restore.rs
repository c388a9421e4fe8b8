//! A secure cluster is restored by the manual's commands, while its holders run.

use super::operator::{Operator, security};
use super::page::Page;

#[test]
#[ignore = "needs root namespaces"]
fn no_job_overlaps_a_holder_that_the_backup_lacks() {
    let page = Page::read("docs/operate/backup.md");
    let [check, wait, mark] = page.section("Restore");
    let [stop, restore] = page.section("Under systemd");
    let [reset, _] = security("A lost root password");
    let mut operator = Operator::new("abcd");
    operator.set_up("abc");
    operator.run("holdfast put billing/key saved; holdfast snapshot save backup.db");
    operator.add('d');
    operator.run("holdfast put billing/key lost; echo newer > root.password");
    operator.hosts.on('a').run(&format!("echo newer | {reset}"));
    operator.save_password();
    operator.start_jobs();

    operator.run(&check);
    for machine in "abcd".chars() {
        operator.hosts.on(machine).run(&stop);
    }
    operator.copy("holdfast.yaml");
    let ids = ['a', 'b', 'c', 'd'].map(|machine| {
        let printed =
            operator.hosts.on(machine).run(&format!("cp ../admin/backup.db .\n{restore}"));
        assert!(printed.contains("before-restore-1"), "{printed}");
        let (_, rest) = printed.split_once("one of 4 in the new cluster ").expect(&printed);
        rest.lines().next().map(str::to_owned)
    });
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    assert!(operator.run(&wait).contains("grants no lock for another"));

    operator.hosts.admin.fail("holdfast get billing/key", "authentication failed");
    operator.hosts.on('a').run(&format!("echo newer | {reset}"));
    assert_eq!(operator.run("holdfast get billing/key --print-value-only"), "saved");
    operator.run(&mark);
    operator.run("holdfast lock billing/nightly --once 2030-01-31 -- false");
    operator.hosts.on('a').run(
        "holdfast snapshot save --data-dir /var/lib/holdfast/before-restore-1 old.db; grep --quiet lost old.db",
    );

    // A terminal waits for at most a minute at a time.
    operator.wait_until("grep 'first-job exits' jobs.log");
    operator.wait_until("! holdfast status | grep -E 'for another [3-6][0-9]s'");
    operator.wait_until("grep second-job jobs.log");
    assert_eq!(
        operator.run("cat jobs.log"),
        "first-job works\nfirst-job exits with 74\nsecond-job works"
    );
}
