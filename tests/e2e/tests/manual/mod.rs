//! Runs the commands of the README and the runbooks as they are printed, and checks what the text promises.
//!
//! Each test takes the shell blocks of one page in order, and fails if one is left over. So a new block needs a line
//! here. The tests need root for their namespaces, and the migration needs `ETCD` with `etcdutl` beside it.
//! `tests/clients/test_manual.py` runs the tutorial and the guides, and `tests/e2e/packages` the pages for systemd and Docker.
//! [`second_year`] and [`losses`] follow several pages through the later changes of a secure cluster.

mod folders;
mod hosts;
mod losses;
mod operator;
mod page;
mod restore;
mod second_year;
mod site;

use std::time::{Duration, Instant, SystemTime};

use page::Page;
use site::{ETCD_MACHINES, MACHINES, Site, Terminal};

const MEMBER: &str = r#"holdfast "${flags[@]}""#;

/// The definition of `flags`, which all runbooks use.
fn flags() -> String {
    Page::read("docs/operate/deploy.md").take("Start")
}

#[track_caller]
fn assert_equal(comparison: &str) {
    assert!(
        comparison.lines().last().is_some_and(|verdict| verdict.starts_with("equal")),
        "{comparison}"
    );
}

/// Puts the key `color`, and returns the revision of the write.
#[track_caller]
fn set_color(client: &mut Terminal, color: &str) -> u64 {
    let answer = client.run(&format!("etcdctl put color {color} --write-out fields"));
    let revision = answer.lines().find_map(|line| line.strip_prefix("\"Revision\" : "));
    revision.expect(&answer).parse().unwrap()
}

/// Reads the key `color` with further `options` of etcdctl.
#[track_caller]
fn color(client: &mut Terminal, options: &str) -> String {
    client.run(&format!("etcdctl get color --print-value-only {options}"))
}

/// The least revision of a cluster that is restored from now on.
fn revision_by_the_clock() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() * 25_000
}

#[test]
#[ignore = "needs root namespaces"]
fn the_readme_leads_to_a_lock() {
    let mut page = Page::read("README.md");
    let site = Site::new(":".to_owned());
    let (mut second, mut third) = (site.terminal(MACHINES[0]), site.terminal(MACHINES[0]));

    let first_steps = "Run it and take a lock";
    // The build takes minutes, so the program under test stands in for its result.
    page.skip(first_steps, "cargo run");
    let single = site.start(&MACHINES[..1], "target/debug/holdfast");
    second.run("test -d default.holdfast");
    // CI runs it as a step of its own.
    page.skip(first_steps, "cargo test");

    let (lock, began) = (page.take(first_steps), Instant::now());
    second.type_in(&lock);
    third.type_in(&lock);
    for terminal in [&mut second, &mut third] {
        let output = terminal.finish();
        assert!(output.contains("holding deploy/"), "{output}");
    }
    assert!(began.elapsed() >= Duration::from_secs(10), "the two commands of 5 s overlapped");
    // `tests/clients/test_manual.py` runs it.
    assert!(page.take("Call it over gRPC").starts_with("grpcurl "));

    drop(single);
    // `tests/integration/commands/demo.rs` runs it.
    page.skip("Watch it in the web UI", "cargo run -- demo");
    // `tests/e2e/packages` runs it.
    page.skip("Three members in containers", "deploy/trial");
    // The stage `faults` runs it.
    page.skip("Run a Jepsen-style test", "tests/faults/run");
    page.assert_all_taken();
}

/// The `restore` in `block`, as the manual advises it without a terminal.
fn with_consent(block: &str) -> String {
    assert!(!block.contains("--replace-data"), "people copy this line into start scripts");
    block.replace("holdfast restore ", "holdfast restore --replace-data ")
}

#[test]
#[ignore = "needs root namespaces"]
fn a_backup_restores_the_saved_keys_at_revisions_that_were_never_used() {
    let mut page = Page::read("docs/operate/backup.md");
    let site = Site::new(flags());
    let members = site.start(&MACHINES, MEMBER);
    let mut operator = site.terminal(MACHINES[0]);
    operator.run("export ETCDCTL_ENDPOINTS=$HOST:2379");
    let saved = set_color(&mut operator, "saved");

    operator.run(&format!("{}\n{}", page.take("Save"), page.take("Restore")));
    assert_equal(&operator.run("holdfast compare backup.db /var/backups/holdfast/*"));
    let printed = operator.run("ETCD_MISTYPED=1 holdfast restore backup.db --data-dir trial");
    assert!(printed.contains("ETCD_MISTYPED"), "{printed}");
    set_color(&mut operator, "lost");
    drop(members);

    let least_revision = revision_by_the_clock();
    let members = site.start(&MACHINES, &with_consent(&page.take("With your own flags")));
    operator.run(&page.take("Restore"));
    assert_equal(&operator.run(&page.take("What a restore keeps")));
    operator.run(&page.take("Restore"));
    assert_eq!(color(&mut operator, ""), "saved");
    let history = color(&mut operator, &format!("--rev {saved} || true"));
    assert!(history.contains("has been compacted"), "{history}");
    let short = set_color(&mut operator, "new");
    assert!((least_revision..10_u64.pow(14)).contains(&short), "{short}");
    drop(members);

    let empty = with_consent(&page.take("A new cluster that continues the tokens"));
    let _members = site.start(&MACHINES, &empty);
    assert_eq!(color(&mut operator, ""), "");
    assert!(set_color(&mut operator, "first") > 40 * least_revision);
    // The module `restore`, `tests/e2e/packages` and `tests/e2e/tests/operations` run these.
    for (platform, blocks) in [("systemd", 2), ("Docker Compose", 1), ("Kubernetes", 3)] {
        (0..blocks).for_each(|_| _ = page.take(&format!("Under {platform}")));
    }
    page.assert_all_taken();
}

#[test]
#[ignore = "needs root namespaces"]
fn the_data_outlive_a_lost_majority() {
    let (mut page, mut backup) =
        (Page::read("docs/recovery.md"), Page::read("docs/operate/backup.md"));
    let site = Site::new(flags());
    let mut members = site.start(&MACHINES, MEMBER);
    let mut operator = site.terminal(MACHINES[0]);
    operator.run("export ETCDCTL_ENDPOINTS=$HOST:2379");
    let ids = |operator: &mut Terminal| operator.run("etcdctl member list | cut -d, -f1");

    // With the third member down, the write is acknowledged only when it is on the disk of the first.
    members.pop();
    operator.run("until etcdctl put color green; do sleep 0.1; done");
    drop(members);
    site.erase_data(&MACHINES[1..]);
    let saved = operator.run(&page.take("Lost majority"));
    assert!(saved.contains("term") && saved.contains("entry"), "{saved}");
    let members = site.start(&MACHINES, &with_consent(&backup.take("With your own flags")));
    assert_equal(&operator.run(&backup.take("What a restore keeps")));
    assert_eq!(color(&mut operator, ""), "green");

    drop(members);
    let least_revision = revision_by_the_clock();
    let _member = site.start(&MACHINES[..1], &page.take("Lost majority"));
    assert_eq!(ids(&mut operator).lines().count(), 1);
    assert_eq!(color(&mut operator, ""), "green");
    assert!(set_color(&mut operator, "blue") > least_revision);
    operator.run("test -d /var/lib/holdfast/before-new-cluster");
    page.assert_all_taken();
}

#[test]
#[ignore = "needs root namespaces"]
fn revisions_continue_from_etcd_to_holdfast_and_back() {
    let mut page = Page::read("docs/operate/migrate.md");
    let site = Site::new(flags() + "\n" + &page.take("Move from etcd to Holdfast, and back"));
    let start_etcd = |data_dir: &str| {
        // The last two words are a flag of our own.
        let flags = r#"$(echo "${flags[@]:0:${#flags[@]}-2}" | sed s/10.0.0./10.0.1./g)"#;
        let member = format!("etcd {flags} --data-dir {data_dir}");
        site.start(&ETCD_MACHINES, &member)
    };
    let mut operator = site.terminal(MACHINES[0]);
    let (mut old, mut new) = (site.terminal(MACHINES[0]), site.terminal(MACHINES[0]));
    old.run("export ETCDCTL_ENDPOINTS=$OLD");
    new.run("export ETCDCTL_ENDPOINTS=$NEW");
    let etcd_members = start_etcd("/var/lib/etcd");
    let first = set_color(&mut old, "red");
    let [save, restore, check] = ["Switch"; 3].map(|heading| page.take(heading));

    // The rehearsal.
    assert_equal(&operator.run(&save));
    let members = site.start(&MACHINES, &restore);
    assert_equal(&operator.run(&check));
    drop(members);
    site.erase_data(&MACHINES);

    let mut admin = site.terminal(MACHINES[0]);
    admin.run("holdfast init a=127.0.0.1 --out cluster");
    let secure = format!("flags=(--config-file cluster/a/holdfast.yaml)\n{restore}");
    let member = site.start(&MACHINES[..1], &secure);
    let check_secure = page.take("Into a secure cluster");
    assert_equal(&admin.run(&check_secure));
    admin.fail("holdfast compare move.db $ETCDCTL_ENDPOINTS", "pass --ignore-new-root");
    admin.fail(
        "holdfast compare --ignore-new-root $ETCDCTL_ENDPOINTS move.db",
        "different authentication",
    );
    admin.run("echo secret | holdfast user add other");
    admin.fail(&check_secure, "different users: 1");
    drop(member);

    let last = set_color(&mut old, "green");
    assert_equal(&operator.run(&save));
    drop(etcd_members);
    let members = site.start(&MACHINES, &restore);
    assert_equal(&operator.run(&check));
    assert_eq!(color(&mut new, &format!("--rev {first}")), "red");
    assert_eq!(set_color(&mut new, "blue"), last + 1);

    assert_equal(&operator.run(&page.take("Return")));
    drop(members);
    let restore = page.take("Return");
    for machine in ETCD_MACHINES {
        site.terminal(machine).run(&restore);
    }
    let _etcd_members = start_etcd("/var/lib/etcd-back");
    assert_equal(&operator.run(&page.take("Return")));
    assert_eq!(color(&mut old, ""), "blue");
    assert_eq!(set_color(&mut old, "white"), last + 2);
    page.assert_all_taken();
}
