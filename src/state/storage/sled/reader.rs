//! Runs a read on another thread. That works ahead of a scan, and can be left behind if the engine never returns.

use std::io;
use std::panic::resume_unwind;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::thread;
use std::time::Duration;

pub(super) const READ_AHEAD_CHUNKS: usize = 4;

/// How long one chunk may take. The seconds are counted one by one, so a pause of the whole process is no silence.
const MAX_SILENT_SECONDS: u32 = 30;

/// Runs `read` on a thread, and passes what it sends to `receive` until that returns false. If this returns `InvalidData`
/// for a silence, the thread and its handle of the database stay until the process ends.
pub(super) fn supervise<C: Send + 'static, T: Send + 'static>(
    read: impl FnOnce(SyncSender<C>) -> io::Result<T> + Send + 'static,
    receive: impl FnMut(C) -> bool,
) -> io::Result<T> {
    supervise_for(read, receive, MAX_SILENT_SECONDS)
}

#[allow(clippy::disallowed_methods, reason = "a simulation has another engine")]
fn supervise_for<C: Send + 'static, T: Send + 'static>(
    read: impl FnOnce(SyncSender<C>) -> io::Result<T> + Send + 'static,
    mut receive: impl FnMut(C) -> bool,
    max_silent_seconds: u32,
) -> io::Result<T> {
    let (sender, chunks) = mpsc::sync_channel(READ_AHEAD_CHUNKS);
    let (is_running, ended) = mpsc::channel::<()>();
    let thread = thread::Builder::new().name("state-reader".to_owned()).spawn(move || {
        let _is_running = is_running;
        read(sender)
    })?;
    while next(&chunks, max_silent_seconds)?.is_some_and(&mut receive) {}
    // This stops a reader that has more to send.
    drop(chunks);
    next(&ended, max_silent_seconds)?;
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

/// `None` when the sender is gone.
fn next<T>(receiver: &mpsc::Receiver<T>, max_silent_seconds: u32) -> io::Result<Option<T>> {
    for _ in 0..max_silent_seconds {
        match receiver.recv_timeout(Duration::from_secs(1)) {
            Err(RecvTimeoutError::Timeout) => {}
            received => return Ok(received.ok()),
        }
    }
    let text = format!(
        "a read has not returned for {max_silent_seconds} s, so unless the disk hangs, its pages do not fit together"
    );
    Err(io::Error::new(io::ErrorKind::InvalidData, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_that_never_returns_is_reported_as_damage() {
        for continues in [true, false] {
            let (_release, released) = mpsc::channel::<()>();
            let read = move |chunks: SyncSender<()>| {
                chunks.send(()).expect("it is awaited");
                released.recv().map_err(io::Error::other)
            };
            let error = supervise_for(read, |()| continues, 1).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }
}
