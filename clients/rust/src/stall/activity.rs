//! When a connection has last shown that its member works.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep_until};

use crate::dial::Io;
use crate::flight::locked;

/// A read of this size is part of a response, which may take long to complete on a slow link. The frames that a proxy
/// sends by itself are smaller.
const BULK_RESPONSE_BYTES: usize = 1 << 10;
/// On a slow link, requests of this size delay what follows them.
pub(crate) const BULK_REQUEST_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct Activity(Mutex<State>);

#[derive(Default)]
struct State {
    heard_at: Option<Instant>,
    /// The first call since then, and the bytes that were sent since then.
    asked_at: Option<Instant>,
    sent_bytes: usize,
    /// The end of the latest check, and the number of all.
    checked_at: Option<Instant>,
    checks: u32,
}

impl Activity {
    /// An error is no such response, because a member that is cut off sends errors too.
    pub fn note_response(&self) {
        let mut state = locked(&self.0);
        (state.heard_at, state.asked_at, state.sent_bytes) = (Some(Instant::now()), None, 0);
    }

    /// A call has ended, perhaps with an error, so its wait does not count for later ones.
    pub fn note_end(&self) {
        locked(&self.0).asked_at = None;
    }

    pub fn note_check(&self) {
        let mut state = locked(&self.0);
        (state.checked_at, state.asked_at) = (Some(Instant::now()), None);
        state.checks = state.checks.wrapping_add(1);
    }

    pub fn has_heard_since(&self, time: Instant) -> bool {
        locked(&self.0).heard_at.is_some_and(|at| at > time)
    }

    pub fn is_backlogged(&self) -> bool {
        locked(&self.0).sent_bytes > BULK_REQUEST_BYTES
    }

    /// Waits beside a call, until neither a response nor the end of a check has come for `patience`. Each check doubles
    /// that. The wait of an earlier call counts too, because all callers may give up sooner.
    pub async fn silence(&self, patience: &mut Duration) {
        let (since, mut checks) = {
            let mut state = locked(&self.0);
            (*state.asked_at.get_or_insert_with(Instant::now), state.checks)
        };
        loop {
            let due = {
                let state = locked(&self.0);
                if std::mem::replace(&mut checks, state.checks) != state.checks {
                    *patience *= 2;
                }
                state.heard_at.max(state.checked_at).map_or(since, |at| at.max(since)) + *patience
            };
            if Instant::now() >= due {
                return;
            }
            sleep_until(due).await;
        }
    }
}

/// The bytes of a connection, which it reports to its activity.
pub(crate) struct Metered(pub Box<dyn Io>, pub Arc<Activity>);

impl Metered {
    fn note_sent(&self, sent: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = sent {
            let mut state = locked(&self.1.0);
            state.sent_bytes = state.sent_bytes.saturating_add(bytes);
        }
        sent
    }
}

impl AsyncRead for Metered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.0).poll_read(context, buffer))?;
        if buffer.filled().len() - before >= BULK_RESPONSE_BYTES {
            self.1.note_response();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Metered {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let sent = Pin::new(&mut self.0).poll_write(context, bytes);
        self.note_sent(sent)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let sent = Pin::new(&mut self.0).poll_write_vectored(context, slices);
        self.note_sent(sent)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::time::{sleep, timeout};

    use super::*;

    const PATIENCE: Duration = Duration::from_millis(500);

    /// When a silence ends that begins now, if `event` happens after 400 ms.
    async fn silent_after_ms(activity: &Activity, event: impl Future) -> u128 {
        let (began, mut patience) = (Instant::now(), PATIENCE);
        let later = async {
            sleep(Duration::from_millis(400)).await;
            event.await
        };
        tokio::join!(activity.silence(&mut patience), later);
        began.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_restarts_the_wait_and_a_check_also_doubles_it() {
        let [quiet, heard, checked] = [(); 3].map(|()| Activity::default());
        assert_eq!(silent_after_ms(&quiet, async {}).await, 500);
        assert_eq!(silent_after_ms(&heard, async { heard.note_response() }).await, 900);
        assert_eq!(silent_after_ms(&checked, async { checked.note_check() }).await, 1_400);
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_give_up_early_still_cause_a_check() {
        let (activity, mut patience) = (Activity::default(), PATIENCE);
        let limit = Duration::from_millis(300);
        assert!(timeout(limit, activity.silence(&mut patience)).await.is_err());
        assert!(timeout(limit, activity.silence(&mut patience)).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn part_of_a_large_response_counts_but_a_small_frame_does_not() {
        for (bytes, expected) in [(13, 500), (BULK_RESPONSE_BYTES, 900)] {
            let ((near, mut far), activity) = (duplex(1 << 20), Arc::new(Activity::default()));
            let mut near = Metered(Box::new(near), activity.clone());
            let transfer = async {
                far.write_all(&vec![0; bytes]).await.unwrap();
                near.read_exact(&mut vec![0; bytes]).await.unwrap();
            };
            assert_eq!(silent_after_ms(&activity, transfer).await, expected);
        }
    }
}
