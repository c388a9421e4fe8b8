//! Spreads handshakes over threads beside the runtime. On the runtime, the signatures for a thousand reconnecting
//! clients would delay heartbeats.

use std::sync::Arc;

use futures::{Stream, StreamExt, stream};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, mpsc};

/// The maximum number of concurrent handshakes. Further connections wait, unanswered, until one completes or times out.
const MAX_HANDSHAKES: usize = 1_000;
/// While this many connections have finished their handshakes and are not served yet, no further handshake begins.
const MAX_UNSERVED: usize = 16;
/// More threads would finish handshakes faster than the runtime can attach their sessions.
const MAX_THREADS: usize = 8;

/// Half of the cores, because a new connection costs the runtime about as much as its handshake.
pub fn count() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    cores.div_ceil(2).min(MAX_THREADS)
}

/// Yields the results of `handshake` for each of `accepted`, which the `threads` take in turn. They end when the returned
/// stream is dropped.
#[allow(clippy::disallowed_methods, reason = "simulations have no TLS")]
pub fn spread<A, T: Send + 'static, F: Future<Output = Option<T>>>(
    threads: usize,
    accepted: impl Stream<Item = A> + Send + 'static,
    handshake: impl Fn(A) -> F + Send + Sync + 'static,
) -> impl Stream<Item = T> + Send {
    let (sender, mut ready) = mpsc::channel(MAX_UNSERVED);
    let shared = Arc::new((Mutex::new(Box::pin(accepted.fuse())), handshake, sender));
    for _ in 0..threads {
        let (shared, runtime) = (shared.clone(), Handle::current());
        tokio::task::spawn_blocking(move || {
            let (accepted, handshake, sender) = &*shared;
            let own = stream::unfold((), |()| async {
                let next = accepted.lock().await.next().await?;
                // A reservation waits behind the connections that are ready.
                sender.reserve().await.ok()?;
                Some((next, ()))
            });
            let all = own.for_each_concurrent(MAX_HANDSHAKES / threads, |next| async move {
                if let Some(done) = handshake(next).await {
                    // Fails when the member stops.
                    _ = sender.send(done).await;
                }
            });
            runtime.block_on(async {
                tokio::select! {
                    biased;
                    () = sender.closed() => {}
                    () = all => {}
                }
            });
        });
    }
    stream::poll_fn(move |context| ready.poll_recv(context))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::thread;
    use std::time::Duration;

    use tokio_stream::wrappers::ReceiverStream;

    use super::*;

    #[tokio::test]
    async fn every_thread_takes_handshakes_beside_a_silent_client_and_ends_with_the_listener() {
        let (connect, accepted) = mpsc::channel(1);
        let mut done = spread(3, ReceiverStream::new(accepted), |is_silent| async move {
            if is_silent { std::future::pending().await } else { Some(thread::current().id()) }
        });
        let all = async move {
            connect.send(true).await.unwrap();
            let mut threads = HashSet::from([thread::current().id()]);
            while threads.len() < 4 {
                connect.send(false).await.unwrap();
                threads.insert(done.next().await.unwrap());
            }
            drop(done);
            connect.closed().await;
        };
        tokio::time::timeout(Duration::from_secs(60), all).await.expect("it hangs");
    }
}
