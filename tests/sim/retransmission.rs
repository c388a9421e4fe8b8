//! Ends the connections that a client had while it was cut off.
//!
//! The simulator never sends a lost packet again, so they would stay silent for ever. A real kernel retransmits, and the
//! connection then continues or is reset. The library relies on that when it gives each attempt a minute.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, MaybeDone, maybe_done};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::CancellationToken;
use turmoil::net::TcpStream;

use crate::member;

/// The pause between retransmissions doubles, so it is about this long after a fault of a few seconds.
const RETRANSMISSION_DELAY: Duration = Duration::from_secs(3);

thread_local! {
    /// By client: cancelled when its next isolation ends.
    static REPAIRS: RefCell<BTreeMap<IpAddr, CancellationToken>> = RefCell::default();
}

/// Resets the present connections of `client` at their next retransmission.
pub fn note_repair(client: IpAddr) {
    if let Some(repair) = REPAIRS.with_borrow_mut(|repairs| repairs.remove(&client)) {
        repair.cancel();
    }
}

pub async fn connect(url: http::Uri) -> io::Result<Connection> {
    let stream = member::connect(url).await?;
    let client = stream.local_addr()?.ip();
    let repair = REPAIRS.with_borrow_mut(|repairs| repairs.entry(client).or_default().clone());
    let reset = async move {
        repair.cancelled().await;
        tokio::time::sleep(RETRANSMISSION_DELAY).await;
    };
    Ok(Connection { stream, reset: maybe_done(reset.boxed()) })
}

pub struct Connection {
    stream: TcpStream,
    reset: MaybeDone<BoxFuture<'static, ()>>,
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.reset.poll_unpin(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
