//! What a program does to the files below a directory, recorded by `strace`.
//!
//! Calls are in the order in which they took effect. A write counts from its end and a sync from
//! its beginning, so a sync covers only what was certainly written before it.

use std::cell::Cell;
use std::collections::HashMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::program;
use crate::wait::{SOON, eventually_blocking};

/// The system calls that are interpreted, or that must not occur on the recorded files.
const CALLS: &str = "trace=open,openat,creat,fcntl,dup,dup2,dup3,lseek,\
    mkdir,mkdirat,rename,renameat,renameat2,unlink,unlinkat,rmdir,\
    write,pwrite64,ftruncate,truncate,fallocate,fsync,fdatasync,sync,syncfs,\
    writev,pwritev,pwritev2,copy_file_range,sendfile,link,linkat,symlink,symlinkat";

/// One change of files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recorded {
    /// Since the Unix epoch.
    pub at: Duration,
    pub operation: Operation,
}

/// Paths are relative to the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Creates an empty file, unless it exists.
    Create(PathBuf),
    MakeDir(PathBuf),
    Write {
        path: PathBuf,
        offset: u64,
        bytes: Vec<u8>,
    },
    Resize(PathBuf, u64),
    /// Extends the file to at least this length.
    Reserve(PathBuf, u64),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
    Sync(PathBuf),
    SyncAll,
}

/// A command that runs the program under test and records it in `file`. The child process is the
/// program itself; strace exits after it.
pub fn command(file: &Path) -> Command {
    command_of(program::program(), file)
}

/// As [`command`], for another program.
pub fn command_of(traced: &Path, file: &Path) -> Command {
    let mut command = program::command(Path::new("strace"));
    command.args(["-D", "-f", "-q", "-ttt", "-y", "-xx", "-s", "16777216", "-e", CALLS, "-o"]);
    command.arg(file).arg(traced);
    command
}

/// The time by the clock of [`Recorded::at`].
pub fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970")
}

/// What process `pid` and its children did below `root`, once the process has ended.
///
/// # Panics
///
/// If something was done that this does not understand.
pub fn read(file: &Path, pid: u32, root: &Path) -> Vec<Recorded> {
    let text = eventually_blocking(SOON, "the recording ends", || {
        let text = std::fs::read_to_string(file).ok()?;
        let last = text.lines().rfind(|line| line.starts_with(&format!("{pid} ")))?;
        last.contains(" +++ ").then_some(text)
    });
    let mut reader = Reader { root, positions: HashMap::new(), begun: HashMap::new() };
    text.lines().flat_map(|line| reader.line(line)).collect()
}

struct Reader<'a> {
    root: &'a Path,
    /// The write offset of each file descriptor.
    positions: HashMap<u32, Rc<Cell<u64>>>,
    /// Calls that have begun, by thread.
    begun: HashMap<&'a str, &'a str>,
}

impl<'a> Reader<'a> {
    fn line(&mut self, line: &'a str) -> Vec<Recorded> {
        // The thread's number is padded.
        let words = line.split_once(' ').and_then(|(thread, rest)| {
            let (at, rest) = rest.trim_start().split_once(' ')?;
            Some((thread, at, rest))
        });
        let (thread, at, rest) = words.unwrap_or_else(|| panic!("not a line of strace's: {line}"));
        let at = Duration::from_secs_f64(at.parse().expect("a time in seconds"));
        let operations = if let Some(begun) = rest.strip_suffix("<unfinished ...>") {
            self.begun.insert(thread, begun.trim_end());
            let (name, arguments) = begun.split_once('(').expect("a call");
            self.sync(name, arguments.trim_end())
        } else if let Some(resumed) = rest.strip_prefix("<... ") {
            let (name, end) = resumed.split_once(" resumed>").expect("a resumed call");
            let begun = self.begun.remove(thread).expect("it had begun");
            let call = format!("{begun}{end}");
            if is_sync(name) { None } else { self.call(&call) }
        } else if rest.starts_with("---") || rest.starts_with("+++") {
            None
        } else {
            self.call(rest)
        };
        operations.into_iter().flatten().map(|operation| Recorded { at, operation }).collect()
    }

    fn call(&mut self, call: &str) -> Option<Vec<Operation>> {
        let (call, result) = call.rsplit_once(" = ").unwrap_or_else(|| panic!("no result: {call}"));
        let (name, arguments) = call.split_once('(').expect("a call");
        let arguments = arguments.trim_end().strip_suffix(')').expect("its end");
        // `?` marks a call in which the process was killed, so it may not have taken effect.
        if result.starts_with(['-', '?']) {
            return None;
        }
        if is_sync(name) {
            return self.sync(name, arguments);
        }
        let words: Vec<&str> = arguments.split(", ").collect();
        match name {
            "open" | "creat" | "openat" => self.open(name, &words, result),
            "dup" | "dup2" | "dup3" | "fcntl" => {
                let copied = name != "fcntl" || words[1].starts_with("F_DUPFD");
                if let Some(position) = self.positions.get(&number(words[0])).filter(|_| copied) {
                    self.positions.insert(number(result), position.clone());
                }
                None
            }
            "lseek" => {
                let position = result.parse().expect("a position");
                self.positions.entry(number(words[0])).or_default().set(position);
                None
            }
            "mkdir" => Some(vec![Operation::MakeDir(self.named(words[0])?)]),
            "mkdirat" => Some(vec![Operation::MakeDir(self.named_in(words[0], words[1])?)]),
            "unlink" | "rmdir" => Some(vec![Operation::Remove(self.named(words[0])?)]),
            "unlinkat" => Some(vec![Operation::Remove(self.named_in(words[0], words[1])?)]),
            "rename" => Some(vec![Operation::Rename(self.named(words[0])?, self.named(words[1])?)]),
            "write" | "pwrite64" => self.write(&words, result.parse().expect("a length")),
            "ftruncate" => {
                Some(vec![Operation::Resize(self.opened(words[0])?, words[1].parse().ok()?)])
            }
            "fallocate" => {
                let path = self.opened(words[0])?;
                assert_eq!(words[1], "0", "only a plain fallocate is known");
                let numbers = words[2..].iter().map(|word| word.parse::<u64>().expect("a number"));
                Some(vec![Operation::Reserve(path, numbers.sum())])
            }
            _ => {
                let paths = words.iter().filter_map(|word| self.opened(word).or(self.named(word)));
                let paths: Vec<_> = paths.collect();
                assert!(paths.is_empty(), "{name} of {paths:?} is not understood");
                None
            }
        }
    }

    fn open(&mut self, name: &str, words: &[&str], result: &str) -> Option<Vec<Operation>> {
        let (path, flags) = match name {
            "openat" => (self.named_in(words[0], words[1])?, words[2]),
            "open" => (self.named(words[0])?, words[1]),
            _ => (self.named(words[0])?, "O_CREAT|O_TRUNC"),
        };
        assert!(!flags.contains("O_APPEND"), "where {} is written is not known", path.display());
        self.positions.insert(number(result), Rc::default());
        let mut operations = Vec::new();
        if flags.contains("O_CREAT") {
            operations.push(Operation::Create(path.clone()));
        }
        if flags.contains("O_TRUNC") {
            operations.push(Operation::Resize(path, 0));
        }
        Some(operations)
    }

    fn write(&mut self, words: &[&str], length: usize) -> Option<Vec<Operation>> {
        let path = self.opened(words[0])?;
        let mut bytes = string(words[1]).expect("what is written");
        bytes.truncate(length);
        let offset = match words.get(3) {
            Some(offset) => offset.parse().expect("an offset"),
            None => {
                let position = self.positions.entry(number(words[0])).or_default();
                position.replace(position.get() + length as u64)
            }
        };
        Some(vec![Operation::Write { path, offset, bytes }])
    }

    fn sync(&self, name: &str, arguments: &str) -> Option<Vec<Operation>> {
        match name {
            "fsync" | "fdatasync" => Some(vec![Operation::Sync(self.opened(arguments)?)]),
            "sync" | "syncfs" => Some(vec![Operation::SyncAll]),
            _ => None,
        }
    }

    /// The path of a file descriptor, if it is of interest: `13<\x2f...>`.
    fn opened(&self, word: &str) -> Option<PathBuf> {
        let path = word.split_once('<')?.1.strip_suffix('>')?;
        self.below_root(PathBuf::from(OsString::from_vec(bytes(path)?)))
    }

    fn named(&self, word: &str) -> Option<PathBuf> {
        self.below_root(PathBuf::from(OsString::from_vec(string(word)?)))
    }

    fn named_in(&self, dir: &str, word: &str) -> Option<PathBuf> {
        let dir = dir.split_once('<').and_then(|(_, path)| bytes(path.strip_suffix('>')?));
        let name = OsString::from_vec(string(word)?);
        self.below_root(Path::new(&OsString::from_vec(dir?)).join(name))
    }

    /// The path relative to the root. Files that were removed while open are ignored.
    fn below_root(&self, path: PathBuf) -> Option<PathBuf> {
        let is_removed = path.as_os_str().as_encoded_bytes().ends_with(b" (deleted)");
        path.strip_prefix(self.root).ok().filter(|_| !is_removed).map(Path::to_owned)
    }
}

fn is_sync(name: &str) -> bool {
    ["fsync", "fdatasync", "sync", "syncfs"].contains(&name)
}

/// The number of a file descriptor.
fn number(word: &str) -> u32 {
    let digits = word.split('<').next().unwrap_or_default();
    // `AT_FDCWD` is printed by name.
    digits.parse().unwrap_or(u32::MAX)
}

/// `"\x2f\x74"`.
fn string(word: &str) -> Option<Vec<u8>> {
    bytes(word.strip_prefix('"')?.strip_suffix('"')?)
}

/// `\x2f\x74`.
fn bytes(text: &str) -> Option<Vec<u8>> {
    let pairs = text.as_bytes().chunks(4).map(|escaped| {
        let digits = std::str::from_utf8(escaped).ok()?.strip_prefix("\\x")?;
        u8::from_str_radix(digits, 16).ok()
    });
    pairs.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &str) -> String {
        text.bytes().map(|byte| format!("\\x{byte:02x}")).collect()
    }

    #[test]
    fn interleaved_calls_of_several_threads_are_parsed() {
        let (dir, file) = (hex("/d"), hex("/d/a"));
        let text = format!(
            "7  1.5 openat(AT_FDCWD<{cwd}>, \"{file}\", O_WRONLY|O_CREAT|O_CLOEXEC, 0666) = 3<{file}>\n\
             7  1.6 write(3<{file}>, \"{one}\", 2) = 2\n\
             7  1.7 write(3<{file}>, \"{one}\", 2 <unfinished ...>\n\
             8  1.8 fsync(3<{file}> <unfinished ...>\n\
             7  1.9 <... write resumed>) = 1\n\
             8  2.0 <... fsync resumed>) = 0\n\
             7  2.1 write(1<{cwd}>, \"{one}\", 2) = 2\n\
             7  2.2 unlink(\"{file}\") = -1 ENOENT (No such file or directory)\n\
             7  2.3 fsync(4<{dir}>)          = 0\n",
            cwd = hex("/elsewhere"),
            one = hex("ab"),
        );
        let mut reader =
            Reader { root: Path::new("/d"), positions: HashMap::new(), begun: HashMap::new() };
        let found: Vec<Operation> =
            text.lines().flat_map(|line| reader.line(line)).map(|it| it.operation).collect();
        let write = |offset, bytes: &[u8]| Operation::Write {
            path: "a".into(),
            offset,
            bytes: bytes.to_vec(),
        };
        assert_eq!(
            found,
            [
                Operation::Create("a".into()),
                write(0, b"ab"),
                Operation::Sync("a".into()),
                write(2, b"a"),
                Operation::Sync("".into()),
            ]
        );
    }
}
