"""The client's side of the Session protocol, as a pure function of events and time.

    IDLE -> SEARCHING -> ATTACHING -> ATTACHED        any phase -> FINISHED
                ^------------+-----------+  after an error

The caller connects each attempt of a `Dial`, and offers it with `Found`. It ends every attempt
that is neither the `stream` nor in the `search` after a step.

Invariants:

- A hold is usable until the sending time of the last answered renewal, plus 95 % of the TTL,
  minus the grace. Each step checks this first, so a late answer cannot revive a hold.
- A hold that has ended keeps its places, and the session is renewed, until `Release` or until
  the watchdog evicts it.
- Each race of Attaches has a higher epoch, and renews from its first sending. Only the messages of
  its winner are read.
"""

from math import inf

from . import _errors as errors
from . import _messages as pb
from . import _refusals as refusals
from . import _timing as timing
from ._errors import Cause, HoldfastError
from ._requests import Phase, Requests, StreamState
from ._search import Attempt, Need, Search
from ._settings import Endpoint, Settings
from ._silence import PATIENCE_SECONDS, PROXIED_PATIENCE_SECONDS
from ._steps import (
    Acquire,
    Action,
    Begin,
    Check,
    Checked,
    Confirm,
    Dial,
    Disconnect,
    Event,
    Evicted,
    Explain,
    Failed,
    Found,
    Heartbeat,
    NewPassword,
    Notify,
    Overdue,
    Ready,
    Receipt,
    Received,
    Reconfigure,
    Relax,
    Release,
    Replaced,
    Send,
    Shutdown,
    Use,
)

#: The part of the TTL that the client relies on. The rest covers the drift of clocks.
_TRUSTED = 0.95
#: A thread that was kept from running renews earlier, by this multiple of that time.
_HURRY = 4
#: How long a closed client tries to revoke its lease.
CLOSE_SECONDS = 5.0
#: How much of that time one member may take, so that a silent one leaves time for another.
_CLOSE_PATIENCE_SECONDS = 2.0


class Machine(Requests):
    """One client's session, and its successors."""

    def __init__(self, settings: Settings, owner: str, search: Search) -> None:
        super().__init__(settings.watchdog)
        #: The latest granted TTL, and the asked one before that. Any thread may read it.
        self.ttl = settings.ttl
        self._settings, self._owner, self._search = settings, owner, search
        self._lease = self._epoch = self._last_ping = 0
        self._renewed_at = -inf
        #: How long the latest answer to an Open, Attach or Ping has taken.
        self._took = 0.0
        #: Since when a request has had no answer, and the member has sent nothing.
        self._expecting_since = inf
        self._checked: Attempt | None = None
        self._close_by = inf

    @property
    def stream(self) -> Attempt | None:
        return self._stream.attempt

    @property
    def now(self) -> float:
        """The time of the latest step."""
        return self._now

    def step(self, now: float, event: Event, starved: float = 0) -> list[Action]:
        """Applies an event at the time `now`, and returns what to do, in order.

        `starved` is how long the caller was kept from reading since its last step.
        """
        self._now, self._actions = now, []
        self._stream.starved += starved
        self._search.excuse(starved)
        self._silence.excuse(starved)
        self._expire()
        self._steer()
        match event:
            case Acquire() | Use():
                self._begin(event)
            case Release(handle):
                self._release(handle)
            case Receipt(handle, receipt):
                self._await_leave(handle, receipt)
            case Relax():
                self._relax(event)
            case Found(attempt) if attempt in self._search.attempts:
                self._connect(attempt)
            case Received(attempt, message):
                if attempt in self._search.attempts and not isinstance(message, pb.Move):
                    self._take(attempt)
                if attempt is self.stream:
                    self._stream.heard_at, self._expecting_since = now, inf
                    self._silence.note_response(now)
                    self._receive(attempt, message)
            case Heartbeat(attempt) if attempt is self.stream:
                self._silence.note_heartbeat(now)
            case Checked(attempt, winner) if self._is_running(attempt):
                self._end_check(attempt, winner)
            case Failed(attempt) if self._is_running(attempt):
                self._fail(attempt, event.error, event.stays)
            case Explain(handle):
                self._explain(handle)
            case Reconfigure(settings):
                self._settings = settings
                self.phase = Phase.SEARCHING if self.phase is Phase.IDLE else self.phase
            case NewPassword():
                self._stream.has_old_password = self.phase is Phase.ATTACHED
            case Replaced():
                self._give_up()
            case Shutdown():
                self._closing = True
                self._search.reset_backoff(now)
                self._fail_waiters(errors.Closed("the client is closed"))
                self._lose_all(Cause.CLOSED)
        self._advance()
        return self._actions

    def note_progress(self, at: float, handle: int) -> None:
        """Call it before a step, in the order of `at`, so that no timely report comes too late."""
        self._watchdog.note_progress(at, handle)

    def is_ending(self) -> bool:
        """Whether the client is closed, and all its work has returned."""
        return self._close_by < inf or self.phase is Phase.FINISHED

    def has_left_its_lease(self) -> bool:
        """Whether the client has closed, and no member has confirmed the end of its session."""
        return self.phase is Phase.FINISHED and bool(self._lease) and self._now >= self._close_by

    def has_finished_without(self, handle: int) -> bool:
        """Whether the client is closed, and the cluster has confirmed the end of this request."""
        is_open = self.phase is not Phase.FINISHED
        return not (is_open or handle in self._requests or handle in self._receipts)

    def deadline(self) -> float:
        """Returns when `step` is due even without an event."""
        times = [self._close_by, self._silent_at(), self._check_at(), self._reenter_at]
        times.append(self._search.due_at(self._holds_end()))
        if self._holding:
            times.append(self._usable_until())
        times.append(self._watchdog.due_at(self.ttl))
        if self._search.need is Need.MOVE:
            times.append(self._stream.move_until)
        if self._search.need is Need.RETURN:
            times.append(self._stream.return_until)
        if self._may_ping():
            times.append(self._ping_at())
        return min(times)

    # Time.

    def _usable_until(self) -> float:
        return self._renewed_at + _TRUSTED * self.ttl - self._settings.grace_for(self.ttl)

    def _holds_end(self) -> float | None:
        return self._usable_until() if self._holding else None

    def _may_ping(self) -> bool:
        return self.phase is Phase.ATTACHED and self._stream.sent_at is None

    def _ping_at(self) -> float:
        early = max(self._stream.ping_jitter, _HURRY * self._stream.starved)
        usual = self._renewed_at + timing.ping_interval(self.ttl) - early
        if not self._is_impatient():
            return usual
        # A slow cluster gets no stream of further Pings.
        for_caller = max(
            self._expecting_since + PATIENCE_SECONDS, self._renewed_at + 2 * self._took
        )
        return min(usual, for_caller)

    def _is_impatient(self) -> bool:
        """Whether a request without any answer makes the stream late, whatever a check finds."""
        return self._expecting_since < inf and (self._closing or self._search.may_be_proxied())

    def _silent_at(self) -> float:
        stream = self._stream
        if (since := stream.sent_at) is None or stream.is_overdue:
            return inf
        if self.phase is Phase.ATTACHING:
            # The answer to Attach has a message for each request, which may be thousands.
            since = max(since, stream.heard_at)
        least = timing.slow_answer_limit(self.ttl, self._took, bool(self._holding))
        late_at = since + max(timing.answer_limit(self.ttl), least)
        if self._is_impatient():
            patience = (
                _CLOSE_PATIENCE_SECONDS if self._closing else max(PROXIED_PATIENCE_SECONDS, least)
            )
            late_at = min(late_at, max(since, self._expecting_since) + patience)
        return late_at + stream.starved

    def _expire(self) -> None:
        # The earlier deadline is the cause.
        while handle := self._watchdog.stalled(min(self._now, self._usable_until())):
            self._lose(self._requests[handle], Cause.WATCHDOG)
        if self._now >= self._usable_until():
            self._lose_all(Cause.UNCONFIRMED)
        while handle := self._watchdog.hung(self._now, self.ttl):
            self._release(handle)
            self._actions.append(Evicted(handle))

    def _advance(self) -> None:
        if self._now >= self._reenter_at:
            self._reenter_at = inf
            for request in self._unentered():
                self._enter(request)
        if self.phase is Phase.ATTACHED:
            self._deliver_grants()
            self._send_commands()
            if self._unexplained:
                self._send_explains()
        if self._now >= self._silent_at():
            self._note_overdue()
        if self._closing:
            self._close()
        if not self._expects_answer():
            self._silence.note_idle()
            self._expecting_since = inf
        elif self.phase is Phase.ATTACHED or not self._lease:
            self._expecting_since = min(self._expecting_since, self._now)
        if self._need() is Need.OPEN and not self._is_wanted():
            self._disconnect(errors.Silent("no response in time"))
            self.phase = Phase.IDLE
        if self._may_ping() and self._now >= self._ping_at():
            self._last_ping += 1
            self._stream.sent_at, self._stream.starved = self._now, 0
            self._actions.append(Send(pb.Ping(self._last_ping)))
        self._steer()
        if self._now >= self._search.due_at(self._holds_end()):
            self._actions.append(Dial(self._search.start(self._now)))
            if self._search.need in (Need.OPEN, Need.ATTACH):
                self._silence.note_response(self._now)
        if self._now >= self._check_at() and (attempt := self._awaited()):
            self._checked = attempt
            if self._now < self._silence.check_at():
                self._silence.note_waiter_check()
            self._actions.append(Check(attempt))

    # Checks.

    def _expects_answer(self) -> bool:
        is_closing = self._close_by < inf
        return bool(self._asking or self._stream.unanswered or self._leaving or is_closing)

    def _is_running(self, attempt: Attempt | None) -> bool:
        return attempt is not None and (attempt is self.stream or attempt in self._search.attempts)

    def _awaited(self) -> Attempt | None:
        """Returns the stream, or during a search for one the latest attempt."""
        if self.stream and not self._stream.is_overdue:
            return self.stream
        return self._search.attempts[-1] if self._search.attempts else None

    def _check_at(self) -> float:
        if self._is_running(self._checked) or not self._awaited():
            return inf
        return self._silence.check_at(has_waiter=bool(self._queued))

    def _end_check(self, attempt: Attempt, winner: Endpoint | None) -> None:
        if attempt is self._checked:
            self._checked = None
            self._silence.note_checked(self._now, may_be_proxied=self._search.may_be_proxied())
        if winner is None:
            return
        if attempt is self.stream:
            self._note_overdue()
            self._steer()
        if self._search.need in (Need.OPEN, Need.ATTACH):
            self._search.go_to(winner)

    def _note_overdue(self) -> None:
        if not self._stream.is_overdue:
            self._stream.is_overdue = True
            self._actions.append(Overdue())

    # Renewals and the close.

    def _confirm(self, sent_at: float) -> None:
        self._note_wait()
        self._renewed_at, self._stream.sent_at = sent_at, None
        self._stream.is_overdue = False
        self._actions.append(Confirm(self._usable_until()))
        self._draw_ping_jitter()
        preference = self._search.preference
        preference.note_renewed(self._now)
        if self._need() is None:
            until = preference.start_return(self._now, sent_at, self.ttl, self._holds_end())
            self._stream.return_until = until

    def _draw_ping_jitter(self) -> None:
        """Moves one Ping to a random time after an Attach or a stall.

        Clients that renew together would also notice a hung member together. It waits for a quick
        answer, so a slow cluster gets no further Ping.
        """
        stream, interval = self._stream, timing.ping_interval(self.ttl)
        left = self._renewed_at + interval - self._now
        is_slow = left < interval / 2
        is_due = stream.may_be_in_step and not is_slow
        stream.ping_jitter = left * self._search.chance() if is_due else 0
        stream.may_be_in_step = is_slow

    def _note_wait(self) -> None:
        if self._stream.sent_at is not None:
            self._took = self._now - self._stream.sent_at

    def _close(self) -> None:
        if not self._requests and self._close_by == inf:
            self._close_by = self._now + CLOSE_SECONDS
            self._silence.note_call(self._now)
        # An Open that is under way creates a lease, which would otherwise stay for its TTL.
        awaits_answer = self.phase is Phase.ATTACHING and not self._stream.is_overdue
        may_have_lease = bool(self._lease) or awaits_answer
        if not may_have_lease or self.phase is Phase.IDLE or self._now >= self._close_by:
            self._disconnect(errors.Closed("the client is closed"))
            self.phase = Phase.FINISHED
        elif not self._requests and self.phase is Phase.ATTACHED and not self._stream.close_sent:
            self._stream.close_sent = True
            self._stream.sent_at = self._stream.sent_at or self._now
            self._actions.append(Send(pb.Close()))

    # Streams.

    def _need(self) -> Need | None:
        stream = self._stream
        if stream.is_overdue or self.phase is Phase.SEARCHING:
            return Need.ATTACH if self._lease else Need.OPEN
        if self.phase is not Phase.ATTACHED or stream.close_sent:
            return None
        if self._now < stream.move_until:
            return Need.MOVE
        if stream.has_old_password:
            return Need.LOGIN
        return Need.RETURN if self._now < stream.return_until and not self._closing else None

    def _steer(self) -> None:
        if self.phase in (Phase.IDLE, Phase.FINISHED):
            self._search.end()
        self._search.steer(self._now, self._need(), self.stream.endpoint if self.stream else None)
        if self._search.need:
            self._search.mark_stale(self._now, self.ttl, self._holds_end())

    def _is_wanted(self) -> bool:
        return bool(self._users) or any(not it.token for it in self._requests.values())

    def _connect(self, attempt: Attempt) -> None:
        if not self._lease:
            # An Open cannot race, so the next one gets twice the time of one that it replaces.
            self._note_wait()
        self._disconnect(errors.Silent("no response in time") if self._stream.is_overdue else None)
        if self._lease:
            self.phase = Phase.SEARCHING
            if self._search.join_race(self._now, attempt):
                self._epoch += 1
            self._actions.append(Begin(attempt, pb.Attach(self._lease, self._epoch)))
        else:
            attempt.sent_at = attempt.first_sent_at = self._now
            self._take(attempt)
            self._actions.append(Begin(attempt, pb.Open(self._owner, self._settings.ttl)))

    def _take(self, attempt: Attempt) -> None:
        self._search.suspend()
        self.phase, self._stream = Phase.ATTACHING, StreamState(attempt, attempt.sent_at)

    def _fail(self, attempt: Attempt, error: HoldfastError, stays: bool = False) -> None:
        """The refusal of an attempt never ends a stream that works or has holds."""
        search, holds_end = self._search, self._holds_end()
        if search.need is Need.RETURN and attempt is not self.stream:
            search.preference.note_refused()
            self._stream.return_until = -inf
            return
        search.fail(self._now, attempt, error, stays=stays, ttl=self.ttl, holds_end=holds_end)
        self._stream.has_old_password = False
        if attempt is self.stream:
            self._break(error)
        elif isinstance(error, errors.Unavailable) and not isinstance(error, errors.SessionEnded):
            return
        elif search.need not in (Need.MOVE, Need.LOGIN) and not (self.stream and self._holding):
            self._break(error)

    def _disconnect(self, error: HoldfastError | None) -> None:
        if self.stream:
            self._actions.append(Disconnect(self.stream, error))
        self._stream = StreamState()

    def _break(self, error: HoldfastError) -> None:
        self._disconnect(error)
        self.phase = Phase.SEARCHING
        if isinstance(error, errors.SessionEnded):
            self._end_session()
        elif isinstance(error, errors.PermissionDenied | errors.Unauthenticated):
            self._fail_waiters(error)
            if not self._holding:
                self.phase = Phase.IDLE
        elif not isinstance(error, errors.Unavailable) and not self._lease:
            self._fail_waiters(error)

    def _give_up(self) -> None:
        why = pb.Lost(reason="another cluster has replaced its own")
        for handle in sorted(self._holding):
            self._lose(self._requests[handle], Cause.SESSION_ENDED, why)
        # A late answer of the old cluster must not attach a client that has followed the new one.
        self._search.end()
        if self.phase is Phase.ATTACHING or self._stream.is_overdue:
            self._break(errors.Unavailable(why.reason))

    def _end_session(self) -> None:
        self._lose_all(Cause.SESSION_ENDED)
        for request in self._by_id.values():
            request.id = 0
        self._by_id.clear()
        for request in self._waiters():
            self._ask(request.handle)
        self._have_left(*self._leaving)
        self._lease, self._renewed_at = 0, -inf

    def _attached(self, attempt: Attempt, message: pb.Attached) -> None:
        if not message.lease or message.ttl_seconds <= 0:
            self._fail(attempt, errors.Unavailable("the response names no lease"))
            return
        self._search.succeed(self._now)
        self._stream.may_be_in_step = bool(self._lease)
        self.phase, self._lease, self.ttl = Phase.ATTACHED, message.lease, message.ttl_seconds
        self._epoch = max(self._epoch, message.epoch)
        self._have_left(*(self._leaving.keys() - self._stream.named))
        for unwanted in sorted(self._stream.named - self._by_id.keys()):
            self._queue(pb.Leave(unwanted))
        for request in self._requests.values():
            if request.id in self._stream.named:
                for relax in request.relaxing:
                    self._queue_relax(request, relax)
                continue
            self._by_id.pop(request.id, None)
            request.id = 0
            if request.token:
                self._lose(request, Cause.REMOVED)
            else:
                self._enter(request)
        self._stream.named.clear()
        self._asking -= self._users
        self._confirm(attempt.first_sent_at)
        self._actions.append(Ready(attempt, self._lease))

    # Answers.

    def _receive(self, attempt: Attempt, message: pb.Response) -> None:
        sent_at = self._stream.sent_at
        match message:
            case pb.Attached():
                if self.phase is Phase.ATTACHING:
                    self._attached(attempt, message)
            case pb.Renewed(ping):
                is_due = self.phase is Phase.ATTACHED and not self._stream.close_sent
                if is_due and ping == self._last_ping and sent_at is not None:
                    was_overdue = self._stream.is_overdue
                    self._confirm(sent_at)
                    if was_overdue:
                        self._actions.append(Ready(attempt, self._lease))
            case pb.Move():
                if self._now >= self._stream.move_until:
                    self._stream.move_until = self._now + timing.MOVE_SECONDS
            case pb.Closed():
                self._fail(attempt, errors.SessionEnded("the session is closed"))
            case pb.Refused() if doubt := refusals.doubt(message):
                self._fail(attempt, doubt)
            case pb.Explained() | pb.Blocking():
                if request := self._by_id.get(message.id):
                    self._actions.append(Notify(request.handle, message))
            case _:
                self._stream.unanswered.pop(message.id, None)
                if self.phase is Phase.ATTACHING:
                    self._stream.named.add(message.id)
                if request := self._by_id.get(message.id):
                    self._answer(request, message)
                elif isinstance(message, pb.Left | pb.Refused):
                    self._have_left(message.id)

    def _deliver_grants(self) -> None:
        if self._now >= self._usable_until():
            return
        for granted in self._stream.grants.values():
            request = self._by_id[granted.id]
            request.token = granted.token
            self._holding.add(request.handle)
            self._watchdog.note_granted(self._now, request.handle)
            self._actions.append(Notify(request.handle, granted))
        self._stream.grants.clear()
