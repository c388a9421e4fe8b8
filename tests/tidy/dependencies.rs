//! Checks the origin, the licences and the versions of dependencies, without a network.

use std::collections::BTreeSet;
use std::process::Command;

use crate::report;

/// Licences that allow a static program without conditions on its own licence.
const ALLOWED_LICENCES: [&str; 7] =
    ["Apache-2.0", "BSD-2-Clause", "BSD-3-Clause", "ISC", "MIT", "Unicode-3.0", "Zlib"];

const MANIFEST: &str = include_str!("../../Cargo.toml");
const LOCK_FILE: &str = include_str!("../../Cargo.lock");

/// Whether an SPDX expression can be met with [`ALLOWED_LICENCES`].
fn is_allowed(expression: &str) -> bool {
    if let Some((before, after)) = expression.split_once(')') {
        let Some((before, inner)) = before.rsplit_once('(') else { return false };
        let value = if is_allowed(inner) { ALLOWED_LICENCES[0] } else { "other" };
        return is_allowed(&format!("{before}{value}{after}"));
    }
    // Old manifests write a slash for OR.
    let mut choices = expression.split(" OR ").flat_map(|choice| choice.split('/'));
    choices.any(|choice| choice.split(" AND ").all(|name| ALLOWED_LICENCES.contains(&name.trim())))
}

#[test]
fn a_licence_expression_needs_one_allowed_choice() {
    assert!(is_allowed("ISC AND (GPL-3.0 OR MIT)") && is_allowed("GPL-3.0 / MIT"));
    assert!(!is_allowed("(MIT OR ISC) AND GPL-3.0") && !is_allowed(""));
}

#[test]
fn everything_in_the_program_has_a_permissive_licence() {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--edges=normal,build", "--prefix=none", "--format={p}|{l}|"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8(output.stdout).unwrap();
    // Our own packages are shown with their path.
    let foreign: BTreeSet<&str> = tree.lines().filter(|line| !line.contains(" (/")).collect();
    assert!(foreign.len() > 100, "{tree}");
    let refused = foreign.iter().filter(|line| !line.split('|').nth(1).is_some_and(is_allowed));
    report(refused.map(|line| format!("{line} has no licence of ALLOWED_LICENCES")).collect());
}

#[test]
fn every_dependency_is_a_published_crate_with_a_checksum() {
    let is_unverified =
        |package: &&str| package.contains("\nsource = ") && !package.contains("\nchecksum = ");
    report(LOCK_FILE.split("[[package]]").filter(is_unverified).map(str::to_owned).collect());
}

#[test]
fn pre_releases_are_pinned_exactly() {
    let is_loose = |text: &&str| {
        text.starts_with(|first: char| first.is_ascii_digit() || "^~>".contains(first))
            && text.contains('-')
    };
    let strings = MANIFEST.lines().flat_map(|line| line.split('"').skip(1).step_by(2));
    report(strings.filter(is_loose).map(|version| format!("write \"={version}\"")).collect());
}
