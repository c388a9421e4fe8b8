//! Lists the project's own files. What tools and users leave in a checkout must not change a test's result.
//!
//! A source archive has no Git, so this reads the files `.gitignore` itself. It knows the forms that they use: a name with
//! at most one `*`, which a leading slash confines to the folder of that file.

use std::fs;
use std::path::{Path, PathBuf};

/// Adds all files below `folder`, which is in the repository, that are neither hidden nor ignored by Git.
pub fn collect_files(folder: &Path, found: &mut Vec<PathBuf>) {
    collect(Path::new(env!("CARGO_MANIFEST_DIR")), folder, found);
}

fn collect(root: &Path, folder: &Path, found: &mut Vec<PathBuf>) {
    let patterns = ignored_names(root, folder);
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || patterns.iter().any(|pattern| matches(pattern, &name)) {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            collect(root, &entry.path(), found);
        } else {
            found.push(entry.path());
        }
    }
}

/// The patterns that apply to the names in `folder`.
fn ignored_names(root: &Path, folder: &Path) -> Vec<String> {
    let mut patterns = Vec::new();
    for above in folder.ancestors().take_while(|above| above.starts_with(root)) {
        let file = above.join(".gitignore");
        if file.exists() {
            let text = fs::read_to_string(file).unwrap();
            let lines = text.lines().filter(|line| above == folder || !line.starts_with('/'));
            patterns.extend(lines.map(|line| line.trim_matches('/').to_owned()));
        }
    }
    patterns
}

fn matches(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => name == pattern,
    }
}

#[test]
fn files_that_git_ignores_are_not_checked() {
    let checkout = tempfile::tempdir().unwrap();
    let root = checkout.path();
    let own = ["node/README.md", "node/src/modules/a.md", "trial/a.md"];
    let foreign = ["node/modules/a.md", "node/src/a.data/a.md", ".venv/a.md", "venv/lib/a.md"];
    for file in own.iter().chain(&foreign).map(|file| root.join("clients").join(file)) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }
    fs::write(root.join(".gitignore"), "*.data/\n/trial/\n").unwrap();
    fs::write(root.join("clients/node/.gitignore"), "/modules/\n").unwrap();
    fs::write(root.join("clients/venv/.gitignore"), "*\n").unwrap();

    let mut found = Vec::new();
    collect(root, &root.join("clients"), &mut found);
    found.sort();
    assert_eq!(found, own.map(|file| root.join("clients").join(file)));
}
