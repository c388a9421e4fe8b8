//! Asks the operator whether a restore may replace data that has served.
//!
//! A terminal does not prove that a person is present: containers and `ssh -t` have one too. So only the word `yes` counts,
//! and only if it is typed after the question.

use std::fmt::Display;
use std::io::{self, IsTerminal};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Without a limit, a start script with a terminal would hang instead of failing.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether the operator agrees to replace the data, which `found` describes. False at once if nobody can be asked.
pub fn is_given(found: impl Display) -> io::Result<bool> {
    if !can_ask() {
        return Ok(false);
    }
    // SAFETY: it takes no pointers.
    if unsafe { libc::tcflush(libc::STDIN_FILENO, libc::TCIFLUSH) } != 0 {
        return Err(io::Error::last_os_error());
    }
    eprint!(
        "holdfast: {found}.\nA restore sets it aside, and the new cluster lacks all changes since the backup. \
         Type yes to replace it: "
    );
    let (stdin, mut line) = (io::stdin(), [0; 64]);
    let timeout = Timespec::try_from(ANSWER_TIMEOUT).expect("a minute fits");
    let length = match poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&timeout))? {
        0 => 0,
        _ => rustix::io::read(&stdin, &mut line)?,
    };
    if !line[..length].ends_with(b"\n") {
        eprintln!();
    }
    Ok(line[..length].trim_ascii().eq_ignore_ascii_case(b"yes"))
}

/// A job in the background would be suspended if it used its terminal.
fn can_ask() -> bool {
    // SAFETY: neither takes a pointer.
    let (foreground, own) = unsafe { (libc::tcgetpgrp(libc::STDIN_FILENO), libc::getpgrp()) };
    let is_in_background = foreground > 0 && foreground != own;
    io::stdin().is_terminal() && io::stderr().is_terminal() && !is_in_background
}
