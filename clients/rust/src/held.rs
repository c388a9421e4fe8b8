//! The guard of a granted request.

use std::fmt;
use std::future::poll_fn;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::future::pending;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::client::Client;
use crate::error::{Cause, Error, Loss};
use crate::hook::{Announced, Trace};
use crate::machine::{self, Asked, Event};
use crate::pb::holdfast::session_request::Relax;
use crate::pb::holdfast::session_response::Held as Place;
use crate::request::Request;
use crate::session::Session;
use crate::state::{SharedState, State};
use crate::work::{Enclosing, Origin, Role, as_work_of, note_result};

/// Holds the locks of a request. It has all methods of [`Grant`].
///
/// The locks are released, without waiting, when the last clone is dropped. That also holds after a loss, so pass a
/// clone to each task or thread that works under them: as far as it is up to this client, no successor starts before
/// they have stopped. To wait for the release, call [`Held::release`] or [`Grant::released`].
///
/// ```no_run
/// # async fn export(slot: u32) {}
/// # async fn example(hf: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// let permit = hf.semaphore("exports", 3).acquire().await?;
/// tokio::select! {
///     () = export(permit.slot()) => {}
///     loss = permit.lost() => return Err(loss.into()),
/// }
/// # Ok(()) }
/// ```
///
/// Work that cannot be dropped checks for itself:
///
/// ```no_run
/// # fn convert(part: u32) {}
/// # async fn example(hf: holdfast_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let held = hf.lock("conversion").acquire().await?;
/// tokio::task::spawn_blocking(move || {
///     (0..100).try_for_each(|part| held.check().map(|()| convert(part)))
/// })
/// .await??;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
#[must_use = "dropping the guard releases the lock"]
pub struct Held {
    grant: Grant,
    pub(crate) ticket: Arc<Ticket>,
    /// Dropped after the ticket.
    _trace: Option<Arc<Trace>>,
}

/// The token and the state of a hold. Unlike a [`Held`], a clone of this does not keep the locks.
#[derive(Clone)]
pub struct Grant {
    pub(crate) view: View,
    token: i64,
    revision: i64,
    lease: i64,
    /// That of the cluster which has granted it.
    generation: u64,
    /// As granted. Only weights and limits change later.
    places: Arc<[Place]>,
}

/// A request that leaves when this is dropped.
pub(crate) struct Ticket {
    pub view: View,
    /// In the caller's order.
    pub names: Vec<bytes::Bytes>,
    pub role: Role,
    /// Keeps the session open.
    client: Client,
}

/// Access to the state of a request.
#[derive(Clone)]
pub(crate) struct View {
    pub session: Arc<Session>,
    ticket: machine::Ticket,
    pub state: SharedState,
}

impl Held {
    pub(crate) async fn granted(
        ticket: &Arc<Ticket>,
        trace: Option<&Arc<Trace>>,
    ) -> Result<Held, Error> {
        if ticket.view.session.is_inherited() {
            return Err(Loss::new(Cause::Forked).into());
        }
        let grant = ticket.granted().await;
        if let Some(trace) = trace {
            trace.note_result(grant.as_ref().map(Grant::token));
        }
        Ok(Held { grant: grant?, ticket: ticket.clone(), _trace: trace.cloned() })
    }

    /// A guard for a task of the library. Dropping it never calls the hook.
    pub(crate) fn for_background(&self) -> Held {
        Held { grant: self.grant(), ticket: self.ticket.clone(), _trace: None }
    }

    /// A handle that does not keep the locks.
    pub fn grant(&self) -> Grant {
        self.grant.clone()
    }

    /// Releases the locks, and waits until the cluster has done so. Other clones become invalid, and must be dropped
    /// for this to finish.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the locks were lost before. [`Error::Unavailable`] after the client's time limit; the client
    /// keeps trying. The error of [`Client::close`](crate::Client::close), if that gives up first.
    pub async fn release(self) -> Result<(), Error> {
        let (grant, _client) = (self.grant(), self.ticket.client.clone());
        grant.view.stop();
        drop(self);
        grant.released().await
    }

    /// Returns whether a member may release the places of this stopped hold, because no other guard keeps them.
    pub(crate) fn cede_release(&self) -> bool {
        let is_last = Arc::strong_count(&self.ticket) == 1;
        self.view.state.modify(|state| state.has_ceded_release = is_last);
        is_last
    }

    /// Polls `work` as long as the locks are held. Afterwards, or if this is dropped, clones of the guard are invalid.
    pub(crate) async fn supervise<T>(self, work: impl Future<Output = T>) -> Result<T, Loss> {
        // Locals are dropped in reverse, and before `self`: the work ends first, and the places are left last.
        let mut stop = StopOnDrop { held: &self, has_returned: false };
        let (mut work, mut lost) = (pin!(work), pin!(self.lost()));
        poll_fn(|context| {
            // After a pause of the process, the work may be woken before the session's thread.
            self.check()?;
            if let Poll::Ready(loss) = lost.as_mut().poll(context) {
                return Poll::Ready(Err(loss));
            }
            let polled = as_work_of(&self, || work.as_mut().poll(context));
            stop.has_returned = polled.is_ready();
            polled.map(|output| match self.check() {
                Err(loss) if loss.cause != Cause::Released => Err(loss),
                _ => Ok(output),
            })
        })
        .await
    }
}

struct StopOnDrop<'a> {
    held: &'a Held,
    has_returned: bool,
}

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        let View { session, state, .. } = &self.held.view;
        if !self.has_returned && !session.is_inherited() {
            state.modify(|state| state.was_interrupted = true);
            // What the work has started runs until its callbacks have stopped it.
            if state.borrow().aborts > 0 {
                let held = self.held.for_background();
                session.runtime.spawn(async move {
                    held.view.wait_for(|it| (it.aborts == 0).then_some(())).await
                });
            }
        }
        self.held.view.stop();
    }
}

impl Deref for Held {
    type Target = Grant;

    fn deref(&self) -> &Grant {
        &self.grant
    }
}

impl Grant {
    /// The fencing token, which is the same for all names. Later grants have greater ones.
    pub fn token(&self) -> i64 {
        self.token
    }

    /// The slot of the first name: below its limit, and distinct among its holders.
    pub fn slot(&self) -> u32 {
        self.places[0].slot
    }

    /// The floor of the first name: no smaller token holds it, or ever will. For an exclusive lock it is the token.
    pub fn floor(&self) -> i64 {
        self.places[0].floor
    }

    /// The key, weight, limit, slot and floor of each name, in the order of the request.
    pub fn places(&self) -> Vec<Place> {
        let mut places = self.places.to_vec();
        if !self.view.session.is_inherited()
            && let Some(Ok((_, granted))) = &self.view.state.borrow().outcome
        {
            for place in &mut places {
                if let Some(latest) = granted.places.iter().find(|it| it.name == place.name) {
                    (place.weight, place.limit) = (latest.weight, latest.limit);
                }
            }
        }
        places
    }

    /// A revision at which all names were held.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The session's lease. Keys that are attached to it end with the session.
    pub fn lease(&self) -> i64 {
        self.lease
    }

    /// Whether the locks are still held. This reads the clock, so it is accurate even just after a pause. Once false,
    /// it stays so.
    ///
    /// The process can be paused again before its next step, and an operator can take a lock by force. Only the
    /// [`token`](Grant::token) protects data from that.
    pub fn valid(&self) -> bool {
        self.check().is_ok()
    }

    /// As [`Grant::valid`], for use with `?`.
    ///
    /// # Errors
    ///
    /// Why the locks are no longer held.
    pub fn check(&self) -> Result<(), Loss> {
        if self.view.session.is_inherited() {
            return Err(Loss::new(Cause::Forked));
        }
        self.view.session.handle(Event::Tick);
        self.view.state.borrow().loss.clone().map_or(Ok(()), Err)
    }

    /// Fails if a fenced call must not be sent.
    pub(crate) fn check_fence(&self) -> Result<(), Loss> {
        let View { session, state, .. } = &self.view;
        self.check().or_else(|loss| {
            // Another cluster may have given the same token to another holder.
            let is_own = !session.is_inherited() && session.route.generation() == self.generation;
            let now = (session.setup.clock)();
            if is_own && state.borrow().is_stopping(now) { Ok(()) } else { Err(loss) }
        })
    }

    /// Waits until the locks are no longer held.
    pub async fn lost(&self) -> Loss {
        match self.check() {
            Ok(()) => self.view.wait_for(|state| state.loss.clone()).await,
            Err(loss) => loss,
        }
    }

    /// Calls `abort` on a thread of its own if the hold ends before it is released. Use it for work that dropping a
    /// future does not stop, such as a child process. It is also called when the library drops unfinished work, as for
    /// a transfer or a moved shard. The library then leaves the locks only after `abort` has returned.
    #[allow(clippy::disallowed_methods, reason = "the session does not depend on this thread")]
    pub fn on_lost(&self, abort: impl FnOnce(Loss) + Send + 'static) {
        if self.view.session.is_inherited() {
            return abort(Loss::new(Cause::Forked));
        }
        let grant = self.clone();
        self.view.state.modify(|state| state.aborts += 1);
        self.view.session.runtime.spawn(async move {
            let loss = grant.lost().await;
            let is_due = loss.cause != Cause::Released || grant.view.state.borrow().was_interrupted;
            // The closure is dropped there too, because that can run code of the application. Its panic is printed.
            _ = tokio::task::spawn_blocking(move || is_due.then(|| abort(loss))).await;
            grant.view.state.modify(|state| state.aborts -= 1);
        });
    }

    /// Waits until all guards are dropped and the cluster has released the locks, so that others can find them free.
    ///
    /// # Errors
    ///
    /// As [`Held::release`].
    pub async fn released(&self) -> Result<(), Error> {
        let View { session, .. } = &self.view;
        if session.is_inherited() {
            return Err(Loss::new(Cause::Forked).into());
        }
        let view = self.view.clone();
        let waited = session.within(async move { view.wait_for(|it| it.left.clone()).await }).await;
        // A close ends the runtime of that wait, perhaps before it has seen the result.
        self.view.state.borrow().left.clone().unwrap_or(waited)
    }

    /// Waits for the next request from another client to release the locks. The holder decides. Each request is
    /// returned once, and the latest 16 are kept.
    pub async fn asked(&self) -> Asked {
        self.view.asked().await
    }

    /// Reports progress to the [watchdog](crate::Config::watchdog).
    pub fn progress(&self) {
        self.view.handle(Event::Progress);
    }

    /// Turns all names into read locks, which keep their position and token. Finish all writes first.
    ///
    /// # Errors
    ///
    /// As [`Grant::relax`].
    pub async fn downgrade(&self) -> Result<(), Error> {
        for place in self.places.iter() {
            self.relax(&place.name, 1, u32::MAX).await?;
        }
        Ok(())
    }

    /// Lowers the weight or raises the limit of one name. This lasts through outages, until it is done or the locks
    /// are lost, and it takes effect even if the future is dropped.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] for another name, a higher weight or a lower limit; [`Error::Lost`].
    pub async fn relax(
        &self,
        name: impl AsRef<[u8]>,
        weight: u32,
        limit: u32,
    ) -> Result<(), Error> {
        let View { session, ticket, state } = &self.view;
        let (caller, answer) = oneshot::channel();
        let register = || {
            state.modify(|state| state.relaxing.extend(state.loss.is_none().then_some(caller)));
        };
        let relax = Relax { id: 0, name: name.as_ref().to_vec().into(), weight, limit };
        session.handle_after(register, Event::Relax(*ticket, relax));
        match answer.await {
            Ok(answer) => answer,
            Err(_) => Err(self.lost().await.into()),
        }
    }
}

impl fmt::Debug for Grant {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = formatter.debug_struct("Grant");
        fields.field("token", &self.token).field("places", &self.places()).finish_non_exhaustive()
    }
}

impl Ticket {
    /// Also returns the trace for the hook, if the client has one.
    pub fn enter(request: Request) -> Result<(Ticket, Option<Arc<Trace>>), Error> {
        let Request { client, mut wish, role, site, is_background } = request;
        let session = client.session()?.clone();
        let announced = if is_background { None } else { Announced::new(&session, &mut wish) };
        let names = wish.wants.iter().map(|want| want.name.clone()).collect();
        let origin = Origin { role, site, enclosing: Enclosing::here(&session) };
        let (ticket, state) = session.enter(wish, origin);
        let view = View { session, ticket, state };
        let trace = announced.map(|it| it.entered(view.clone()));
        Ok((Ticket { view, names, role, client }, trace))
    }

    async fn granted(&self) -> Result<Grant, Error> {
        let view = self.view.clone();
        let (lease, mut granted) = note_result(view.wait_for(|state| state.outcome.clone()).await)?;
        granted.places.sort_by_key(|place| self.names.iter().position(|it| *it == place.name));
        if !granted.places.iter().map(|place| &place.name).eq(&self.names) {
            return Err(Error::Unavailable("a member has granted other names".to_owned()));
        }
        let (token, revision, places) = (granted.token, granted.revision, granted.places.into());
        let generation = view.session.route.generation();
        Ok(Grant { view, token, revision, lease, generation, places })
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let View { session, ticket, state } = &self.view;
        let mark = || state.modify(|state| state.is_dropped = true);
        session.handle_after(mark, Event::Leave(*ticket));
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(&self.names).finish()
    }
}

impl View {
    /// Makes the guards invalid. The queue entries stay until the last one is dropped.
    pub fn stop(&self) {
        self.handle(|ticket| Event::Stop(ticket, Loss::new(Cause::Released)));
    }

    /// Passes an event about this request to the machine.
    pub fn handle(&self, event: impl FnOnce(machine::Ticket) -> Event) {
        self.session.handle(event(self.ticket));
    }

    pub async fn wait_for<T>(&self, read: impl Fn(&State) -> Option<T>) -> T {
        if self.session.is_inherited() {
            return pending().await;
        }
        self.state.wait_for(read).await
    }

    /// Notes how a call of this request's work has ended.
    pub fn note_result<T>(&self, result: &Result<T, Error>) {
        if !self.session.is_inherited() {
            let is_outage = matches!(result, Err(Error::Unavailable(_)));
            self.state.borrow().outage_at = is_outage.then(|| (self.session.setup.clock)());
        }
    }

    /// The time since the latest call of the work has failed for an outage, if it has.
    pub fn since_outage(&self) -> Option<Duration> {
        let at = (!self.session.is_inherited()).then(|| self.state.borrow().outage_at)??;
        Some((self.session.setup.clock)().saturating_sub(at))
    }

    /// Waits at most for `limit` until the cluster has released the locks, unless a guard still keeps them.
    pub async fn await_release(&self, limit: Duration) {
        if self.session.is_inherited() || !self.state.borrow().is_dropped {
            return;
        }
        let state = self.state.clone();
        let left =
            async move { timeout(limit, state.wait_for(|it| it.left.as_ref().map(drop))).await };
        // The client keeps trying, and the work has succeeded either way.
        _ = self.session.spawn(left).join().await;
    }

    /// Waits until the last guard is dropped. In a forked child that is at once.
    pub async fn dropped(&self) {
        if !self.session.is_inherited() {
            self.wait_for(|state| state.is_dropped.then_some(())).await;
        }
    }

    pub async fn asked(&self) -> Asked {
        loop {
            self.wait_for(|state| state.asked.front().map(drop)).await;
            let mut oldest = None;
            self.state.modify(|state| oldest = state.asked.pop_front());
            if let Some(asked) = oldest {
                return asked;
            }
        }
    }
}
