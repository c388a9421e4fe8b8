//! A holder of the old cluster may work until its TTL ends, so all instructions for a restore include that wait.

use std::path::Path;

use holdfast_e2e::Cluster;
use holdfast_e2e::check::SOON;
use holdfast_e2e::process::run_to_end;

const WAIT: &str = "longest TTL";

#[test]
fn every_runbook_for_a_restore_waits_for_the_longest_ttl() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    for (page, beginning) in [
        ("docs/operate/backup.md", "## Restore"),
        ("docs/operate/migrate.md", "## Switch"),
        ("docs/operate/migrate.md", "## Return"),
        ("docs/operate/kubernetes.md", "## Restore"),
        ("docs/recovery.md", "## Lost majority"),
        ("deploy/helm/holdfast/templates/NOTES.txt", "restore.enabled"),
    ] {
        let text = std::fs::read_to_string(root.join(page)).expect(page);
        let (_, rest) = text.split_once(beginning).expect(beginning);
        let section = rest.split_whitespace().take_while(|word| *word != "##");
        assert!(Vec::from_iter(section).join(" ").contains(WAIT), "{page}, {beginning}");
    }
}

#[tokio::test]
async fn the_command_names_the_wait_and_warns_of_jobs() {
    let cluster = Cluster::start(1).await;
    let save =
        ["snapshot", "save", "saved.db", "--endpoints", &cluster.endpoint(0)].map(str::to_owned);
    run_to_end(cluster.dir(), &save, SOON).await.expect("it ends");
    let restore = ["restore", "saved.db"].map(str::to_owned);
    let restored = run_to_end(cluster.dir(), &restore, SOON).await.expect("it ends");
    assert!(restored.stdout.contains(WAIT), "{restored:?}");
    assert!(restored.stdout.contains("stop their schedulers"), "{restored:?}");
}
