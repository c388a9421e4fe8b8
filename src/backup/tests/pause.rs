//! How long a restored cluster grants no lock, and what becomes of its leases.

use super::*;

fn restored(scene: &mut Fixture, file: &[u8], plan: Plan) -> Machine {
    let (file, member) = (scene.file(file), scene.member());
    restore(&file, plan, &member, &mut |_| {}).expect("restored");
    load(&member.data_dir)
}

fn exactly(seconds: u64) -> Plan {
    Plan { pause: Pause::Exactly(Duration::from_secs(seconds)), ..Plan::default() }
}

#[test]
fn the_pause_covers_all_ttls_but_the_long_ones_of_data() {
    let (mut scene, mut member) = (Fixture::new(), with_lock());
    let mut pause = |file: &[u8], plan| restored(&mut scene, file, plan).pause_left_seconds();
    member.ok(grant(8, 86_400));
    member.ok(Command::put(put_on("job.once/monday", "", 8)));
    member.ok(grant(9, 3_600));
    assert_eq!(pause(&in_etcd_format(&member.machine), Plan::default()), Some(60));

    member.ok(grant(10, 90));
    member.ok(Command::put(put_on("waits/a", "", 10)));
    let file = in_etcd_format(&member.machine);
    assert_eq!(pause(&file, Plan::default()), Some(90));
    assert_eq!([pause(&file, exactly(5)), pause(&file, exactly(0))], [Some(5), None]);
    let configured = Plan { pause: Pause::Covering(Duration::from_secs(100)), ..Plan::default() };
    assert_eq!(pause(&file, configured), Some(100));

    let header = Header { longest_ttl_seconds: Some(120), ..header_of(&member.machine) };
    assert_eq!(
        pause(&image_in_etcd_format(member.machine.image(), header), Plan::default()),
        Some(120)
    );

    // An idle session of etcd's clients.
    member.ok(grant(11, 300));
    let forgetting = RestoreRebase { forget_leases: true, ..Plan::default().rebase };
    for plan in [Plan::default(), forgetting.into()] {
        assert_eq!(pause(&in_etcd_format(&member.machine), plan), Some(300));
    }
}

#[test]
fn a_lock_with_a_ttl_of_days_stops_no_other_lock_unless_the_operator_chooses_that() {
    let (mut scene, mut member) = (Fixture::new(), with_lock());
    member.ok(grant(10, 259_200));
    member.ok(Command::put(put_on("freeze/a", "", 10)));
    let (bytes, new) = (in_etcd_format(&member.machine), scene.member());
    let refused = restore(&scene.file(&bytes), Plan::default(), &new, &mut |_| {}).unwrap_err();
    assert!(refused.to_string().contains("--holdfast-restore-pause 259200s"), "{refused}");
    assert!(!new.data_dir.exists());

    let machine = restored(&mut scene, &bytes, exactly(60));
    assert_eq!(machine.pause_left_seconds(), Some(60));
    assert_eq!(machine.leases().get(LeaseId(10)).unwrap().deadline, Timestamp(259_200_000));
}

#[test]
fn a_lock_outlasts_the_pause_and_no_lease_of_a_backup_is_ever_renewed() {
    let (mut scene, mut member) = (Fixture::new(), with_lock());
    member.ok(grant(8, 40));
    member.ok(grant(9, 3_600));
    member.apply_at(30_000, Command::Tick);
    let file = in_etcd_format(&member.machine);
    let ended = |machine: &Machine| [7, 8, 9].map(LeaseId).map(machine.ended_by_restore());

    let mut machine = restored(&mut scene, &file, Plan::default());
    let deadlines = Vec::from_iter(machine.leases().iter().map(|(_, lease)| lease.deadline.0));
    assert_eq!(deadlines, [90_000, 40_000, 3_600_000]);
    assert_eq!(ended(&machine), [true; 3]);
    let tick = CommandEntry {
        at: Timestamp(90_001),
        origin: Origin::default(),
        command: Command::Tick,
        principal: None,
    };
    machine.apply(Position { term: 1, index: 100 }, &tick, &mut Batch::default()).expect("applied");
    assert_eq!((machine.pause_left_seconds(), ended(&machine)), (None, [true; 3]));

    for plan in [exactly(0), UNCHANGED.into()] {
        assert_eq!(ended(&restored(&mut scene, &file, plan)), [false; 3], "{plan:?}");
    }
}

#[test]
fn a_file_without_a_ttl_in_its_header_names_its_living_lock_beforehand() {
    let (mut scene, mut member) = (Fixture::new(), with_lock());
    member.ok(grant(10, 1_800));
    member.ok(Command::put(put_on("de\nploy/a", "", 10)));
    let file = scene.file(&in_etcd_format(&member.machine));
    let announced = inspect(&file).unwrap().pause.unwrap_err().to_string();
    assert!(
        announced.starts_with(r"the lock de\nploy was requested with a TTL of 1800s"),
        "{announced}"
    );
    let refused = restore(&file, Plan::default(), &scene.member(), &mut |_| {}).unwrap_err();
    assert!(refused.to_string().ends_with(&announced), "{refused}");
}
