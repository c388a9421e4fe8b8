//! Streams the state of a running member as a snapshot file.
//!
//! The first piece reports the total size, so the image is read twice: once to compute the size, once to encode.
//! The image stays consistent while entries are applied, and it pins compacted history in memory meanwhile. So each
//! piece has a timeout, the transfer has a minimum rate, and the number of concurrent snapshots is limited.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::etcd;
use super::format::{Header, SavedMember};
use super::longest_ttl::LongestTtl;
use holdfast_base::sync::until_true;
use holdfast_node::Node;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Fault, Image, without_history};

/// The maximum number of concurrent snapshots on a member; further ones are refused.
pub const MAX_CONCURRENT_SAVES: usize = 4;
/// A snapshot is aborted if its client accepts no piece for this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum average rate since the start, enforced after the grace period. At this rate a GiB
/// takes 70 minutes.
const MIN_BYTES_PER_SECOND: u64 = 256 << 10;
const GRACE_PERIOD: Duration = Duration::from_secs(60);
/// The maximum size of a piece.
const PIECE_BYTES: usize = 64 << 10;
/// How many pieces are buffered for the client.
const MAX_BUFFERED_PIECES: usize = 4;

/// A part of the file.
#[derive(Debug)]
pub struct Piece {
    pub bytes: Bytes,
    /// The number of bytes after this piece; zero in the last.
    pub remaining_bytes: u64,
}

/// Whether a file has the earlier revisions of the keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum History {
    Kept,
    /// The file is compacted at its revision, so its size depends only on the live data.
    Omitted,
}

impl History {
    /// The part of a new `image` that belongs in the file.
    pub fn select(self, image: Image) -> Image {
        match self {
            History::Kept => image,
            History::Omitted => without_history(image),
        }
    }
}

/// Hands out snapshots of a member's state.
pub struct SnapshotStreamer {
    permits: Arc<Semaphore>,
    send_timeout: Duration,
}

impl Default for SnapshotStreamer {
    fn default() -> SnapshotStreamer {
        SnapshotStreamer::with_timeout(SEND_TIMEOUT)
    }
}

impl SnapshotStreamer {
    /// Gives clients this long to take a piece.
    pub fn with_timeout(send_timeout: Duration) -> SnapshotStreamer {
        SnapshotStreamer { permits: Arc::new(Semaphore::new(MAX_CONCURRENT_SAVES)), send_timeout }
    }

    /// The state applied on `node` now, as the pieces of a file.
    ///
    /// # Errors
    ///
    /// [`Failure::TooManyRequests`] while [`MAX_CONCURRENT_SAVES`] are in progress. The stream ends with
    /// [`Failure::Stopping`] when the member stops, and with [`Failure::TimedOut`] when the client
    /// stops reading or reads too slowly.
    pub fn begin(
        &self,
        node: &Arc<Node>,
        history: History,
    ) -> Result<impl Stream<Item = Result<Piece, Failure>> + Send + 'static, Failure> {
        let mut stopping = node.replica.stopping();
        if *stopping.borrow() {
            return Err(Failure::Stopping);
        }
        let permit = self.permits.clone().try_acquire_owned();
        let permit = permit.map_err(|_| Failure::TooManyRequests)?;
        let (image, applied_index) = node.image();
        let image = history.select(image);
        let header = build_header(node, image.revision(), applied_index);
        let send_timeout = self.send_timeout;
        let (pieces, receiver) = mpsc::channel(MAX_BUFFERED_PIECES);
        let (end, ended) = oneshot::channel();
        let node = node.clone();
        node.clone().replica.spawn(async move {
            let outcome = tokio::select! {
                result = send(&node, image, header, pieces, send_timeout) => result,
                () = until_true(&mut stopping) => Err(Failure::Stopping),
            };
            drop(permit);
            // The send fails if the client has disconnected.
            let _ = end.send(outcome);
        });
        // End the stream with the task's error, if any. Otherwise a truncated file would look complete.
        let end = stream::once(ended).filter_map(async |ended| match ended {
            Ok(Ok(())) => None,
            Ok(Err(failure)) => Some(Err(failure)),
            Err(_) => Some(Err(Failure::Unknown)),
        });
        Ok(ReceiverStream::new(receiver).map(Ok).chain(end))
    }
}

fn build_header(node: &Node, revision: i64, applied_index: u64) -> Header {
    let default_ttl_seconds = node.intake.default_session_ttl_seconds().unsigned_abs();
    Header {
        longest_ttl_seconds: Some(default_ttl_seconds.max(node.restore_pause_seconds())),
        longest_ttl_lock: None,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: node.identity().cluster_id.to_string(),
        revision,
        applied_index,
        term: node.replica.role().term,
        members: node.replica.members().into_iter().map(SavedMember::from).collect(),
    }
}

/// The sending end of a snapshot stream.
struct PieceSender {
    pieces: mpsc::Sender<Piece>,
    send_timeout: Duration,
    remaining_bytes: u64,
    /// When the first piece was ready.
    started_at: Instant,
    sent_bytes: u64,
}

/// Whether a client that has received only `bytes` in `time` would pin compacted history in memory for too long.
fn is_too_slow(bytes: u64, time: Duration) -> bool {
    time > GRACE_PERIOD && bytes < time.as_secs() * MIN_BYTES_PER_SECOND
}

impl PieceSender {
    async fn put(&mut self, bytes: Vec<u8>) -> Result<(), Failure> {
        let mut bytes = Bytes::from(bytes);
        while !bytes.is_empty() {
            let piece = bytes.split_to(bytes.len().min(PIECE_BYTES));
            self.remaining_bytes -= piece.len() as u64;
            let length = piece.len() as u64;
            let piece = Piece { bytes: piece, remaining_bytes: self.remaining_bytes };
            match tokio::time::timeout(self.send_timeout, self.pieces.send(piece)).await {
                Ok(Ok(())) => self.sent_bytes += length,
                // The client has disconnected, so it never receives this error.
                Ok(Err(_)) => return Err(Failure::Stopping),
                Err(_) => return Err(Failure::TimedOut),
            }
            if is_too_slow(self.sent_bytes, self.started_at.elapsed()) {
                return Err(Failure::TimedOut);
            }
        }
        Ok(())
    }
}

/// Runs one step of `work` on `state`, and fails if the client has disconnected.
async fn step<S: Send + 'static, T: Send + 'static>(
    node: &Node,
    pieces: &mpsc::Sender<Piece>,
    mut state: S,
    work: impl FnOnce(&mut S) -> Result<T, Fault> + Send + 'static,
) -> Result<(S, T), Failure> {
    if pieces.is_closed() {
        node.replica.in_background(move || drop(state)).await?;
        return Err(Failure::Stopping);
    }
    let stepped =
        node.replica.in_background(move || work(&mut state).map(|done| (state, done))).await?;
    stepped.map_err(|fault| {
        tracing::error!(%fault, "the state cannot be saved");
        Failure::Unknown
    })
}

/// Computes the size of the file, then encodes and sends `image`.
async fn send(
    node: &Node,
    image: Image,
    header: Header,
    pieces: mpsc::Sender<Piece>,
    send_timeout: Duration,
) -> Result<(), Failure> {
    let start = |(image, header): &mut (Image, Header)| {
        LongestTtl::record(header, image);
        image.convert_for_backup();
        etcd::Encoder::plan(image.clone(), header.clone())
    };
    // Both have large tables, which only `step` frees outside the runtime.
    let (mut planning, mut plan) = (step(node, &pieces, (image, header), start).await?, None);
    while plan.is_none() {
        (planning, plan) = step(node, &pieces, planning, |(_, it)| it.advance()).await?;
    }
    let plan = plan.expect("the loop has ended");
    let (remaining_bytes, started_at) = (etcd::file_bytes(plan), Instant::now());
    let mut sender =
        PieceSender { pieces, send_timeout, remaining_bytes, started_at, sent_bytes: 0 };
    let restart = move |planning: &mut Option<((Image, Header), etcd::Encoder)>| {
        let ((image, header), planner) = planning.take().expect("it runs once");
        drop(planner);
        etcd::Encoder::write(plan, image, header)
    };
    let (_, mut encoder) = step(node, &sender.pieces, Some(planning), restart).await?;
    loop {
        let encode = |it: &mut etcd::Encoder| Ok((it.advance()?.is_some(), it.take()));
        let (next, (is_done, bytes)) = step(node, &sender.pieces, encoder, encode).await?;
        encoder = next;
        let sent = sender.put(bytes).await;
        if is_done || sent.is_err() {
            return node.replica.in_background(move || drop(encoder)).await.and(sent);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many bytes of a file of `size` a client receives if it reads one piece per `pause`.
    async fn take(size: usize, pause: Duration) -> (usize, Result<(), Failure>) {
        let (pieces, mut receiver) = mpsc::channel(MAX_BUFFERED_PIECES);
        let mut pieces = PieceSender {
            pieces,
            send_timeout: SEND_TIMEOUT,
            remaining_bytes: size as u64,
            started_at: Instant::now(),
            sent_bytes: 0,
        };
        let sending = tokio::spawn(async move { pieces.put(vec![0; size]).await });
        let mut bytes = 0;
        while let Some(piece) = receiver.recv().await {
            bytes += piece.bytes.len();
            tokio::time::sleep(pause).await;
        }
        (bytes, sending.await.expect("no panic"))
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_stays_too_slow_is_cut_off() {
        let size = 64 << 20;
        // 320 KiB a second.
        let (bytes, ended) = take(size, Duration::from_millis(200)).await;
        assert_eq!((bytes, ended), (size, Ok(())));

        let started_at = Instant::now();
        let (bytes, ended) = take(size, Duration::from_secs(9)).await;
        assert_eq!(ended, Err(Failure::TimedOut));
        assert!(bytes < 1 << 20, "{bytes}");
        assert!(started_at.elapsed() < 2 * GRACE_PERIOD, "{:?}", started_at.elapsed());
        // The grace period lets a short file finish below the minimum rate.
        let (bytes, ended) = take(512 << 10, Duration::from_secs(9)).await;
        assert_eq!((bytes, ended), (512 << 10, Ok(())));
    }
}
