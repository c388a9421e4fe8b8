//! Reads a database on another thread. That decompresses ahead of a scan, and can be left behind if sled never returns.

use std::io;
use std::mem;
use std::panic::resume_unwind;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::thread;
use std::time::Duration;

use ::sled::Db;

/// A scan reads ahead by `READ_AHEAD_CHUNKS` chunks, each of which ends at one of these limits.
pub(super) const CHUNK_PAIRS: usize = 32;
const CHUNK_BYTES: usize = 1 << 20;
pub(super) const READ_AHEAD_CHUNKS: usize = 4;

/// How long one chunk may take. The seconds are counted one by one, so a pause of the whole process is no silence.
const MAX_SILENT_SECONDS: u32 = 30;

pub(super) fn get<const LEAF_FANOUT: usize>(
    db: &Db<LEAF_FANOUT>,
    key: &[u8],
) -> io::Result<Option<Vec<u8>>> {
    let (db, key) = (db.clone(), key.to_vec());
    let read = move |_: SyncSender<()>| Ok(db.get(key)?.map(|value| value.to_vec()));
    supervise(read, |()| true, MAX_SILENT_SECONDS)
}

/// The smallest key from `from` on.
pub(super) fn first_key<const LEAF_FANOUT: usize>(
    db: &Db<LEAF_FANOUT>,
    from: &[u8],
) -> io::Result<Option<Vec<u8>>> {
    let (db, from) = (db.clone(), from.to_vec());
    let read = move |_: SyncSender<()>| {
        Ok(db.range(from..).next().transpose()?.map(|(key, _)| key.to_vec()))
    };
    supervise(read, |()| true, MAX_SILENT_SECONDS)
}

/// Implements [`Engine::scan`](super::Engine::scan) for the keys from `from` on.
pub(super) fn scan<const LEAF_FANOUT: usize>(
    db: &Db<LEAF_FANOUT>,
    prefix: &[u8],
    from: &[u8],
    visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
) -> io::Result<()> {
    let (db, prefix, from) = (db.clone(), prefix.to_vec(), from.to_vec());
    let read = move |chunks: SyncSender<Vec<_>>| {
        let (mut chunk, mut chunk_bytes) = (Vec::new(), 0);
        for pair in db.range(from..) {
            let (key, value) = pair?;
            if !key.starts_with(&prefix) {
                break;
            }
            chunk_bytes += key.len() + value.len();
            chunk.push((key, value));
            if chunk.len() == CHUNK_PAIRS || chunk_bytes >= CHUNK_BYTES {
                chunk_bytes = 0;
                // This fails if the visitor has stopped early.
                if chunks.send(mem::take(&mut chunk)).is_err() {
                    return Ok(());
                }
            }
        }
        _ = chunks.send(chunk);
        Ok(())
    };
    supervise(read, |chunk| chunk.iter().all(|(key, value)| visit(key, value)), MAX_SILENT_SECONDS)
}

/// Runs `read` on a thread, and passes what it sends to `receive` until that returns false. If this returns `InvalidData`
/// for a silence, the thread and its handle of the database stay until the process ends.
#[allow(clippy::disallowed_methods, reason = "a simulation has another engine")]
fn supervise<C: Send + 'static, T: Send + 'static>(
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
            let error = supervise(read, |()| continues, 1).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }
}
