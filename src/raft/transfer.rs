//! Sends a snapshot from one member to another, over as many connections as necessary.
//!
//! ```text
//! sender                                   receiver
//! Begin { vote, meta, image }       ──>
//!                                   <──    Has { chunks: 0 }, or more if it has a part of this image
//! Chunk { number, pairs } ...       ──>
//!                                   <──    Has { chunks } after each
//! End { chunks }                    ──>
//!                                   <──    Installed(vote)
//! ```
//!
//! The sender streams from an immutable image, and applies entries meanwhile. The receiver writes each chunk
//! to disk on arrival. If the connection breaks, both keep their progress for a while, and the next
//! connection resumes there. A transfer resumes only with the same image from the same leader, because
//! another image may have different chunk boundaries.
//!
//! A slow transfer continues. It ends only if no data arrives for [`STALL_TIMEOUT`], or if the log that must be kept
//! for it becomes too large ([`super::log_retention`]).

use std::collections::VecDeque;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{Stream, StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tokio::sync::{OwnedMutexGuard, mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::links::PeerChannel;
use super::log_retention::OutgoingSnapshot;
use super::snapshot::{CHUNKS_PER_FLUSH, SnapshotData, StagedSnapshot, blocking, write};
use super::types::{LogId, SnapshotMeta, SnapshotOf, Vote};
use super::{frame, receipts, wire};
use holdfast_base::sync::locked;
use holdfast_base::types::CHANGE;
use holdfast_messages::pb::peer::Frame;
use holdfast_messages::pb::peer::raft_client::RaftClient;
use holdfast_sled_store::StateDir;
use holdfast_state_machine::Image;

/// The number of unconfirmed chunks. It is small because HTTP/2 pings, which check the connection, queue
/// behind them.
const CHUNKS_IN_FLIGHT: usize = 2;
/// The transfer is aborted if the other side sends nothing for this long. A chunk has about 256 KiB.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// After a broken connection, the sender tries for this long to deliver the next chunk.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);
const RESUME_PAUSE: Duration = Duration::from_millis(200);
/// After a broken connection, the receiver keeps a partial snapshot for this long.
const PARTIAL_RETENTION: Duration = Duration::from_secs(120);
/// Limit for the receiver to install a complete snapshot.
const INSTALL_DEADLINE: Duration = Duration::from_secs(600);
/// A new connection waits this long for the previous one to stop. Only an installation takes longer.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause of the sender between two chunks.
const MAX_PAUSE: Duration = Duration::from_millis(50);
/// After a snapshot has filled the disk, the receiver refuses the next ones for a time, because each attempt takes it out
/// of service. That time doubles from the first of these to the second.
const FIRST_FULL_PAUSE: Duration = Duration::from_secs(4);
const MAX_FULL_PAUSE: Duration = Duration::from_secs(60);
const DISK_FULL: &str = "the disk of this member has no space for a second copy of the state";

#[derive(Serialize, Deserialize)]
enum Part<'a> {
    Begin {
        vote: wire::Vote,
        meta: wire::SnapshotMeta<'a>,
        /// The image's number, unique for one leader.
        image: u64,
    },
    /// Numbered from zero.
    Chunk {
        number: u64,
        pairs: Vec<(ByteBuf, ByteBuf)>,
    },
    End {
        chunks: u64,
    },
}

#[derive(Serialize, Deserialize)]
enum SnapshotAck {
    /// The receiver has this many chunks. The sender continues after them.
    Has { chunks: u64 },
    /// The state is in use. Contains the receiver's vote, which may be later than the sender's.
    Installed(wire::Vote),
}

/// Sends one snapshot.
pub struct SnapshotSender {
    begin: Frame,
    /// The complete image, for a receiver that has lost its progress.
    image: Image,
    /// The part of the image that is not encoded yet.
    rest: Image,
    encoded: u64,
    /// The last encoded chunks, which the receiver may not have.
    unconfirmed: VecDeque<Frame>,
    /// The highest chunk count that the receiver has confirmed, and when it was reached.
    max_confirmed: (u64, Instant),
    outgoing: OutgoingSnapshot,
    /// Must be dropped after the other images.
    _last_image: LastImage,
}

/// Frees the tables that the clones of an image share on a blocking thread, if they are large.
struct LastImage(Option<Image>);

impl Drop for LastImage {
    #[allow(clippy::disallowed_methods, reason = "a simulation has no large tables")]
    fn drop(&mut self) {
        if let Some(image) = self.0.take().filter(Image::has_large_tables)
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn_blocking(move || drop(image));
        }
    }
}

impl SnapshotSender {
    /// # Errors
    ///
    /// INTERNAL if `snapshot` is not an image of this member's own state.
    pub fn new(vote: Vote, snapshot: SnapshotOf) -> Result<SnapshotSender, Status> {
        let SnapshotData::Image(image, outgoing) = snapshot.snapshot else {
            return Err(Status::internal("a received snapshot cannot be sent"));
        };
        let meta = (&snapshot.meta).into();
        let begin = Part::Begin { vote: vote.into(), meta, image: outgoing.number() };
        Ok(SnapshotSender {
            begin: frame::encode(&begin)?,
            _last_image: LastImage(Some((*image).clone())),
            rest: (*image).clone(),
            image: *image,
            encoded: 0,
            unconfirmed: VecDeque::new(),
            max_confirmed: (0, Instant::now()),
            outgoing,
        })
    }

    /// Sends the snapshot until the receiver has installed it, and returns the receiver's vote. `connect` is
    /// called for each attempt, and `on_answer` for each confirmation or receipt.
    ///
    /// # Errors
    ///
    /// Fails immediately if the first chunk does not arrive, or if the receiver refuses the snapshot. Fails
    /// if no more chunks arrive within a minute after the connection broke, or if the log after the image
    /// becomes too long. The next snapshot starts from the beginning.
    pub(super) async fn run(
        mut self,
        connect: impl Fn() -> Result<RaftClient<PeerChannel>, Status>,
        on_answer: &(dyn Fn() + Sync),
    ) -> Result<Vote, Status> {
        loop {
            let error = match connect() {
                Ok(client) => match self.attempt(client, on_answer).await {
                    Ok(vote) => {
                        self.outgoing.delivered();
                        return Ok(vote);
                    }
                    Err(error) => error,
                },
                Err(error) => error,
            };
            let (chunks, since) = self.max_confirmed;
            let all_confirmed = chunks == self.encoded && self.unconfirmed.is_empty();
            let timeout = if all_confirmed { INSTALL_DEADLINE } else { RESUME_TIMEOUT };
            if chunks == 0 || !is_connection_error(&error) || since.elapsed() > timeout {
                return Err(error);
            }
            tracing::info!(%error, chunks, "snapshot transfer interrupted; will resume");
            tokio::time::sleep(RESUME_PAUSE).await;
        }
    }

    /// Sends as much as possible over one connection.
    async fn attempt(
        &mut self,
        mut client: RaftClient<PeerChannel>,
        on_answer: &(dyn Fn() + Sync),
    ) -> Result<Vote, Status> {
        // Capacity for all unconfirmed chunks, and for the first and the last message.
        let (parts, outgoing) = mpsc::channel(CHUNKS_IN_FLIGHT + 2);
        let put = async |part: Frame| {
            let sent = parts.send(part).await;
            sent.map_err(|_| Status::unavailable("the peer stopped receiving the snapshot"))
        };
        put(self.begin.clone()).await?;
        let call = client.install_snapshot(receipts::request(ReceiverStream::new(outgoing)));
        let responses = with_deadline(STALL_TIMEOUT, call).await?.into_inner();
        let mut responses = responses.inspect_ok(|_| on_answer());
        match next(STALL_TIMEOUT, &mut responses).await? {
            SnapshotAck::Has { chunks } => self.resume_from(chunks),
            SnapshotAck::Installed(vote) => return Ok(vote.into()),
        }
        for part in &self.unconfirmed {
            put(part.clone()).await?;
        }
        loop {
            while self.unconfirmed.len() < CHUNKS_IN_FLIGHT
                && let Some(part) = self.encode_next().await?
            {
                put(part).await?;
            }
            if self.unconfirmed.is_empty() {
                break;
            }
            if self.outgoing.is_released() {
                return Err(Status::aborted("the log grew too long while the snapshot was sent"));
            }
            match next(STALL_TIMEOUT, &mut responses).await? {
                SnapshotAck::Has { chunks } => self.confirm(chunks),
                SnapshotAck::Installed(_) => {
                    return Err(Status::data_loss(
                        "the receiver reports an installation before the end of the snapshot",
                    ));
                }
            }
        }
        put(frame::encode(&Part::End { chunks: self.encoded })?).await?;
        match next(INSTALL_DEADLINE, &mut responses).await? {
            SnapshotAck::Installed(vote) => Ok(vote.into()),
            SnapshotAck::Has { .. } => {
                Err(Status::data_loss("the receiver did not accept the end of the snapshot"))
            }
        }
    }

    /// Encodes the next chunk. Then pauses for as long as that took, because client requests need the same
    /// processors.
    async fn encode_next(&mut self) -> Result<Option<Frame>, Status> {
        if self.encoded == 0 && self.rest.has_large_tables() {
            let image = self.rest.clone();
            blocking(false, move || Ok(image.table_pairs().after(0).next())).await?;
        }
        let started_at = Instant::now();
        let Some(chunk) = self.rest.next() else { return Ok(None) };
        let pairs = chunk.into_iter().map(|(k, v)| (ByteBuf::from(k), ByteBuf::from(v))).collect();
        let part = frame::encode(&Part::Chunk { number: self.encoded, pairs })?;
        self.encoded += 1;
        self.unconfirmed.push_back(part.clone());
        tokio::time::sleep(started_at.elapsed().min(MAX_PAUSE)).await;
        Ok(Some(part))
    }

    /// Records that the receiver has the first `chunks`.
    fn confirm(&mut self, chunks: u64) {
        while self.encoded - (self.unconfirmed.len() as u64) < chunks
            && self.unconfirmed.pop_front().is_some()
        {}
        if chunks > self.max_confirmed.0 {
            self.max_confirmed = (chunks, Instant::now());
        }
    }

    /// Resumes after the first `chunks` on a new connection. Rewinds if the receiver has lost confirmed chunks.
    fn resume_from(&mut self, chunks: u64) {
        if chunks < self.encoded - self.unconfirmed.len() as u64 {
            self.rest = self.image.clone();
            self.unconfirmed.clear();
            self.encoded = self.rest.by_ref().take(chunks as usize).count() as u64;
        }
        self.confirm(chunks);
    }
}

/// Whether `error` may be caused by the connection, so that another attempt can succeed.
fn is_connection_error(error: &Status) -> bool {
    matches!(
        error.code(),
        Code::Unavailable
            | Code::Unknown
            | Code::Internal
            | Code::Cancelled
            | Code::DeadlineExceeded
            | Code::DataLoss
    )
}

async fn with_deadline<T>(
    deadline: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let silent = |_| Status::deadline_exceeded("the other side of the snapshot transfer is silent");
    tokio::time::timeout(deadline, call).await.map_err(silent)?
}

/// The next message from the other side.
async fn next<T: serde::de::DeserializeOwned>(
    deadline: Duration,
    messages: &mut (impl Stream<Item = Result<Frame, Status>> + Unpin),
) -> Result<T, Status> {
    loop {
        let closed = || Status::unavailable("the snapshot's connection was closed");
        let frame =
            with_deadline(deadline, async { messages.next().await.ok_or_else(closed)? }).await?;
        if !frame.receipt {
            return frame::decode(&frame);
        }
    }
}

/// Receives snapshots from other members, one at a time. Keeps a partial snapshot if its connection breaks.
pub struct SnapshotReceiver {
    home: Arc<StateDir>,
    active: watch::Sender<ActiveConnection>,
    /// Locked while a snapshot is received and installed.
    kept: Arc<tokio::sync::Mutex<Option<PartialSnapshot>>>,
    full_pause: Arc<FullPause>,
}

/// The beginning and the length of the pause after the last snapshot, if that has filled the disk.
#[derive(Default)]
struct FullPause(Mutex<Option<(Instant, Duration)>>);

impl FullPause {
    fn is_running(&self) -> bool {
        locked(&self.0).is_some_and(|(began_at, length)| began_at.elapsed() < length)
    }

    fn begin(&self) {
        let mut last = locked(&self.0);
        let length = last.map_or(FIRST_FULL_PAUSE, |(_, length)| MAX_FULL_PAUSE.min(2 * length));
        *last = Some((Instant::now(), length));
        tracing::error!(
            target: CHANGE,
            pause_seconds = length.as_secs(),
            "this member cannot catch up, because its disk has no space for a second copy of the state: free up \
             space, and it tries again after a pause"
        );
    }
}

/// The connection that may deliver a snapshot: the latest, unless it is from an earlier leader.
#[derive(Default)]
struct ActiveConnection {
    vote: Option<Vote>,
    number: u64,
}

struct PartialSnapshot {
    image_id: ImageId,
    /// The connection that received it.
    received_by: u64,
    staged: StagedSnapshot,
    chunks: u64,
}

/// Identifies one image.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ImageId {
    vote: Vote,
    last: Option<LogId>,
    image: u64,
}

/// The receiver's answers to the sender.
pub type ResponseSender = mpsc::Sender<Result<Frame, Status>>;

/// A snapshot being received over one connection. Holds the receiver's lock until dropped.
pub struct IncomingSnapshot {
    pub vote: Vote,
    pub meta: SnapshotMeta,
    image_id: ImageId,
    number: u64,
    active: watch::Receiver<ActiveConnection>,
    home: Arc<StateDir>,
    kept: OwnedMutexGuard<Option<PartialSnapshot>>,
    full_pause: Arc<FullPause>,
}

impl SnapshotReceiver {
    pub fn new(home: Arc<StateDir>) -> SnapshotReceiver {
        SnapshotReceiver {
            home,
            active: watch::Sender::default(),
            kept: Arc::default(),
            full_pause: Arc::default(),
        }
    }

    /// Reads the first message of a snapshot, and ends the previous connection.
    ///
    /// # Errors
    ///
    /// If the message is missing, a later leader has sent a snapshot, or another snapshot is being installed.
    pub async fn admit(
        &self,
        parts: &mut (impl Stream<Item = Result<Frame, Status>> + Unpin),
    ) -> Result<IncomingSnapshot, Status> {
        let Part::Begin { vote, meta, image } = next(STALL_TIMEOUT, parts).await? else {
            return Err(Status::data_loss("the first message of the snapshot is missing"));
        };
        let (vote, meta) = (Vote::from(vote), SnapshotMeta::from(meta));
        let mut number = 0;
        let admitted = self.active.send_if_modified(|active| {
            if active.vote.is_some_and(|latest| vote < latest) {
                return false;
            }
            *active = ActiveConnection { vote: Some(vote), number: active.number + 1 };
            number = active.number;
            true
        });
        if !admitted {
            return Err(Status::failed_precondition("a later leader has sent a snapshot"));
        }
        let kept = tokio::time::timeout(HANDOVER_TIMEOUT, self.kept.clone().lock_owned()).await;
        let kept = kept.map_err(|_| Status::unavailable("a snapshot is being installed"))?;
        let image_id = ImageId { vote, last: meta.last_log_id, image };
        let (active, home) = (self.active.subscribe(), self.home.clone());
        let full_pause = self.full_pause.clone();
        Ok(IncomingSnapshot { vote, meta, image_id, number, active, home, kept, full_pause })
    }
}

impl IncomingSnapshot {
    /// Receives all chunks into a staged state, which is durable on return. Other snapshots wait until `self`
    /// is dropped.
    ///
    /// # Errors
    ///
    /// If the connection breaks, or another connection takes over, the received chunks are kept for two
    /// minutes. If a chunk is out of order, the disk fails, or `has_disk_space` returns false, they are dropped.
    /// After the last of these, further snapshots are refused for a while.
    pub async fn receive(
        &mut self,
        parts: &mut (impl Stream<Item = Result<Frame, Status>> + Unpin),
        responses: &ResponseSender,
        has_disk_space: impl Fn() -> bool,
    ) -> Result<SnapshotOf, Status> {
        if self.full_pause.is_running() {
            return Err(Status::failed_precondition(DISK_FULL));
        }
        let simulated = self.home.is_simulated();
        let partial = self.kept.take().filter(|partial| partial.image_id == self.image_id);
        let (mut staged, mut chunks) = match partial {
            Some(partial) => (partial.staged, partial.chunks),
            None => {
                let home = self.home.clone();
                let staged = blocking(simulated, move || home.stage()).await?;
                (StagedSnapshot::new(staged, simulated), 0)
            }
        };
        loop {
            let part = match self.next_part(chunks, parts, responses).await {
                Ok(part) => part,
                Err(error) => {
                    let (image_id, received_by) = (self.image_id, self.number);
                    *self.kept = Some(PartialSnapshot { image_id, received_by, staged, chunks });
                    self.schedule_cleanup();
                    return Err(error);
                }
            };
            if !has_disk_space() {
                self.full_pause.begin();
                return Err(Status::failed_precondition(DISK_FULL));
            }
            let pairs = match part {
                Part::Chunk { number, pairs } if number == chunks => pairs,
                Part::End { chunks: all } if all == chunks => break,
                _ => return Err(Status::data_loss("the snapshot's parts are out of order")),
            };
            chunks += 1;
            staged = blocking(simulated, move || {
                let mut state = staged.into_inner();
                if chunks % CHUNKS_PER_FLUSH == 0 {
                    state.engine().flush()?;
                }
                write(&mut state, pairs.into_iter().map(|(k, v)| (k.into_vec(), v.into_vec())))?;
                Ok(StagedSnapshot::new(state, simulated))
            })
            .await?;
        }
        let staged = blocking(simulated, move || {
            let mut state = staged.into_inner();
            state.engine().flush()?;
            Ok(StagedSnapshot::new(state, simulated))
        });
        let snapshot = SnapshotData::StagedState(staged.await?);
        locked(&self.full_pause.0).take();
        Ok(SnapshotOf { meta: self.meta.clone(), snapshot })
    }

    /// Drops any partial snapshot.
    pub fn discard(&mut self) {
        self.kept.take();
    }

    /// Confirms the first `chunks`, and waits for the next message.
    async fn next_part(
        &mut self,
        chunks: u64,
        parts: &mut (impl Stream<Item = Result<Frame, Status>> + Unpin),
        responses: &ResponseSender,
    ) -> Result<Part<'static>, Status> {
        let number = self.number;
        let response = frame::encode(&SnapshotAck::Has { chunks })?;
        let part = async {
            let sent = responses.send(Ok(response)).await;
            sent.map_err(|_| Status::unavailable("the sender of the snapshot has disconnected"))?;
            next(STALL_TIMEOUT, parts).await
        };
        tokio::select! {
            part = part => part,
            () = superseded(&mut self.active, number) => {
                Err(Status::aborted("another connection has taken over the transfer"))
            }
        }
    }

    /// Drops this connection's partial snapshot after a while, unless another connection has resumed it.
    fn schedule_cleanup(&self) {
        let kept = Arc::downgrade(OwnedMutexGuard::mutex(&self.kept));
        let number = self.number;
        tokio::spawn(async move {
            tokio::time::sleep(PARTIAL_RETENTION).await;
            if let Some(kept) = kept.upgrade() {
                kept.lock().await.take_if(|partial| partial.received_by == number);
            }
        });
    }
}

/// Returns when another connection takes over, or the member stops.
async fn superseded(active: &mut watch::Receiver<ActiveConnection>, number: u64) {
    // Fails if the sender was dropped: the member stops.
    let _ = active.wait_for(|active| active.number != number).await;
}

/// The answer to the sender once the state is in use.
///
/// # Errors
///
/// Cannot fail in practice, because the message is small.
pub fn installed(vote: Vote) -> Result<Frame, Status> {
    frame::encode(&SnapshotAck::Installed(vote.into()))
}

#[cfg(test)]
mod tests;
