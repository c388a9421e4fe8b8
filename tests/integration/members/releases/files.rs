//! Packs a directory into a single file. Zeros at the end of a file are not stored.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// A file, with its path relative to the packed directory.
#[derive(Serialize, Deserialize)]
struct Packed {
    path: PathBuf,
    /// The length, including the zeros that `content` does not contain.
    length: u64,
    content: Vec<u8>,
}

/// Packs the files below `directory`.
pub fn pack(directory: &Path, into: &Path) {
    let mut files = Vec::new();
    collect(directory, directory, &mut files);
    files.sort_by(|a, b| a.path.cmp(&b.path));
    let bytes = bincode::serde::encode_to_vec(&files, bincode::config::standard()).unwrap();
    fs::write(into, zstd::encode_all(&bytes[..], 19).unwrap()).unwrap();
}

fn collect(directory: &Path, root: &Path, files: &mut Vec<Packed>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect(&path, root, files);
            continue;
        }
        let mut content = fs::read(&path).unwrap();
        let length = content.len() as u64;
        content.truncate(content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        files.push(Packed { path: path.strip_prefix(root).unwrap().to_owned(), length, content });
    }
}

/// Unpacks the files in `packed` to `directory`.
pub fn unpack(packed: &Path, directory: &Path) {
    let packed = fs::read(packed).unwrap();
    let bytes = zstd::decode_all(&packed[..]).unwrap();
    let (files, _): (Vec<Packed>, usize) =
        bincode::serde::decode_from_slice(&bytes, bincode::config::standard()).unwrap();
    for Packed { path, length, content } in files {
        let path = directory.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let mut file = File::create(path).unwrap();
        file.write_all(&content).unwrap();
        file.set_len(length).unwrap();
    }
}
