//! Files without history.

use super::*;
use crate::archive::cluster_name;
use holdfast_state_machine::without_history;

#[test]
#[ignore = "long"]
fn a_file_without_history_is_that_of_the_compacted_state_even_beside_later_writes() {
    let (mut scene, mut omitted) = (Fixture::new(), 0);
    for seed in 0..8 {
        let [mut saved, mut compacted] = [(); 2].map(|()| {
            let (mut member, mut random) = (Member::new(), Random::new(seed));
            member.apply(Command::RaiseVersion(ClusterVersion::SUPPORTED));
            (0..200).for_each(|at| _ = member.apply_at(at * 50, random_command(&mut random)));
            member
        });
        let (image, header) = (without_history(saved.machine.image()), header_of(&saved.machine));
        omitted += saved.machine.image().flatten().count() - image.clone().flatten().count();
        let mut random = Random::new(seed + 100);
        (200..300).for_each(|at| _ = saved.apply_at(at * 50, random_command(&mut random)));
        let file = scene.file(&image_in_etcd_format(image, header.clone()));

        compacted.apply_at(199 * 50, Command::Compact { revision: header.revision });
        while compacted.machine.scrub(1_000, &mut Batch::default()) {}
        let expected = scene.file(&in_etcd_format(&compacted.machine));
        let [found, expected] = [file, expected].map(|it| scene.restored(&it, UNCHANGED).1);
        assert_eq!(found.hash(), expected.hash(), "seed {seed}");
        assert_eq!(
            found.image().flatten().count(),
            expected.image().flatten().count(),
            "seed {seed}"
        );
    }
    assert!(omitted > 100, "only {omitted} records were history");
}

#[test]
fn a_file_names_its_cluster_with_the_incarnation() {
    let (mut scene, mut member) = (Fixture::new(), with_lock());
    assert_eq!(cluster_name(&scene.file(&in_etcd_format(&member.machine))), None);
    member.apply(Command::name_incarnation(Incarnation(0xab)));
    let mut bytes = in_etcd_format(&member.machine);
    assert_eq!(cluster_name(&scene.file(&bytes)).as_deref(), Some("1-ab"));
    *bytes.last_mut().expect("a hash") ^= 1;
    assert_eq!(cluster_name(&scene.file(&bytes)), None);
}
