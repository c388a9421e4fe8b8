//! Starts the command as a shell would, in its own process group.

use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{Access, access};
use rustix::process::Pid;

use super::signals;

/// How much of a file shows whether it is text.
const HEAD_BYTES: usize = 128;

/// Starts `words` with the environment of this process, which must have one thread. The command blocks the signals
/// in `mask`, and ignores those that were ignored when the wrapper started. Its process then calls `prepare`.
pub fn spawn(
    words: &[OsString],
    mask: libc::sigset_t,
    prepare: impl Fn() -> io::Result<()> + Send + Sync + 'static,
) -> io::Result<Pid> {
    let (program, arguments) = words.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let c_string = |word: &OsStr| CString::new(word.as_bytes()).map_err(io::Error::from);
    // `execvp` gives a file that the kernel cannot run to the shell. That is right only for a script without `#!`.
    let binary = find(program)
        .filter(|path| is_binary(path))
        .map(|path| c_string(path.as_os_str()))
        .transpose()?;
    let c_words = words.iter().map(|word| c_string(word)).collect::<io::Result<Vec<_>>>()?;
    let before_exec = move || {
        signals::ALL.for_each(|signal| signals::set_ignored(signal, signals::was_ignored(signal)));
        prepare()?;
        signals::set_blocked(&mask);
        let Some(binary) = &binary else { return Ok(()) };
        let pointers = c_words.iter().map(|word| word.as_ptr()).chain([std::ptr::null()]);
        // SAFETY: all strings end with a zero byte, and their list with a null pointer.
        unsafe { libc::execv(binary.as_ptr(), pointers.collect::<Vec<_>>().as_ptr()) };
        Err(io::Error::last_os_error())
    };
    let mut command = Command::new(program);
    // SAFETY: the parent has one thread, so the child may do anything, also allocate.
    unsafe { command.args(arguments).process_group(0).pre_exec(before_exec) };
    Ok(Pid::from_child(&command.spawn()?))
}

/// The file that `program` names.
fn find(program: &OsStr) -> Option<PathBuf> {
    if program.as_bytes().contains(&b'/') {
        return Some(program.into());
    }
    let folders = std::env::var_os("PATH")?;
    let mut paths = std::env::split_paths(&folders).map(|folder| folder.join(program));
    paths.find(|path| path.is_file() && access(path, Access::EXEC_OK).is_ok())
}

/// Whether the first line has a zero byte, which is also how shells decide.
fn is_binary(path: &Path) -> bool {
    let mut head = [0; HEAD_BYTES];
    // Opening a pipe would block. If the file cannot be read, the attempt to run it reports why.
    let file = path.is_file().then(|| File::open(path).ok()).flatten();
    let length = file.and_then(|mut file| file.read(&mut head).ok()).unwrap_or(0);
    head[..length].iter().take_while(|byte| **byte != b'\n').any(|byte| *byte == 0)
}
