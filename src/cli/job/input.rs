//! Gives a later attempt of `--once` the input of the first, or finds that it cannot.
//!
//! All attempts inherit the descriptors of this process, so what one has read is gone for the next. A job that finds its
//! input used up usually does nothing, and succeeds. No input is ever read here.
//!
//! The wrapper notes and compares the positions. The guard rewinds, because the job inherits its descriptors.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal, Seek, SeekFrom};
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::ioctl_fionread;
use serde::{Deserialize, Serialize};

/// Devices that no reader can use up.
const ENDLESS_DEVICES: [&str; 4] = ["/dev/null", "/dev/zero", "/dev/random", "/dev/urandom"];

/// The numbers that shells use: a script redirects up to 9, `{fd}<` counts up from 10, and bash's `<(...)` down from 63.
const SHELL_NUMBERS: RangeInclusive<RawFd> = 3..=63;
/// The paths by which bash and zsh pass `<(...)`.
const DESCRIPTOR_FOLDERS: [&str; 2] = ["/dev/fd/", "/proc/self/fd/"];

/// The descriptors from which a job can read, as they were before its first attempt.
pub struct Input(Vec<Source>);

struct Source {
    number: RawFd,
    /// Shares its position with the job's descriptor.
    file: File,
    mark: Mark,
}

enum Mark {
    Position(u64),
    /// A pipe or socket that receives nothing more, with the bytes that wait in it.
    Closed {
        unread_bytes: u64,
    },
    /// Data may arrive and be read without a trace.
    Open,
}

/// A file whose position has moved since the first attempt began.
#[derive(Debug, Serialize, Deserialize)]
pub struct Rewind {
    number: RawFd,
    position: u64,
}

/// A descriptor that may have less input now.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum UsedUp {
    #[error(
        "the standard input cannot be rewound, and may have delivered data: \
         redirect it from a file or from /dev/null, or put the whole pipeline into the job"
    )]
    StandardInput,
    #[error(
        "the input /dev/fd/{0} cannot be rewound, and may have delivered data: \
         use a file, produce the input within the job, or close it with {0}<&-"
    )]
    Other(RawFd),
}

impl Input {
    /// Notes the state of all descriptors that `command` inherits, except for its output and for leaked ones.
    pub fn mark(command: &[OsString]) -> Input {
        let named = named_descriptors(command);
        let entries = std::fs::read_dir("/dev/fd").into_iter().flatten().flatten();
        let numbers = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let others = numbers.filter(|number| *number > libc::STDERR_FILENO);
        let sources = [libc::STDIN_FILENO].into_iter().chain(others).filter_map(|number| {
            let file = duplicate_input(number)
                .filter(|it| number == libc::STDIN_FILENO || !is_output(it))?;
            let source = Source { number, mark: mark_of(&file)?, file };
            (!source.is_leaked(&named)).then_some(source)
        });
        Input(sources.collect())
    }

    /// Fails unless a further attempt can have all that input.
    pub fn check(&self) -> Result<(), UsedUp> {
        match self.0.iter().find(|source| !source.is_repeatable()).map(|source| source.number) {
            None => Ok(()),
            Some(libc::STDIN_FILENO) => Err(UsedUp::StandardInput),
            Some(number) => Err(UsedUp::Other(number)),
        }
    }

    /// What the next attempt needs.
    pub fn rewinds(&self) -> Vec<Rewind> {
        let moved = self.0.iter().filter_map(|Source { number, file, mark }| {
            let Mark::Position(position) = *mark else { return None };
            let has_moved = (&mut &*file).stream_position().ok() != Some(position);
            has_moved.then_some(Rewind { number: *number, position })
        });
        moved.collect()
    }
}

impl Source {
    /// Launchers such as the runners of CI leak open pipes and sockets. Nothing shows whether a job has read from those,
    /// so they count as input only where a user would put it.
    fn is_leaked(&self, named: &[RawFd]) -> bool {
        let is_socket = self.file.metadata().is_ok_and(|it| it.file_type().is_socket());
        let is_chosen = SHELL_NUMBERS.contains(&self.number) || named.contains(&self.number);
        let is_meant = self.number == libc::STDIN_FILENO || is_chosen && !is_socket;
        matches!(self.mark, Mark::Open) && !is_meant
    }

    fn is_repeatable(&self) -> bool {
        match self.mark {
            Mark::Position(_) => true,
            Mark::Closed { unread_bytes } => ioctl_fionread(&self.file) == Ok(unread_bytes),
            Mark::Open => false,
        }
    }
}

impl Rewind {
    /// Where the system allows it, this opens the file again. The caller's shell may be reading on from the position that
    /// it shares with the first attempt, and would otherwise repeat its lines.
    pub fn perform(&self) -> io::Result<()> {
        // SAFETY: the call takes only numbers.
        let flags = unsafe { libc::fcntl(self.number, libc::F_GETFL) };
        let mut options = File::options();
        options
            .read(true)
            .write(flags & libc::O_ACCMODE == libc::O_RDWR)
            .custom_flags(flags & libc::O_APPEND);
        if let Ok(own) = options.open(format!("/dev/fd/{}", self.number)) {
            // SAFETY: no value of this process owns the inherited descriptor. After a failure it stays as it is.
            unsafe { libc::dup2(own.as_raw_fd(), self.number) };
        }
        let mut file = duplicate_input(self.number).ok_or_else(io::Error::last_os_error)?;
        file.seek(SeekFrom::Start(self.position)).map(drop)
    }
}

/// The descriptors whose paths are in an argument of `command`, or in a variable.
fn named_descriptors(command: &[OsString]) -> Vec<RawFd> {
    let mut named = Vec::new();
    for word in command.iter().cloned().chain(std::env::vars_os().map(|(_, value)| value)) {
        let word = word.to_string_lossy();
        for rest in DESCRIPTOR_FOLDERS.iter().flat_map(|folder| word.split(folder).skip(1)) {
            let digits = rest.split(|it: char| !it.is_ascii_digit()).next();
            named.extend(digits.and_then(|it| it.parse::<RawFd>().ok()));
        }
    }
    named
}

/// Whether it is also the standard output or error, as after `exec 3>&1`.
fn is_output(file: &File) -> bool {
    let identity = |it: BorrowedFd<'_>| rustix::fs::fstat(it).ok().map(|it| (it.st_dev, it.st_ino));
    [identity(io::stdout().as_fd()), identity(io::stderr().as_fd())]
        .contains(&identity(file.as_fd()))
}

/// `None` unless a job inherits this descriptor, and can read from it.
fn duplicate_input(number: RawFd) -> Option<File> {
    // SAFETY: these calls take only numbers. For a closed descriptor they return -1, which has all bits set.
    let (own_flags, shared_flags) =
        unsafe { (libc::fcntl(number, libc::F_GETFD), libc::fcntl(number, libc::F_GETFL)) };
    if own_flags & libc::FD_CLOEXEC != 0 || shared_flags & libc::O_ACCMODE == libc::O_WRONLY {
        return None;
    }
    // SAFETY: this process has inherited the descriptor, because its own have that flag. It never closes those.
    let descriptor = unsafe { BorrowedFd::borrow_raw(number) };
    descriptor.try_clone_to_owned().ok().map(File::from)
}

/// `None` if no attempt can use it up.
fn mark_of(mut file: &File) -> Option<Mark> {
    let Ok(metadata) = file.metadata() else { return Some(Mark::Open) };
    let kind = metadata.file_type();
    if kind.is_file() || kind.is_block_device() {
        Some(file.stream_position().map_or(Mark::Open, Mark::Position))
    } else if kind.is_fifo() || kind.is_socket() {
        let unread_bytes = unread_bytes_if_closed(file);
        Some(unread_bytes.map_or(Mark::Open, |unread_bytes| Mark::Closed { unread_bytes }))
    } else if kind.is_char_device() {
        let is_same =
            |path: &&str| std::fs::metadata(path).is_ok_and(|it| it.rdev() == metadata.rdev());
        (!file.is_terminal() && !ENDLESS_DEVICES.iter().any(is_same)).then_some(Mark::Open)
    } else {
        None
    }
}

fn unread_bytes_if_closed(file: &File) -> Option<u64> {
    let mut polled = [PollFd::new(file, PollFlags::IN)];
    poll(&mut polled, Some(&Timespec::default())).ok()?;
    let (events, unread_bytes) = (polled[0].revents(), ioctl_fionread(file).ok()?);
    // A socket whose peer has only ended its sending is readable without any bytes.
    let is_at_end = events.contains(PollFlags::IN) && unread_bytes == 0;
    (events.contains(PollFlags::HUP) || is_at_end).then_some(unread_bytes)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::Shutdown;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    /// Whether a retry is allowed after an attempt that has read so many bytes.
    fn allows_retry(descriptor: impl Into<OwnedFd>, read_bytes: usize) -> bool {
        let mut file = File::from(descriptor.into());
        let Some(mark) = mark_of(&file) else { return true };
        file.read_exact(&mut vec![0; read_bytes]).expect("it has them");
        Source { number: 0, file, mark }.is_repeatable()
    }

    #[test]
    fn an_open_pipe_is_input_at_every_number_that_a_shell_chooses() {
        let is_leaked = |number| {
            let (reader, _writer) = std::io::pipe().expect("a pipe");
            Source { number, file: OwnedFd::from(reader).into(), mark: Mark::Open }.is_leaked(&[])
        };
        assert_eq!([3, 10, 63, 106].map(is_leaked), [false, false, false, true]);
    }

    #[test]
    fn a_stream_allows_a_retry_only_if_nothing_can_have_been_read() {
        for (data, is_closed, read_bytes, expected) in [
            ("", true, 0, true),
            ("", false, 0, false),
            ("data", true, 0, true),
            ("data", true, 1, false),
            ("data", false, 0, false),
        ] {
            let (reader, mut writer) = std::io::pipe().expect("a pipe");
            writer.write_all(data.as_bytes()).expect("it has room");
            let _open = (!is_closed).then_some(writer);
            assert_eq!(allows_retry(reader, read_bytes), expected, "{data:?} {is_closed}");
        }
        for is_ended in [false, true] {
            let (own, peer) = UnixStream::pair().expect("a socket");
            if is_ended {
                peer.shutdown(Shutdown::Write).expect("it is connected");
            }
            assert_eq!(allows_retry(own, 0), is_ended);
        }
        assert!(allows_retry(File::open("/dev/null").expect("it exists"), 0));
    }
}
