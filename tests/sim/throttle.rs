//! Faults of the connections between members that the simulator lacks: limited bandwidth, and delayed requests or answers.
//!
//! They act on the side that has opened a connection. All hosts share the state, because they run on one thread.

use std::cell::Cell;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use turmoil::net::TcpStream;

use crate::client::now;

/// Connections take turns on a narrow link with this many bytes.
const PACKET_BYTES: usize = 1_400;

thread_local! {
    /// The member behind a narrow link, and the bytes per second that can be sent to it.
    static NARROW: Cell<Option<(IpAddr, u64)>> = const { Cell::new(None) };
    /// When that link has carried all that was written.
    static FREE_AT: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// The member that receives no answers, and until when.
    static DELAYED: Cell<Option<(IpAddr, Duration)>> = const { Cell::new(None) };
    /// The member that can send no requests, and until when.
    static MUTED: Cell<Option<(IpAddr, Duration)>> = const { Cell::new(None) };
    /// How many reads and writes were paused.
    static PAUSES: Cell<usize> = const { Cell::new(0) };
}

/// Whether a read or write was paused since the last call.
pub fn has_paused() -> bool {
    PAUSES.take() > 0
}

pub fn delay_requests_of(member: IpAddr, until: Duration) {
    MUTED.set(Some((member, until)));
}

pub fn limit_requests_to(member: Option<(IpAddr, u64)>) {
    NARROW.set(member);
}

pub fn delay_answers_to(member: IpAddr, until: Duration) {
    DELAYED.set(Some((member, until)));
}

/// A connection that a member has opened.
pub struct Throttled {
    stream: TcpStream,
    reading: Pause,
    writing: Pause,
}

impl Throttled {
    pub fn new(stream: TcpStream) -> Throttled {
        Throttled { stream, reading: Pause(None), writing: Pause(None) }
    }
}

struct Pause(Option<Pin<Box<Sleep>>>);

impl Pause {
    fn until(at: Duration) -> Pause {
        PAUSES.set(PAUSES.get() + usize::from(at > now()));
        Pause((at > now()).then(|| Box::pin(tokio::time::sleep(at - now()))))
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.0.as_mut().map_or(Poll::Ready(()), |sleep| sleep.poll_unpin(context))
    }
}

impl AsyncRead for Throttled {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some((member, until)) = DELAYED.get()
            && member == self.stream.local_addr()?.ip()
        {
            self.reading = Pause::until(until);
            ready!(self.reading.poll(context));
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Throttled {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some((member, until)) = MUTED.get()
            && member == self.stream.local_addr()?.ip()
        {
            self.writing = Pause::until(until);
            ready!(self.writing.poll(context));
        }
        let target = self.stream.peer_addr()?.ip();
        let Some((_, bytes_per_second)) = NARROW.get().filter(|(member, _)| *member == target)
        else {
            return Pin::new(&mut self.stream).poll_write(context, bytes);
        };
        ready!(self.writing.poll(context));
        let packet = &bytes[..bytes.len().min(PACKET_BYTES)];
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, packet))?;
        let takes = Duration::from_secs_f64(written as f64 / bytes_per_second as f64);
        FREE_AT.set(FREE_AT.get().max(now()) + takes);
        self.writing = Pause::until(FREE_AT.get());
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
