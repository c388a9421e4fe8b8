//! Sends the head of a call together with its body.
//!
//! hyper starts on a body only after the connection's task has taken the head, which that task then writes at once. The
//! second packet costs both sides a system call. So the task yields once before it writes a head, and never sleeps.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::dial::Io;

/// Where a frame of HTTP/2 has its type, and the type of a head.
const TYPE_OFFSET: usize = 3;
const HEADERS: u8 = 1;

pub(crate) struct WholeCalls {
    stream: Box<dyn Io>,
    has_yielded: bool,
}

impl WholeCalls {
    pub fn wrap(stream: Box<dyn Io>) -> Box<dyn Io> {
        Box::new(WholeCalls { stream, has_yielded: false })
    }

    /// A write may also begin inside a frame. Its bytes then cause a needless yield at worst.
    fn poll_turn(&mut self, context: &Context<'_>, bytes: &[u8]) -> Poll<()> {
        self.has_yielded = !self.has_yielded && bytes.get(TYPE_OFFSET) == Some(&HEADERS);
        if self.has_yielded {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    }
}

impl AsyncRead for WholeCalls {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for WholeCalls {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_turn(context, bytes));
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_turn(context, slices.first().map_or(&[], |it| it)));
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn only_a_head_waits_and_only_for_one_turn() {
        let (head, data) = ([0, 0, 0, HEADERS], [0, 0, 0, 0]);
        let (near, mut far) = duplex(100);
        let mut near = WholeCalls::wrap(Box::new(near));
        assert!(near.write_all(&data).now_or_never().is_some());
        for _ in 0..2 {
            assert!(near.write_all(&head).now_or_never().is_none());
            assert!(near.write_all(&head).now_or_never().is_some());
        }
        // The yield wakes its own task.
        near.write_all(&head).await.unwrap();
        drop(near);
        let mut received = Vec::new();
        far.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, [data, head, head, head].concat());
    }
}
