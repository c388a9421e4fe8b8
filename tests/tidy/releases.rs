//! Checks that no release is missing from `tests/formats/releases`, and that each one has left its recordings.

use std::path::Path;

use holdfast_harness::Release;

use crate::report;

const ADVICE: &str = "see \"Making a release\" in the page on contributing";

#[test]
fn every_listed_release_is_recorded() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats/golden");
    let data = "cluster.m0 cluster.m1 cluster.m2 cluster.txt saved.holdsnap restored.m0 restored.txt \
                imported.m0 imported.txt";
    let files = Release::all().into_iter().flat_map(|Release { name, .. }| {
        let data = data.split(' ').map(move |file| format!("data/{name}/{file}"));
        data.chain([format!("applied/{name}.zst")])
    });
    let missing = files.filter(|file| !golden.join(file).is_file());
    report(missing.map(|file| format!("{file} is not recorded: {ADVICE}")).collect());
}

/// So the version cannot be raised until its predecessor is listed.
#[test]
fn the_listed_releases_lead_to_this_version_without_a_gap() {
    let listed = Release::all().into_iter().map(|release| release.name);
    let mut previous = [0, 0, 0];
    for name in listed.chain([env!("CARGO_PKG_VERSION")]) {
        let [major, minor, patch] = previous;
        let allowed =
            [previous, [major, minor, patch + 1], [major, minor + 1, 0], [major + 1, 0, 0]];
        let found = allowed.into_iter().find(|[a, b, c]| name == format!("{a}.{b}.{c}"));
        previous =
            found.unwrap_or_else(|| panic!("the release before {name} is not listed: {ADVICE}"));
    }
}
