//! Checks the versions and features of dependencies. `deny.toml` has the rules on their licences and origin.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use crate::{CRATES, report};

const MANIFEST: &str = include_str!("../../Cargo.toml");

/// The strings in the text of a manifest.
fn strings(text: &str) -> impl Iterator<Item = &str> {
    text.lines().flat_map(|line| line.split('"').skip(1).step_by(2))
}

/// The folders of the workspace's members.
fn members() -> impl Iterator<Item = &'static str> {
    let list = MANIFEST.split_once("\nmembers = [").unwrap().1;
    strings(list.split_once(']').unwrap().0)
}

fn cargo(arguments: &[&str]) -> String {
    let mut cargo = Command::new(env!("CARGO"));
    let output = cargo.args(arguments).current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Each library that cargo reaches from `package` over these kinds of dependencies, with its features.
fn libraries(package: &str, edges: &str) -> BTreeSet<String> {
    // Without a target, the tree confuses the libraries of build scripts with those of the program.
    let version = cargo(&["-vV"]);
    let host = version.lines().find_map(|line| line.strip_prefix("host: ")).unwrap();
    let format = "--format={p} {f}";
    let tree = ["tree", "--frozen", "--prefix=none", format, "--target", host, "-e", edges];
    let tree = cargo(&[&tree[..], &["--color=never", "--package", package]].concat());
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

/// The name of the package in this folder of `src/`.
fn package(folder: &str) -> String {
    format!("holdfast-{}", folder.replace('_', "-"))
}

#[test]
fn each_crate_uses_only_those_below_it() {
    let mut listed: Vec<String> = CRATES.iter().map(|name| format!("src/{name}")).collect();
    listed.sort();
    let mut members: Vec<&str> = members().filter(|it| it.starts_with("src/")).collect();
    members.sort_unstable();
    assert_eq!(members, listed, "add a new crate to CRATES in tests/tidy/main.rs");

    for (level, name) in CRATES.iter().enumerate() {
        let used = libraries(&package(name), "normal,build");
        let above = CRATES[level + 1..].iter().map(|it| package(it));
        // The library for Rust lies above the whole server.
        let above = above.chain(["holdfast-client".to_owned()]);
        let wrong = above.filter(|it| used.iter().any(|line| line.starts_with(&format!("{it} "))));
        report(wrong.map(|it| format!("{name} uses {it}, which does not lie below it")).collect());
    }
}

#[test]
fn cargo_test_builds_the_libraries_as_cargo_run_does() {
    let (run, test) =
        (libraries("holdfast", "normal,build"), libraries("holdfast", "normal,build,dev"));
    assert!(run.len() > 100, "{run:?}");
    let advice = "the tests add a feature, so it is built twice: add that to [dependencies]";
    report(run.difference(&test).map(|library| format!("{library}: {advice}")).collect());
}

#[test]
fn the_tests_of_one_crate_use_the_libraries_that_cargo_test_has_built() {
    let built = libraries("holdfast", "normal,build,dev");
    let advice = "has other features: add the library that enables them to tests/support/features";
    // The first also belongs to the Rust library, so it cannot depend on a crate of the tests.
    for name in &CRATES[1..] {
        let own = libraries(&package(name), "normal,build,dev");
        let other = own.difference(&built).filter(|it| !it.starts_with("holdfast-features "));
        report(other.map(|library| format!("in {name}, {library} {advice}")).collect());
    }
}

#[test]
fn pre_releases_are_pinned_exactly() {
    let is_loose = |text: &&str| {
        text.starts_with(|first: char| first.is_ascii_digit() || "^~>".contains(first))
            && text.contains('-')
    };
    for member in members().chain(["."]) {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(member).join("Cargo.toml");
        let manifest = std::fs::read_to_string(path).unwrap();
        let loose = strings(&manifest).filter(is_loose);
        report(loose.map(|version| format!("{member}: write \"={version}\"")).collect());
    }
}
