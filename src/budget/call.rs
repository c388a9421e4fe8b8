//! What one call occupies: itself, its request, and its answers until they have left the HTTP library.
//!
//! A message above [`SMALL_BYTES`] needs a *share* before it is allocated. That is a charge if the message is of
//! medium size and there is ample room, and otherwise a reservation.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::task::AtomicWaker;

use super::backlog::FRAME_BYTES;
use super::reservations::{MAX_WAIT, Reservation};
use super::sessions::MAX_CALL_BYTES;
use super::{Account, Charge, Exhausted, Level, lock};

/// Messages that need up to this much are charged without a check.
pub const SMALL_BYTES: usize = 8 << 10;
const MEDIUM_BYTES: usize = 128 << 10;
/// Streams combine small messages into frames of up to this size.
const COMBINED_BYTES: usize = 48 << 10;
/// A large answer is passed to the library in pieces of this size, which show how fast the client reads.
const PIECE_BYTES: usize = 64 << 10;

/// A call with its task, its stream in the library, and a request and an answer of up to [`INCLUDED_BYTES`].
const CALL_BYTES: usize = 6 << 10;
const INCLUDED_BYTES: usize = 512;
/// What a stream or a waiter needs in addition.
const LASTING_CALL_BYTES: usize = 10 << 10;
/// What a service needs for a request of a stream until it has answered, apart from the request's bytes.
const OPEN_REQUEST_BYTES: usize = 512;
/// No service keeps more of one stream's requests.
const MAX_OPEN_REQUEST_BYTES: usize = 5 << 20;

/// An answer in JSON needs this many percent of the same in protobuf, because both exist during the conversion.
const JSON_PERCENT: usize = 250;

/// How a call is treated when memory is short.
#[derive(Debug, Clone, Copy)]
pub struct CallKind {
    /// A stream, or a call that may wait for a lock.
    pub is_lasting: bool,
    /// It ends or prolongs a lock or lease. Refusing it would free nothing.
    pub is_never_refused: bool,
    pub uses_locks: bool,
}

/// The memory of one call. Clones refer to the same. The default has no account and no limit.
#[derive(Clone, Default)]
pub struct CallMemory(Option<Arc<Call>>);

struct Call {
    account: Arc<Account>,
    /// Charged until the call's last frame is sent.
    base_bytes: AtomicUsize,
    /// The part of that which belongs to the pool of sessions.
    session_bytes: AtomicUsize,
    /// Charged until the next frame is sent.
    open_request_bytes: AtomicUsize,
    unsent_frames: AtomicUsize,
    /// Woken when all frames are sent.
    sender: AtomicWaker,
    has_answered: AtomicBool,
    is_json: AtomicBool,
    /// Whether `shares` was ever used. Small calls never lock it.
    has_shares: AtomicBool,
    shares: Mutex<Shares>,
}

#[derive(Default)]
struct Shares {
    request: Option<Share>,
    /// Whether the client is still sending that request.
    is_arriving: bool,
    answer: Option<Share>,
    /// The receive buffer of a stream, which keeps the size of its largest message.
    buffer_bytes: usize,
}

enum Share {
    Charged(Charge),
    Reserved(Reservation),
}

impl Share {
    fn medium(account: &Arc<Account>, bytes: usize) -> Option<Share> {
        let mut charge = account.charge();
        if bytes <= SMALL_BYTES {
            charge.resize(bytes);
        } else if bytes > MEDIUM_BYTES || !charge.grow_within(Level::Half, bytes) {
            return None;
        }
        Some(Share::Charged(charge))
    }

    /// For an answer that exists already, and so cannot wait.
    fn take(account: &Arc<Account>, bytes: usize) -> Result<Share, Exhausted> {
        if let Some(share) = Share::medium(account, bytes) {
            return Ok(share);
        }
        Reservation::take(account, bytes).map(Share::Reserved).or_else(|reason| {
            let mut charge = account.charge();
            charge
                .grow_within(Level::Critical, bytes)
                .then_some(Share::Charged(charge))
                .ok_or(reason)
        })
    }

    fn bytes(&self) -> usize {
        match self {
            Share::Charged(charge) => charge.bytes(),
            Share::Reserved(reservation) => reservation.bytes(),
        }
    }

    fn reservation(&self) -> Option<&Reservation> {
        if let Share::Reserved(reservation) = self { Some(reservation) } else { None }
    }
}

impl CallMemory {
    /// Begins a call whose headers take `head_bytes`.
    pub fn begin(account: &Arc<Account>, head_bytes: usize) -> CallMemory {
        let bytes = CALL_BYTES + head_bytes;
        account.open_calls.fetch_add(1, Relaxed);
        account.add(bytes);
        CallMemory(Some(Arc::new(Call {
            account: account.clone(),
            base_bytes: AtomicUsize::new(bytes),
            session_bytes: AtomicUsize::new(0),
            open_request_bytes: AtomicUsize::new(0),
            unsent_frames: AtomicUsize::new(0),
            sender: AtomicWaker::new(),
            has_answered: AtomicBool::new(false),
            is_json: AtomicBool::new(false),
            has_shares: AtomicBool::new(false),
            shares: Mutex::default(),
        })))
    }

    /// Decides whether the call may start.
    ///
    /// # Errors
    ///
    /// If memory is short, and the connection has more than its share.
    pub fn admit(&self, kind: CallKind) -> Result<(), Exhausted> {
        let Some(call) = &self.0 else { return Ok(()) };
        let level = if kind.is_lasting { Level::Tight } else { Level::Critical };
        if !kind.is_never_refused && call.account.is_refused_at(level) {
            return Err(call.refuse(Exhausted::Busy));
        }
        if kind.uses_locks {
            call.account.uses_locks.store(true, Relaxed);
        }
        if kind.is_lasting {
            call.keep(LASTING_CALL_BYTES);
        }
        Ok(())
    }

    /// Lets the pool of sessions cover this call, which is admitted, and its connection. Call it once.
    pub fn count_as_session(&self) {
        let Some(call) = &self.0 else { return };
        let bytes = call.base_bytes.load(Relaxed).min(MAX_CALL_BYTES);
        call.session_bytes.store(bytes, Relaxed);
        call.account.begin_session(bytes);
    }

    /// An empty charge to the call's connection.
    pub fn charge(&self) -> Charge {
        self.0.as_ref().map(|call| call.account.charge()).unwrap_or_default()
    }

    /// The answers will be converted to JSON.
    pub fn expect_json(&self) {
        if let Some(call) = &self.0 {
            call.is_json.store(true, Relaxed);
        }
    }

    /// Makes sure that the current request has a share of `bytes`. The client has yet to send `missing_bytes`.
    ///
    /// # Errors
    ///
    /// After [`MAX_WAIT`]; at once if too many requests wait, or if there is no room for what has arrived.
    pub async fn reserve_request(
        &self,
        bytes: usize,
        missing_bytes: usize,
    ) -> Result<(), Exhausted> {
        let Some(call) = &self.0 else { return Ok(()) };
        let before = call.shares().request.take();
        let share = match before {
            Some(share) if share.bytes() >= bytes => Ok(share),
            Some(Share::Reserved(reservation)) => call.grow(reservation, bytes).await,
            _charged => match Share::medium(&call.account, bytes) {
                Some(share) => Ok(share),
                None => within_max_wait(call.wait(bytes, true)).await,
            },
        };
        let share = share.map_err(|reason| call.refuse(reason))?;
        if let Some(reservation) = share.reservation() {
            reservation.begin_transfer(missing_bytes);
        }
        let mut shares = call.shares();
        (shares.request, shares.is_arriving) = (Some(share), missing_bytes > 0);
        Ok(())
    }

    /// Adds `bytes` to the share of the request, for the work that it causes. Fails like
    /// [`CallMemory::reserve_request`].
    pub async fn reserve_work(&self, bytes: usize) -> Result<(), Exhausted> {
        let Some(call) = &self.0 else { return Ok(()) };
        let before = call.shares().request.as_ref().map_or(0, Share::bytes);
        self.reserve_request(before + bytes, 0).await
    }

    /// More of the request has arrived.
    pub fn on_received(&self, bytes: usize) {
        if let Some(call) = self.with_shares()
            && let Some(Share::Reserved(reservation)) = &call.shares().request
        {
            reservation.advance(bytes);
        }
    }

    /// A service receives `count` messages with `bytes` in all, which count until the next answer is sent.
    pub fn on_delivered(&self, count: usize, bytes: usize, is_stream: bool) {
        let Some(call) = &self.0 else { return };
        if (is_stream || bytes > INCLUDED_BYTES)
            && call.open_request_bytes.load(Relaxed) < MAX_OPEN_REQUEST_BYTES
        {
            let bytes = count * OPEN_REQUEST_BYTES + bytes;
            call.account.add(bytes);
            call.open_request_bytes.fetch_add(bytes, Relaxed);
        }
    }

    /// A stream has processed a request of `bytes` that had a share. Only its buffer remains.
    pub fn on_processed(&self, bytes: usize) {
        let Some(call) = &self.0 else { return };
        let mut shares = call.shares();
        let (share, growth_bytes) =
            (shares.request.take(), bytes.saturating_sub(shares.buffer_bytes));
        shares.buffer_bytes += growth_bytes;
        drop((shares, share));
        call.keep(growth_bytes);
    }

    /// Gets a share of `bytes` for the next answer of a read. While it waits, the call keeps `kept_bytes`.
    ///
    /// # Errors
    ///
    /// After [`MAX_WAIT`]; at once if there is no room for `kept_bytes`.
    pub async fn reserve_answer(&self, bytes: usize, kept_bytes: usize) -> Result<(), Exhausted> {
        self.reserve(bytes, async |call, bytes| {
            let mut kept = call.account.charge();
            if !kept.grow_within(Level::Tight, kept_bytes) {
                return Reservation::take(&call.account, bytes).map(Share::Reserved);
            }
            within_max_wait(call.wait(bytes, false)).await
        })
        .await
    }

    /// The same for an answer that the client cannot ask for again, as of a write or a watch. It waits as long as
    /// necessary.
    ///
    /// # Errors
    ///
    /// If the process lacks the memory.
    pub async fn wait_for_answer(&self, bytes: usize, kept_bytes: usize) -> Result<(), Exhausted> {
        self.reserve(bytes, async |call, bytes| {
            let mut kept = call.account.charge();
            kept.resize(kept_bytes);
            call.wait(bytes, false).await
        })
        .await
    }

    async fn reserve(
        &self,
        bytes: usize,
        wait: impl AsyncFnOnce(&Call, usize) -> Result<Share, Exhausted>,
    ) -> Result<(), Exhausted> {
        let Some(call) = self.0.as_ref().filter(|_| bytes > SMALL_BYTES) else { return Ok(()) };
        let bytes = if call.is_json.load(Relaxed) { bytes * JSON_PERCENT / 100 } else { bytes };
        if let Some(arriving_bytes) = call.drop_shares() {
            // A stream may receive while it answers, and must not keep a reservation while it waits for another.
            let mut charge = call.account.charge();
            charge.resize(arriving_bytes);
            call.shares().request = Some(Share::Charged(charge));
        }
        let share = match Share::medium(&call.account, bytes) {
            Some(share) => share,
            // Boxed, so that the futures of small calls stay small.
            None => Box::pin(wait(call, bytes)).await.map_err(|reason| call.refuse(reason))?,
        };
        call.shares().answer = Some(share);
        Ok(())
    }

    /// Whether the call may produce its next frame. While memory is short, it first waits until the earlier ones
    /// are sent.
    ///
    /// # Errors
    ///
    /// If the connection is being closed.
    pub fn poll_ready(&self, context: &Context<'_>) -> Poll<Result<(), Exhausted>> {
        let Some(call) = &self.0 else { return Poll::Ready(Ok(())) };
        if call.account.is_closed() {
            return Poll::Ready(Err(Exhausted::Busy));
        }
        if call.unsent_frames.load(Relaxed) > 0 && call.account.budget.is_at(Level::Tight) {
            call.sender.register(context.waker());
            if call.unsent_frames.load(SeqCst) > 0 {
                return Poll::Pending;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Makes the frame `data` count until it is sent. Returns its first piece, and the others.
    ///
    /// # Errors
    ///
    /// If it is large, has no share, and finds no room.
    pub fn send(&self, data: Bytes) -> Result<(Bytes, Unsent), Exhausted> {
        let Some(call) = &self.0 else { return Ok((data, Unsent::default())) };
        let share = call.share_for(data.len()).map_err(|reason| call.refuse(reason))?;
        if share.is_some() {
            let mut rest = Unsent { data, owner: share.map(|it| (call.clone(), Arc::new(it))) };
            return Ok((rest.next().unwrap_or_default(), rest));
        }
        let is_included = data.len() <= INCLUDED_BYTES && !call.has_answered.load(Relaxed);
        call.has_answered.store(true, Relaxed);
        let charged_bytes = if is_included { 0 } else { data.len() + 2 * FRAME_BYTES };
        Ok((Piece::wrap(call, data, charged_bytes, None), Unsent::default()))
    }

    /// The service has ended the call.
    pub fn end(&self) {
        if let Some(call) = self.with_shares() {
            call.drop_shares();
        }
    }

    fn with_shares(&self) -> Option<&Arc<Call>> {
        self.0.as_ref().filter(|call| call.has_shares.load(Relaxed))
    }
}

impl fmt::Debug for CallMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallMemory").finish_non_exhaustive()
    }
}

async fn within_max_wait(
    share: impl Future<Output = Result<Share, Exhausted>>,
) -> Result<Share, Exhausted> {
    tokio::time::timeout(MAX_WAIT, share).await.unwrap_or(Err(Exhausted::Busy))
}

impl Call {
    fn shares(&self) -> std::sync::MutexGuard<'_, Shares> {
        self.has_shares.store(true, Relaxed);
        lock(&self.shares)
    }

    /// Returns the size of the request's share if that request is still arriving.
    fn drop_shares(&self) -> Option<usize> {
        let mut shares = self.shares();
        shares.answer = None;
        shares.request.take().filter(|_| shares.is_arriving).map(|share| share.bytes())
    }

    /// Charges `bytes` until the call ends.
    fn keep(&self, bytes: usize) {
        self.account.add(bytes);
        self.base_bytes.fetch_add(bytes, Relaxed);
    }

    fn refuse(&self, reason: Exhausted) -> Exhausted {
        self.account.budget.refuse(reason)
    }

    async fn wait(&self, bytes: usize, is_request: bool) -> Result<Share, Exhausted> {
        Reservation::wait(&self.account, bytes, is_request).await.map(Share::Reserved)
    }

    /// Enlarges the `reservation` of a request. If that must wait, what has arrived becomes a charge meanwhile.
    async fn grow(&self, mut reservation: Reservation, bytes: usize) -> Result<Share, Exhausted> {
        let mut kept = self.account.charge();
        match reservation.resize(bytes) {
            Err(Exhausted::Busy) if kept.grow_within(Level::Tight, reservation.bytes() / 2) => {
                drop(reservation);
                within_max_wait(self.wait(bytes, true)).await
            }
            resized => resized.map(|()| Share::Reserved(reservation)),
        }
    }

    /// The share for a frame of `bytes`. `None` for a small one.
    fn share_for(&self, bytes: usize) -> Result<Option<Share>, Exhausted> {
        let is_small = bytes <= COMBINED_BYTES;
        let prepaid = self.has_shares.load(Relaxed).then(|| {
            let mut shares = self.shares();
            // An answer that repeats its request, such as the key of a granted lock, is never refused.
            let may_cover = !is_small && !shares.is_arriving;
            let covers = |request: &mut Share| may_cover && request.bytes() >= bytes;
            shares.answer.take().or_else(|| shares.request.take_if(covers))
        });
        let mut share = match prepaid.flatten() {
            _ if is_small => return Ok(None),
            Some(share) => share,
            None => Share::take(&self.account, bytes)?,
        };
        match &mut share {
            Share::Charged(charge) => charge.resize(bytes),
            Share::Reserved(reservation) => {
                reservation.resize(bytes.min(reservation.bytes()))?;
                reservation.begin_transfer(bytes);
            }
        }
        Ok(Some(share))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let base_bytes = *self.base_bytes.get_mut();
        self.account.backlog.on_call_ended(base_bytes / 4);
        self.account.release(base_bytes + *self.open_request_bytes.get_mut());
        if let bytes @ 1.. = *self.session_bytes.get_mut() {
            self.account.end_session(bytes);
        }
        self.account.open_calls.fetch_sub(1, Relaxed);
    }
}

/// The remaining pieces of a large frame.
#[derive(Default)]
pub struct Unsent {
    data: Bytes,
    owner: Option<(Arc<Call>, Arc<Share>)>,
}

impl Unsent {
    pub fn bytes(&self) -> usize {
        self.data.len()
    }
}

impl Iterator for Unsent {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let (call, share) = self.owner.as_ref()?;
        let data = self.data.split_to(self.data.len().min(PIECE_BYTES));
        let piece = Piece::wrap(call, data, FRAME_BYTES, Some(share.clone()));
        if self.data.is_empty() {
            *self = Unsent::default();
        }
        Some(piece)
    }
}

/// Bytes of an answer. The library drops them when it has sent them, or when the call is reset.
struct Piece {
    data: Bytes,
    call: Arc<Call>,
    charged_bytes: usize,
    share: Option<Arc<Share>>,
}

impl Piece {
    fn wrap(
        call: &Arc<Call>,
        data: Bytes,
        charged_bytes: usize,
        share: Option<Arc<Share>>,
    ) -> Bytes {
        if charged_bytes > 0 {
            call.account.add(charged_bytes);
            call.unsent_frames.fetch_add(1, Relaxed);
        }
        Bytes::from_owner(Piece { data, call: call.clone(), charged_bytes, share })
    }
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        let call = &self.call;
        if let Some(reservation) = self.share.as_deref().and_then(Share::reservation) {
            reservation.advance(self.data.len());
        }
        if call.open_request_bytes.load(Relaxed) > 0 {
            call.account.release(call.open_request_bytes.swap(0, Relaxed));
        }
        if self.charged_bytes > 0 {
            call.account.release(self.charged_bytes);
            if call.unsent_frames.fetch_sub(1, SeqCst) == 1 {
                call.sender.wake();
            }
        }
    }
}
