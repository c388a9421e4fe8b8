//! For tests: the files in `tests/formats/golden/`, which are lines of a name and bytes in hexadecimal.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

pub type Lines = Vec<(String, Vec<u8>)>;

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/formats/golden").join(name)
}

/// The lines of `file`.
pub fn golden(file: &str) -> Lines {
    let text = std::fs::read_to_string(path(file)).expect("a golden file");
    let line = |line: &str| {
        let (name, digits) = line.split_once(' ').expect("a name and bytes");
        let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal");
        (name.to_owned(), (0..digits.len()).step_by(2).map(byte).collect())
    };
    text.lines().map(line).collect()
}

/// Asserts that `written` equals the recorded lines.
pub fn compare(file: &str, written: &Lines) {
    if std::env::var("HOLDFAST_GOLDEN").is_ok_and(|value| value == "record") {
        let mut text = String::new();
        for (name, bytes) in written {
            let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            writeln!(text, "{name} {digits}").expect("writing to a string");
        }
        std::fs::write(path(file), text).expect("written");
    }
    assert_eq!(&golden(file), written, "{file}");
}
