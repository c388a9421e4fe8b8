//! Closes a connection on which no bytes arrive.
//!
//! HTTP/2's own check waits for the answer to a ping. On a slow link the ping queues behind a large message, and the
//! check would close a connection that works. Here any byte counts, such as a [receipt](super::receipts). On an idle
//! connection the answers to the pings are those bytes. Only the peer's own pings do not count, because it also sends
//! them when it receives nothing.

use std::io::{self};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// A ping is sent after this time without a message from the peer.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(2);
/// The connection is closed if nothing arrives for this time after a ping is due.
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// The header of an HTTP/2 ping that is not an answer, and the length of the whole frame.
const PING_HEADER: [u8; 9] = [0, 0, 8, 6, 0, 0, 0, 0, 0];
const PING_BYTES: usize = 17;

pub(super) struct SilenceLimit<S> {
    stream: S,
    last_read_at: Instant,
    /// The timeout starts when this process notices that a ping is due, so its own pause does not close the connection.
    is_ping_due: bool,
    check: Pin<Box<Sleep>>,
}

impl<S> SilenceLimit<S> {
    pub fn new(stream: S) -> SilenceLimit<S> {
        let check = Box::pin(tokio::time::sleep(PING_INTERVAL));
        SilenceLimit { stream, last_read_at: Instant::now(), is_ping_due: false, check }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SilenceLimit<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        if let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(context, buffer) {
            let bytes = &buffer.filled()[before..];
            if bytes.len() == PING_BYTES && bytes.starts_with(&PING_HEADER) {
                return Poll::Ready(read);
            }
            self.last_read_at = Instant::now();
            if std::mem::take(&mut self.is_ping_due) {
                self.check.as_mut().reset(Instant::now() + PING_INTERVAL);
            }
            return Poll::Ready(read);
        }
        loop {
            ready!(self.check.poll_unpin(context));
            if self.is_ping_due {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            let (now, ping_at) = (Instant::now(), self.last_read_at + PING_INTERVAL);
            self.is_ping_due = now >= ping_at;
            let next = if self.is_ping_due { now + PING_TIMEOUT } else { ping_at };
            self.check.as_mut().reset(next);
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SilenceLimit<S> {
    holdfast_base::delegate_to_stream!(AsyncWrite);
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_lasts_while_bytes_arrive_and_ends_soon_after() {
        let (near, mut far) = tokio::io::duplex(64);
        let (mut near, began) = (SilenceLimit::new(near), Instant::now());
        let write = async {
            for pause_ms in [100, 4_900, 1_000, 2_100, 4_900] {
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
                far.write_all(b"x").await.unwrap();
            }
            tokio::time::sleep(Duration::from_secs(4)).await;
            far.write_all(&[&PING_HEADER[..], &[7; 8]].concat()).await.unwrap();
        };
        let mut bytes = Vec::new();
        let (read, ()) = tokio::join!(near.read_to_end(&mut bytes), write);
        assert_eq!(
            (read.unwrap_err().kind(), bytes.len()),
            (io::ErrorKind::TimedOut, 5 + PING_BYTES)
        );
        assert_eq!(began.elapsed(), Duration::from_secs(13) + PING_INTERVAL + PING_TIMEOUT);
    }
}
