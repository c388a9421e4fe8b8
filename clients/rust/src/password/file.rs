//! A password as the application gives it, and the format of its file.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use crate::internal::secrets::{is_evident_path, shown_path};

/// Only so much of a file is read, because a wrong path may lead to a huge one. A member uses 72 bytes.
const MAX_BYTES: usize = 64 << 10;
/// These name open descriptors, whose numbers may later belong to other files.
const DESCRIPTORS: [&str; 3] = ["/dev/stdin", "/dev/fd", "/proc"];

/// A password, and where it comes from. Its debug output is hidden.
#[derive(Clone, PartialEq, Eq)]
pub struct Password {
    /// As it was first given or read.
    pub text: String,
    pub(super) is_from_file: bool,
    /// The absolute path of its file, if that can be read again.
    pub(super) path: Option<PathBuf>,
}

impl Password {
    /// Reads the first line of a file. The error names the file, unless its path may be the password itself.
    pub fn from_file(path: &Path) -> Result<Password, String> {
        let explain = |error| match is_evident_path(path) {
            true => format!("{}: {error}", path.display()),
            false => format!("{}: {error}; it should have the password", shown_path(path)),
        };
        // Links stay in the path, because a secret store may replace them.
        let absolute = std::path::absolute(path).map_err(explain)?;
        let is_lasting = path.is_file() && !DESCRIPTORS.iter().any(|it| absolute.starts_with(it));
        let text = read(path).map_err(explain)?;
        Ok(Password { text, is_from_file: true, path: is_lasting.then_some(absolute) })
    }
}

impl From<String> for Password {
    fn from(text: String) -> Password {
        Password { text, is_from_file: false, path: None }
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Password").field("path", &self.path).finish_non_exhaustive()
    }
}

/// The first line, without its line break.
pub(super) fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_BYTES as u64).read_to_end(&mut bytes)?;
    let (text, is_valid) = valid_start(&bytes);
    let text = text.strip_prefix('\u{FEFF}').unwrap_or(&text);
    let line = text.split(['\r', '\n']).next().unwrap_or_default();
    let has_end = line.len() < text.len();
    let problem = if !has_end && bytes.len() == MAX_BYTES {
        "its first line is too long; check that this is the right file"
    } else if !has_end && !is_valid {
        "its first line is not text; save the file in UTF-8"
    } else if line.is_empty() {
        "its first line is empty; put the password there"
    } else {
        return Ok(line.to_owned());
    };
    Err(io::Error::other(problem))
}

/// Decodes UTF-8 or UTF-16, because editors save both, up to the first fault. Also returns whether there was none.
fn valid_start(bytes: &[u8]) -> (String, bool) {
    let unit: fn([u8; 2]) -> u16 = match bytes {
        [0xFF, 0xFE, ..] | [1..=255, 0, ..] => u16::from_le_bytes,
        [0xFE, 0xFF, ..] | [0, 1..=255, ..] => u16::from_be_bytes,
        _ => {
            let text = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
            return (text.to_owned(), text.len() == bytes.len());
        }
    };
    let units = bytes.chunks_exact(2).map(|pair| unit([pair[0], pair[1]]));
    let text: String = char::decode_utf16(units).map_while(Result::ok).collect();
    let is_valid = 2 * text.encode_utf16().count() == bytes.len();
    (text, is_valid)
}
