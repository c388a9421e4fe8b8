//! A password as the application gives it, and the format of its file.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use holdfast_common::secrets::{is_evident_path, shown_path};
use holdfast_common::text::decode;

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
    first_line(&bytes).map(str::to_owned).map_err(io::Error::other)
}

fn first_line(bytes: &[u8]) -> Result<&str, String> {
    let line = bytes.split(|byte| b"\r\n".contains(byte)).next().unwrap_or_default();
    if line.len() == MAX_BYTES {
        return Err("its first line is too long; check that this is the right file".to_owned());
    }
    match decode(line)? {
        "" => Err("its first line is empty; put the password there".to_owned()),
        password => Ok(password),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_password_is_the_first_line_in_utf8() {
        for form in ["sé cret", "sé cret\n", "\u{FEFF}sé cret\r\nsecond\r\n"] {
            assert_eq!(first_line(form.as_bytes()), Ok("sé cret"));
        }
        assert_eq!(first_line(b"secret\n\xFF\0"), Ok("secret"));
    }

    #[test]
    fn any_other_first_line_is_refused_with_its_cause() {
        for (content, cause) in [
            (&b""[..], "empty"),
            (b"\xEF\xBB\xBF\nhidden", "empty"),
            (&[b'h'; MAX_BYTES], "too long"),
            (b"hidden\xFF\n", "UTF-8"),
            (b"\xFF\xFEh\0i\0", "UTF-8"),
            (b"h\0i\0\n\0", "UTF-8"),
            (b"\0h\0i\0\n", "UTF-8"),
        ] {
            let error = first_line(content).unwrap_err();
            assert!(error.contains(cause) && !error.contains("hidden"), "{error}");
        }
    }
}
