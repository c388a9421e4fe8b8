//! Opens a snapshot that is compressed or comes through a pipe, as a temporary file without a name.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::AsFd;
use std::path::Path;

use super::scratch::ScratchDir;

/// Far above any state that fits into memory.
const MAX_UNPACKED_BYTES: u64 = 1 << 40;
/// Where the magic of a tar file ends.
const HEAD_BYTES: u64 = 262;

/// The file at `path`, or standard input for `-`.
pub(super) fn open(path: &Path) -> io::Result<File> {
    let is_input = path == Path::new("-") && !path.exists();
    let mut file =
        if is_input { io::stdin().as_fd().try_clone_to_owned()?.into() } else { File::open(path)? };
    let head = read_head(&file)?;
    let whole = head.chain(&file);
    match head[..] {
        [0x1f, 0x8b, ..] => copy(flate2::read::MultiGzDecoder::new(whole), "gzip"),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => copy(zstd::Decoder::new(whole)?, "zstd"),
        _ if !file.metadata()?.is_file() => copy(whole, "the pipe"),
        _ => file.rewind().map(|()| file),
    }
}

fn read_head(source: impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    source.take(HEAD_BYTES).read_to_end(&mut head)?;
    let format = match head[..] {
        [0xfd, b'7', b'z', b'X', b'Z', ..] => "xz",
        [b'B', b'Z', b'h', ..] => "bzip2",
        [b'P', b'K', 3, 4, ..] => "zip",
        [.., b'u', b's', b't', b'a', b'r'] => "tar",
        _ => return Ok(head),
    };
    Err(io::Error::other(format!("it is compressed with {format}; unpack it first")))
}

fn copy(mut source: impl Read, origin: &str) -> io::Result<File> {
    let scratch = ScratchDir::temporary()?;
    let mut file = File::create_new(scratch.draft())?;
    let copied = read_head(&mut source).and_then(|head| {
        // This keeps an endless source of other data from filling the disk. The caller names the fault.
        let is_snapshot = head.starts_with(&super::format::MAGIC[..])
            || head.get(16..20) == Some(&[0xed, 0xda, 0x0c, 0xed]);
        io::copy(
            &mut head.chain(source.take(if is_snapshot { MAX_UNPACKED_BYTES } else { 0 })),
            &mut file,
        )
    });
    copied.map_err(|error| {
        io::Error::new(error.kind(), format!("cannot copy it from {origin} to TMPDIR: {error}"))
    })?;
    file.rewind().map(|()| file)
}
