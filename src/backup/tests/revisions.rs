//! The first revision of a restored cluster.

use super::*;
use crate::empty;
use crate::new_cluster::FirstRevision;
use crate::restore::restore_with_report;

const UNIX_SECONDS: i64 = 1_800_000_000;

/// The id of the cluster that is restored from `file`, and its state after its first election.
fn elected(
    scene: &mut Fixture,
    file: &Path,
    first: FirstRevision,
) -> Result<(ClusterId, Machine), RestoreError> {
    let new = scene.member();
    let (restored, _) = restore_with_report(file, true, DEFAULT, first, &new, &mut |_| {})?;
    let mut machine = load(&new.data_dir);
    let incarnation = machine.new_incarnation(UNIX_SECONDS.unsigned_abs() * 1_000, 7);
    let command = machine.first_command(incarnation, false);
    let entry =
        CommandEntry { at: machine.now(), origin: Origin::default(), command, principal: None };
    machine
        .apply(Position { term: 1, index: 100 }, &entry, &mut Batch::default())
        .expect("applied");
    Ok((restored.restored_member.cluster_id, machine))
}

#[test]
fn a_given_revision_replaces_the_clock_for_one_restore_and_never_goes_back() {
    let (mut scene, saved) = (Fixture::new(), with_lock().machine);
    let file = scene.file(&in_etcd_format(&saved));
    let revision = saved.store().revision() + DEFAULT.bump_revision;
    let (id, machine) = elected(&mut scene, &file, FirstRevision::At(revision)).expect("restored");
    assert_eq!([machine.store().revision(), machine.store().compacted()], [revision; 2]);
    let (other_id, _) = elected(&mut scene, &file, FirstRevision::Bumped).expect("restored");
    assert_ne!(id, other_id, "members that would diverge must not form one cluster");

    let later = scene.file(&in_etcd_format(&machine));
    let refused = elected(&mut scene, &later, FirstRevision::At(revision)).err().expect("refused");
    assert!(refused.to_string().contains("fencing tokens would go back"), "{refused}");
    let (_, machine) = elected(&mut scene, &later, FirstRevision::Bumped).expect("restored");
    assert_eq!(machine.store().revision(), UNIX_SECONDS * 1_000_000);
}

#[test]
fn an_empty_cluster_is_like_a_new_one_but_follows_the_clock() {
    let mut scene = Fixture::new();
    let [(id, machine), (other_id, _)] = [(); 2].map(|()| {
        let file = scene.path("empty");
        empty::write(&file).expect("written");
        elected(&mut scene, &file, FirstRevision::Bumped).expect("restored")
    });
    assert_eq!(id, other_id, "each member makes the same file");
    assert_eq!((machine.live_keys(), machine.store().revision()), (0, UNIX_SECONDS * 1_000_000));
    assert!(machine.compacts_by_default());
}
