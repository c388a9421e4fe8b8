//! What one call occupies: itself, its request, and its answers until they have left the HTTP library.
//!
//! A message above [`SMALL_BYTES`] needs an *allotment* before it is allocated. That is a charge if the message is of
//! medium size and there is ample room, and otherwise a reservation.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::task::AtomicWaker;

use super::backlog::FRAME_BYTES;
use super::reservations::{MAX_WAIT, Reservation};
use super::sessions::MAX_CALL_BYTES;
use super::{Account, Charge, Exhausted, Holding, Level, Limit};
use holdfast_base::sync::locked;

/// Messages that need up to this much are charged without a check.
pub const SMALL_BYTES: usize = 8 << 10;
/// Up to this size, a message needs no reservation while there is ample room. So ordinary calls never lock the queue.
const MEDIUM_BYTES: usize = 128 << 10;
/// Streams combine small messages into frames of up to this size.
const COMBINED_BYTES: usize = 48 << 10;
/// A large answer is passed to the library in pieces of this size, which show how fast the client reads.
const PIECE_BYTES: usize = 64 << 10;

/// A call with its task, its stream in the library, and a request and an answer of up to [`INCLUDED_BYTES`].
const CALL_BYTES: usize = 6 << 10;
/// Enough for the messages of a lock, which then need no charge of their own.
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
#[derive(Debug, Clone, Copy, Default)]
pub struct CallKind {
    /// A stream, or a call that may wait for a lock.
    pub is_lasting: bool,
    /// It ends or prolongs a lock or lease. Refusing it would free nothing.
    pub is_never_refused: bool,
    pub uses_locks: bool,
    /// It begins something that lasts, and cannot be a holder that returns. See [`CallMemory::check_share`].
    pub is_new_work: bool,
    /// It counts towards [`Limit::LockStreams`].
    pub is_lock_stream: bool,
    /// A stream that keeps a lease alive. A session reports by itself whether it holds a lock.
    pub is_holding: bool,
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
    lasting: OnceLock<Lasting>,
    /// Charged until the next frame is sent.
    open_request_bytes: AtomicUsize,
    unsent_frames: AtomicUsize,
    /// Woken when all frames are sent.
    sender: AtomicWaker,
    has_answered: AtomicBool,
    is_json: AtomicBool,
    /// Whether `allotments` was ever used. Small calls never lock it.
    has_allotments: AtomicBool,
    allotments: Mutex<Allotments>,
}

/// What a lasting call adds to the tenancy of its connection.
struct Lasting {
    bytes: usize,
    is_lock_stream: bool,
    holding: Option<Holding>,
}

#[derive(Default)]
struct Allotments {
    request: Option<Allotment>,
    /// Whether the client is still sending that request.
    is_arriving: bool,
    answer: Option<Allotment>,
    /// The receive buffer of a stream, which keeps the size of its largest message.
    buffer_bytes: usize,
}

enum Allotment {
    Charged(Charge),
    Reserved(Reservation),
}

impl Allotment {
    fn medium(account: &Arc<Account>, bytes: usize) -> Option<Allotment> {
        let mut charge = account.charge();
        if bytes <= SMALL_BYTES {
            charge.resize(bytes);
        } else if bytes > MEDIUM_BYTES || !charge.grow_within(Level::Half, bytes) {
            return None;
        }
        Some(Allotment::Charged(charge))
    }

    /// For an answer that exists already, and so cannot wait.
    fn take(account: &Arc<Account>, bytes: usize) -> Result<Allotment, Exhausted> {
        if let Some(allotment) = Allotment::medium(account, bytes) {
            return Ok(allotment);
        }
        Reservation::take(account, bytes).map(Allotment::Reserved).or_else(|reason| {
            let mut charge = account.charge();
            charge
                .grow_within(Level::Critical, bytes)
                .then_some(Allotment::Charged(charge))
                .ok_or(reason)
        })
    }

    fn bytes(&self) -> usize {
        match self {
            Allotment::Charged(charge) => charge.bytes(),
            Allotment::Reserved(reservation) => reservation.bytes(),
        }
    }

    fn reservation(&self) -> Option<&Reservation> {
        if let Allotment::Reserved(reservation) = self { Some(reservation) } else { None }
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
            lasting: OnceLock::new(),
            open_request_bytes: AtomicUsize::new(0),
            unsent_frames: AtomicUsize::new(0),
            sender: AtomicWaker::new(),
            has_answered: AtomicBool::new(false),
            is_json: AtomicBool::new(false),
            has_allotments: AtomicBool::new(false),
            allotments: Mutex::default(),
        })))
    }

    /// Decides whether the call may start.
    ///
    /// # Errors
    ///
    /// If memory is short, and the connection is heavy.
    pub fn admit(&self, kind: CallKind) -> Result<(), Exhausted> {
        let Some(call) = &self.0 else { return Ok(()) };
        let level = if kind.is_lasting { Level::Tight } else { Level::Critical };
        if !kind.is_never_refused && call.account.is_refused_at(level) {
            call.account.note_refusal(kind.is_lasting);
            return Err(Exhausted::Busy);
        }
        if kind.uses_locks {
            call.account.uses_locks.store(true, Relaxed);
        }
        if kind.is_lasting {
            call.lasting.get_or_init(|| call.begin_lasting(kind));
        }
        Ok(())
    }

    /// Whether [`CallMemory::check_share`] may fail. If not, the caller need not be known yet.
    pub fn is_crowded(&self) -> bool {
        self.0.as_ref().is_some_and(|call| call.account.budget.is_crowded())
    }

    /// Decides whether this call, which is admitted and authenticated, may begin new lasting work.
    ///
    /// # Errors
    ///
    /// If its user has its share of a limit that the call needs.
    pub fn check_share(&self) -> Result<(), Exhausted> {
        let Some(call) = &self.0 else { return Ok(()) };
        let check = |limit| call.account.budget.check_share(&call.account.payer(), limit);
        let lasting = call.lasting.get();
        if lasting.is_some_and(|it| it.is_lock_stream) {
            check(Limit::LockStreams)?;
        }
        self.check_share_of_descriptors()?;
        match lasting {
            // A LeaseGrant keeps nothing open, but the stream that follows it does, and cannot be refused.
            None => check(Limit::HoldingBytes),
            Some(_) if call.session_bytes.load(Relaxed) > 0 => check(Limit::SessionBytes),
            Some(_) => check(Limit::LastingBytes),
        }
    }

    /// The part of [`CallMemory::check_share`] for a call after which only its connection may stay open.
    pub fn check_share_of_descriptors(&self) -> Result<(), Exhausted> {
        let Some(call) = &self.0 else { return Ok(()) };
        let lasting_calls = locked(&call.account.tenancy).lasting_calls;
        // A further call takes no further descriptor.
        if lasting_calls > usize::from(call.lasting.get().is_some()) {
            return Ok(());
        }
        call.account.budget.check_share(&call.account.payer(), Limit::Connections)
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

    /// Makes sure that the current request has an allotment of `bytes`. The client has yet to send `missing_bytes`.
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
        let before = call.allotments().request.take();
        let allotment = match before {
            Some(allotment) if allotment.bytes() >= bytes => Ok(allotment),
            Some(Allotment::Reserved(reservation)) => call.grow(reservation, bytes).await,
            _charged => match Allotment::medium(&call.account, bytes) {
                Some(allotment) => Ok(allotment),
                None => within_max_wait(call.wait(bytes, true)).await,
            },
        };
        let allotment = allotment.map_err(|reason| call.refuse(reason))?;
        if let Some(reservation) = allotment.reservation() {
            reservation.begin_transfer(missing_bytes);
        }
        let mut allotments = call.allotments();
        (allotments.request, allotments.is_arriving) = (Some(allotment), missing_bytes > 0);
        Ok(())
    }

    /// Adds `bytes` to the allotment of the request, for the work that it causes. Fails like
    /// [`CallMemory::reserve_request`].
    pub async fn reserve_work(&self, bytes: usize) -> Result<(), Exhausted> {
        let Some(call) = &self.0 else { return Ok(()) };
        let before = call.allotments().request.as_ref().map_or(0, Allotment::bytes);
        self.reserve_request(before + bytes, 0).await
    }

    /// More of the request has arrived.
    pub fn on_received(&self, bytes: usize) {
        if let Some(call) = self.with_allotments()
            && let Some(Allotment::Reserved(reservation)) = &call.allotments().request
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

    /// A stream has processed a request of `bytes` that had an allotment. Only its buffer remains.
    pub fn on_processed(&self, bytes: usize) {
        let Some(call) = &self.0 else { return };
        let mut allotments = call.allotments();
        let (allotment, growth_bytes) =
            (allotments.request.take(), bytes.saturating_sub(allotments.buffer_bytes));
        allotments.buffer_bytes += growth_bytes;
        drop((allotments, allotment));
        call.keep(growth_bytes);
    }

    /// Gets an allotment of `bytes` for the next answer of a read. While it waits, the call keeps `kept_bytes`.
    ///
    /// # Errors
    ///
    /// After [`MAX_WAIT`]; at once if there is no room for `kept_bytes`.
    pub async fn reserve_answer(&self, bytes: usize, kept_bytes: usize) -> Result<(), Exhausted> {
        self.reserve(bytes, async |call, bytes| {
            let mut kept = call.account.charge();
            if !kept.grow_within(Level::Tight, kept_bytes) {
                return Reservation::take(&call.account, bytes).map(Allotment::Reserved);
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
        wait: impl AsyncFnOnce(&Call, usize) -> Result<Allotment, Exhausted>,
    ) -> Result<(), Exhausted> {
        let Some(call) = self.0.as_ref().filter(|_| bytes > SMALL_BYTES) else { return Ok(()) };
        let bytes = if call.is_json.load(Relaxed) { bytes * JSON_PERCENT / 100 } else { bytes };
        if let Some(arriving_bytes) = call.drop_allotments() {
            // A stream may receive while it answers, and must not keep a reservation while it waits for another.
            let mut charge = call.account.charge();
            charge.resize(arriving_bytes);
            call.allotments().request = Some(Allotment::Charged(charge));
        }
        let allotment = match Allotment::medium(&call.account, bytes) {
            Some(allotment) => allotment,
            // Boxed, so that the futures of small calls stay small.
            None => Box::pin(wait(call, bytes)).await.map_err(|reason| call.refuse(reason))?,
        };
        call.allotments().answer = Some(allotment);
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
    /// If it is large, has no allotment, and finds no room.
    pub fn send(&self, data: Bytes) -> Result<(Bytes, Unsent), Exhausted> {
        let Some(call) = &self.0 else { return Ok((data, Unsent::default())) };
        let allotment = call.allotment_for(data.len()).map_err(|reason| call.refuse(reason))?;
        if allotment.is_some() {
            let mut rest = Unsent { data, owner: allotment.map(|it| (call.clone(), Arc::new(it))) };
            return Ok((rest.next().unwrap_or_default(), rest));
        }
        let is_included = data.len() <= INCLUDED_BYTES && !call.has_answered.load(Relaxed);
        call.has_answered.store(true, Relaxed);
        let charged_bytes = if is_included { 0 } else { data.len() + 2 * FRAME_BYTES };
        Ok((Piece::wrap(call, data, charged_bytes, None), Unsent::default()))
    }

    /// The service has ended the call.
    pub fn end(&self) {
        if let Some(call) = self.with_allotments() {
            call.drop_allotments();
        }
    }

    fn with_allotments(&self) -> Option<&Arc<Call>> {
        self.0.as_ref().filter(|call| call.has_allotments.load(Relaxed))
    }
}

impl fmt::Debug for CallMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallMemory").finish_non_exhaustive()
    }
}

async fn within_max_wait(
    allotment: impl Future<Output = Result<Allotment, Exhausted>>,
) -> Result<Allotment, Exhausted> {
    tokio::time::timeout(MAX_WAIT, allotment).await.unwrap_or(Err(Exhausted::Busy))
}

impl Call {
    fn allotments(&self) -> std::sync::MutexGuard<'_, Allotments> {
        self.has_allotments.store(true, Relaxed);
        locked(&self.allotments)
    }

    /// Returns the size of the request's allotment if that request is still arriving.
    fn drop_allotments(&self) -> Option<usize> {
        let mut allotments = self.allotments();
        allotments.answer = None;
        allotments
            .request
            .take()
            .filter(|_| allotments.is_arriving)
            .map(|allotment| allotment.bytes())
    }

    fn begin_lasting(&self, kind: CallKind) -> Lasting {
        let holding = kind.is_holding.then(|| self.account.holding());
        self.keep(LASTING_CALL_BYTES);
        let bytes = self.base_bytes.load(Relaxed);
        self.account.change_tenancy(|tenancy| {
            tenancy.lasting_calls += 1;
            tenancy.lasting_bytes += bytes;
            tenancy.lock_streams += usize::from(kind.is_lock_stream);
            tenancy.holding_calls += usize::from(kind.is_holding);
        });
        Lasting { bytes, is_lock_stream: kind.is_lock_stream, holding }
    }

    /// Charges `bytes` until the call ends.
    fn keep(&self, bytes: usize) {
        self.account.add(bytes);
        self.base_bytes.fetch_add(bytes, Relaxed);
    }

    fn refuse(&self, reason: Exhausted) -> Exhausted {
        self.account.budget.refuse(reason)
    }

    async fn wait(&self, bytes: usize, is_request: bool) -> Result<Allotment, Exhausted> {
        Reservation::wait(&self.account, bytes, is_request).await.map(Allotment::Reserved)
    }

    /// Enlarges the `reservation` of a request. If that must wait, what has arrived becomes a charge meanwhile.
    async fn grow(
        &self,
        mut reservation: Reservation,
        bytes: usize,
    ) -> Result<Allotment, Exhausted> {
        let mut kept = self.account.charge();
        match reservation.resize(bytes) {
            Err(Exhausted::Busy) if kept.grow_within(Level::Tight, reservation.bytes() / 2) => {
                drop(reservation);
                within_max_wait(self.wait(bytes, true)).await
            }
            resized => resized.map(|()| Allotment::Reserved(reservation)),
        }
    }

    /// The allotment for a frame of `bytes`. `None` for a small one.
    fn allotment_for(&self, bytes: usize) -> Result<Option<Allotment>, Exhausted> {
        let is_small = bytes <= COMBINED_BYTES;
        let prepaid = self.has_allotments.load(Relaxed).then(|| {
            let mut allotments = self.allotments();
            // An answer that repeats its request, such as the key of a granted lock, is never refused.
            let may_cover = !is_small && !allotments.is_arriving;
            let covers = |request: &mut Allotment| may_cover && request.bytes() >= bytes;
            allotments.answer.take().or_else(|| allotments.request.take_if(covers))
        });
        let mut allotment = match prepaid.flatten() {
            _ if is_small => return Ok(None),
            Some(allotment) => allotment,
            None => Allotment::take(&self.account, bytes)?,
        };
        match &mut allotment {
            Allotment::Charged(charge) => charge.resize(bytes),
            Allotment::Reserved(reservation) => {
                reservation.resize(bytes.min(reservation.bytes()))?;
                reservation.begin_transfer(bytes);
            }
        }
        Ok(Some(allotment))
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
        if let Some(lasting) = self.lasting.get() {
            self.account.change_tenancy(|tenancy| {
                tenancy.lasting_calls -= 1;
                tenancy.lasting_bytes -= lasting.bytes;
                tenancy.lock_streams -= usize::from(lasting.is_lock_stream);
                tenancy.holding_calls -= usize::from(lasting.holding.is_some());
            });
        }
        self.account.open_calls.fetch_sub(1, Relaxed);
    }
}

/// The remaining pieces of a large frame.
#[derive(Default)]
pub struct Unsent {
    data: Bytes,
    owner: Option<(Arc<Call>, Arc<Allotment>)>,
}

impl Unsent {
    pub fn bytes(&self) -> usize {
        self.data.len()
    }
}

impl Iterator for Unsent {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let (call, allotment) = self.owner.as_ref()?;
        let data = self.data.split_to(self.data.len().min(PIECE_BYTES));
        let piece = Piece::wrap(call, data, FRAME_BYTES, Some(allotment.clone()));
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
    allotment: Option<Arc<Allotment>>,
}

impl Piece {
    fn wrap(
        call: &Arc<Call>,
        data: Bytes,
        charged_bytes: usize,
        allotment: Option<Arc<Allotment>>,
    ) -> Bytes {
        if charged_bytes > 0 {
            call.account.add(charged_bytes);
            call.unsent_frames.fetch_add(1, Relaxed);
        }
        Bytes::from_owner(Piece { data, call: call.clone(), charged_bytes, allotment })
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
        if let Some(reservation) = self.allotment.as_deref().and_then(Allotment::reservation) {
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
