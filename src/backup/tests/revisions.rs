//! The first revision of a restored cluster.

use super::*;
use crate::empty;
use crate::new_cluster::FirstRevision;
use holdfast_state_machine::TokenDigits;

const UNIX_MS: u64 = 1_800_000_000_000;
const SHORT: i64 = 45_000_000_000_000;
const LONG: i64 = 1_800_000_000_000_000;

/// The cluster that is restored from `file` into the directory of `new`, after its first election at `unix_ms`.
fn elected_in(
    new: &NewMember,
    file: &Path,
    plan: Plan,
    unix_ms: u64,
) -> Result<Machine, RestoreError> {
    restore(file, plan, new, &mut |_| {})?;
    let mut machine = load(&new.data_dir);
    let (_, command) = machine.first_command(unix_ms, u64::MAX, false);
    let origin = Origin { member: MemberId(u64::MAX), call: u64::MAX };
    let entry = CommandEntry { at: machine.now(), origin, command, principal: None };
    assert!(CommandEntry::incarnation_in(&entry.encode()).is_some());
    machine
        .apply(Position { term: 1, index: 100 }, &entry, &mut Batch::default())
        .expect("applied");
    Ok(machine)
}

fn elected(scene: &mut Fixture, file: &Path, plan: Plan, unix_ms: u64) -> Machine {
    elected_in(&scene.member(), file, plan, unix_ms).expect("restored")
}

fn revision(machine: &Machine) -> i64 {
    assert_eq!(
        machine.store().compacted(),
        machine.store().revision(),
        "earlier watches are refused"
    );
    machine.store().revision()
}

/// A backup of a cluster that this release has begun.
fn of_new_cluster(scene: &mut Fixture) -> PathBuf {
    let mut member = Member::new();
    member.apply(Machine::new().first_command(UNIX_MS, 7, true).1);
    member.apply(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    member.apply(Command::put(put("a", "1")));
    scene.file(&in_etcd_format(&member.machine))
}

#[test]
fn a_second_cluster_begins_above_the_first_from_any_of_its_files() {
    let mut scene = Fixture::new();
    for oldest in [of_new_cluster(&mut scene), scene.file(ETCD)] {
        let first = elected(&mut scene, &oldest, Plan::default(), UNIX_MS);
        let newer = scene.file(&in_etcd_format(&first));
        assert_eq!(revision(&first), SHORT);
        for (ms, file) in (1..).zip([&oldest, &newer, &oldest]) {
            let next = elected(&mut scene, file, Plan::default(), UNIX_MS + ms);
            assert_eq!(revision(&next), SHORT + 25 * ms.cast_signed());
        }
    }
}

#[test]
fn tokens_are_long_if_the_old_cluster_can_have_had_long_ones() {
    let mut scene = Fixture::new();
    // An earlier release has begun this cluster, and restores any of its files to long tokens.
    let earlier = scene.file(&in_etcd_format(&with_lock().machine));
    let machine = elected(&mut scene, &earlier, Plan::default(), UNIX_MS);
    assert_eq!(revision(&machine), LONG);
    let long = scene.file(&in_etcd_format(&machine));
    assert_eq!(revision(&elected(&mut scene, &long, Plan::default(), UNIX_MS + 1)), LONG + 1_000);

    let fourteen = Plan { digits: Some(TokenDigits::Fourteen), ..Plan::default() };
    let refused = elected_in(&scene.member(), &long, fourteen, UNIX_MS).err().expect("refused");
    assert!(refused.to_string().contains("more than 14 digits"), "{refused}");
    let chosen = elected(&mut scene, &earlier, fourteen, UNIX_MS);
    let chosen = scene.file(&in_etcd_format(&chosen));
    assert_eq!(revision(&elected(&mut scene, &chosen, Plan::default(), UNIX_MS + 1)), SHORT + 25);

    // Only the data that a restore replaces show this.
    let (member, short) = (scene.member(), of_new_cluster(&mut scene));
    let series = [&short, &short, &earlier, &short, &short];
    let revisions =
        series.map(|file| revision(&elected_in(&member, file, Plan::default(), UNIX_MS).unwrap()));
    assert_eq!(revisions, [SHORT, SHORT, LONG, LONG, LONG]);
}

#[test]
fn a_file_that_is_ahead_of_the_clock_still_skips_revisions() {
    let mut scene = Fixture::new();
    let file = of_new_cluster(&mut scene);
    let machine = elected(&mut scene, &file, Plan::default(), UNIX_MS);
    let file = scene.file(&in_etcd_format(&machine));
    assert_eq!(revision(&elected(&mut scene, &file, Plan::default(), UNIX_MS - 1)), LONG - 1_000);
    assert_eq!(revision(&elected(&mut scene, &file, Plan::default(), 0)), SHORT + 1_000_000_000);
}

#[test]
fn tokens_grow_through_restores_with_a_bump() {
    let mut scene = Fixture::new();
    let bump =
        |bump_revision| Plan::from(RestoreRebase { bump_revision, ..Plan::default().rebase });
    let (of_etcd, oldest) = (bump(1_000_000_000), of_new_cluster(&mut scene));
    let first = elected(&mut scene, &oldest, of_etcd, UNIX_MS);
    let newer = scene.file(&in_etcd_format(&first));
    for (ms, file) in (1..).zip([&newer, &oldest]) {
        let next = elected(&mut scene, file, of_etcd, UNIX_MS + ms);
        assert_eq!(revision(&next), SHORT + 25 * ms.cast_signed());
    }

    // With its history, a cluster continues a billion ahead of the clock.
    let ahead = Plan::from(RestoreRebase { mark_compacted: false, ..of_etcd.rebase });
    let restored = restore(&newer, ahead, &scene.member(), &mut |_| {}).unwrap();
    assert_eq!(restored.restored_member.digits, TokenDigits::Sixteen);

    // A larger one passes the clock, and the member's directory records the long tokens.
    let member = scene.member();
    let fourteen = Plan { digits: Some(TokenDigits::Fourteen), ..bump(2_000_000_000) };
    assert!(elected_in(&member, &newer, fourteen, UNIX_MS).is_err());
    for (ms, (file, plan)) in (1..).zip([(&newer, bump(2_000_000_000)), (&oldest, of_etcd)]) {
        let next = elected_in(&member, file, plan, UNIX_MS + ms).unwrap();
        assert_eq!(revision(&next), LONG + 1_000 * ms.cast_signed());
    }
}

#[test]
fn a_move_skips_no_revisions_even_if_all_history_is_compacted() {
    let (mut scene, mut member) = (Fixture::new(), with_lock());
    let saved = member.machine.store().revision();
    member.apply(Command::Compact { revision: saved });
    let file = scene.file(&snapshot_of(&member.machine));
    assert_eq!(revision(&elected(&mut scene, &file, UNCHANGED.into(), UNIX_MS)), saved);
}

#[test]
fn a_given_revision_replaces_the_clock_for_one_restore_and_never_goes_back() {
    let mut scene = Fixture::new();
    let file = scene.file(&in_etcd_format(&with_lock().machine));
    let plan = Plan { first: FirstRevision::At(5_000), ..Plan::default() };
    let machine = elected(&mut scene, &file, plan, UNIX_MS);
    assert_eq!(revision(&machine), 5_000);

    let later = scene.file(&in_etcd_format(&machine));
    let refused = elected_in(&scene.member(), &later, plan, UNIX_MS).err().expect("refused");
    assert!(refused.to_string().contains("fencing tokens would go back"), "{refused}");
    assert_eq!(revision(&elected(&mut scene, &later, Plan::default(), UNIX_MS)), SHORT);
}

#[test]
fn an_empty_cluster_is_like_a_new_one_but_follows_the_clock() {
    let mut scene = Fixture::new();
    let [file, other] = [(); 2].map(|()| scene.path("empty"));
    empty::write(&file).and_then(|()| empty::write(&other)).expect("written");
    assert_eq!(
        fs::read(&file).unwrap(),
        fs::read(&other).unwrap(),
        "each member makes the same file"
    );
    let plan = Plan { digits: Some(TokenDigits::Sixteen), ..Plan::default() };
    let machine = elected(&mut scene, &file, plan, UNIX_MS);
    assert_eq!((machine.live_keys(), revision(&machine)), (0, LONG));
    assert!(machine.compacts_by_default());
}
