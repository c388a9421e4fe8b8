//! The timer with which hyper closes an idle connection of HTTP/1.1. It spares one whose locks would end with it.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;

use holdfast_grpc::connection::Lifetime;

/// After this time, a spared connection is looked at again.
const REPRIEVE: Duration = Duration::from_secs(30);

pub(super) struct IdleTimer(pub Option<Lifetime>);

impl Timer for IdleTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        Box::pin(Idle {
            sleep: TokioTimer::new().sleep_until(deadline),
            connection: self.0.clone(),
        })
    }

    fn now(&self) -> Instant {
        TokioTimer::new().now()
    }
}

struct Idle {
    sleep: Pin<Box<dyn Sleep>>,
    connection: Option<Lifetime>,
}

impl Sleep for Idle {}

impl Future for Idle {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.sleep.as_mut().poll(context));
            if !self.connection.as_ref().is_some_and(Lifetime::has_locks) {
                return Poll::Ready(());
            }
            self.sleep = TokioTimer::new().sleep(REPRIEVE);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use holdfast_grpc::connection::Tracked;

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_idle_only_without_locks() {
        let stream = Tracked::from_peer(tokio::io::empty(), None);
        let lifetime = stream.connection.lifetime.clone().unwrap();
        let lock = tokio::spawn(lifetime.clone().carry_lock());
        let mut idle = IdleTimer(Some(lifetime)).sleep(Duration::from_secs(30));
        timeout(Duration::from_secs(1_000), &mut idle).await.unwrap_err();
        lock.abort();
        timeout(REPRIEVE, idle).await.unwrap();
    }
}
