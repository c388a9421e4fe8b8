//! Coalesces many HTTP/2 frames into one write.
//!
//! The HTTP/2 library copies small frames into a buffer of 16 KiB, and flushes when that buffer is full or a
//! large frame follows. So a watch event or a read value may cost three system calls. When the library has
//! nothing more to send, it flushes once more. So [`CoalescedWrites`] skips a flush if another is likely to follow.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite};

/// Buffered bytes are written before they exceed this limit.
const MAX_BYTES: usize = 64 << 10;

/// A write of this size means that the library's buffer was full.
const FULL_BYTES: usize = 15_000;

/// An idle connection keeps a buffer of at most this size.
const MAX_IDLE_BUFFER_BYTES: usize = 1 << 10;

/// A connection that writes on the last flush, or when its buffer is full.
pub struct CoalescedWrites<S> {
    stream: S,
    buffer: Vec<u8>,
    /// How many bytes of the buffer are written.
    written: usize,
    /// The number of writes since the last flush, and whether one of them filled the library's buffer.
    writes: usize,
    was_full: bool,
    /// So many writes are flushed at once.
    max_prompt_writes: usize,
}

impl<S> CoalescedWrites<S> {
    pub fn new(stream: S) -> CoalescedWrites<S> {
        CoalescedWrites {
            stream,
            buffer: Vec::new(),
            written: 0,
            writes: 0,
            was_full: false,
            max_prompt_writes: 1,
        }
    }

    /// For a client. hyper flushes the head of a request before it gets to the body, so even one write has a successor.
    pub fn of_requests(stream: S) -> CoalescedWrites<S> {
        CoalescedWrites { max_prompt_writes: 0, ..CoalescedWrites::new(stream) }
    }
}

impl<S: AsyncWrite + Unpin> CoalescedWrites<S> {
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.buffer.len() {
            let rest = &self.buffer[self.written..];
            match ready!(Pin::new(&mut self.stream).poll_write(context, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => self.written += bytes,
            }
        }
        self.written = 0;
        self.buffer.clear();
        if self.buffer.capacity() > MAX_IDLE_BUFFER_BYTES {
            self.buffer = Vec::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescedWrites<S> {
    holdfast_base::delegate_to_stream!(AsyncRead);
}

// `is_write_vectored` stays false, its default. Then the library copies all frames below 1 KiB into its buffer,
// otherwise only those below 256 bytes.
impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescedWrites<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.buffer.len() + bytes.len() > MAX_BYTES {
            ready!(this.poll_drain(context))?;
        }
        this.writes += 1;
        this.was_full |= bytes.len() >= FULL_BYTES;
        let bytes = &bytes[..bytes.len().min(MAX_BYTES)];
        this.buffer.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let expects_more = this.was_full || this.writes > this.max_prompt_writes;
        (this.writes, this.was_full) = (0, false);
        if expects_more {
            // If no more data follows, the connection's task flushes again on its next run.
            context.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        ready!(this.poll_drain(context))?;
        Pin::new(&mut this.stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_drain(context))?;
        Pin::new(&mut this.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    /// Accepts all bytes, or 100 at a time, and records each write.
    #[derive(Default)]
    struct Wire {
        writes: Vec<Vec<u8>>,
        is_slow: bool,
    }

    impl AsyncWrite for Wire {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            let taken = if self.is_slow { bytes.len().min(100) } else { bytes.len() };
            self.writes.push(bytes[..taken].to_vec());
            Poll::Ready(Ok(taken))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// Writes pieces of these sizes, with a flush after each list. Returns the sizes of the resulting writes.
    async fn writes(flushes: &[&[usize]]) -> Vec<usize> {
        let mut gathered = CoalescedWrites::new(Wire::default());
        for pieces in flushes {
            for piece in *pieces {
                gathered.write_all(&vec![7; *piece]).await.unwrap();
            }
            gathered.flush().await.unwrap();
        }
        gathered.stream.writes.iter().map(Vec::len).collect()
    }

    #[tokio::test]
    async fn consecutive_writes_are_coalesced() {
        assert_eq!(writes(&[&[300]]).await, [300]);
        // A long frame, and the end of the call.
        assert_eq!(writes(&[&[1_033, 4_000], &[40]]).await, [5_073]);
        // The library's buffer was full twice, and the empty flush shows that no more data follows.
        assert_eq!(writes(&[&[16_000], &[16_000], &[]]).await, [32_000]);
        assert_eq!(writes(&[&[16_000], &[16_000]]).await, [0; 0], "until it is polled again");
    }

    #[tokio::test]
    async fn bytes_arrive_in_order_and_the_buffer_stays_small() {
        let mut gathered = CoalescedWrites::new(Wire { is_slow: true, ..Wire::default() });
        let sent: Vec<u8> = (0..500_000_u32).map(|number| (number % 251) as u8).collect();
        for piece in sent.chunks(7_001) {
            gathered.write_all(piece).await.unwrap();
            assert!(gathered.buffer.len() <= MAX_BYTES);
        }
        gathered.shutdown().await.unwrap();
        assert!(gathered.stream.writes.concat() == sent);
        assert!(gathered.buffer.capacity() <= MAX_IDLE_BUFFER_BYTES);
    }
}
