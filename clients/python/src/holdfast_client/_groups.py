"""Groups and shards, without the waiting. All clients of Holdfast follow the same rules.

A member holds `GROUP/members` as a read lock with its id as the value, and watches that name.
A worker of shards holds `GROUP/workers` instead, with its number of shards plus 1 as the weight,
and the cluster assigns its shards. It locks `GROUP/shard-N` for each, so differing views can delay
a move but never give a shard two owners.
"""

import logging
import os
import socket
from functools import partial

from . import _clock, _jobs
from . import _messages as pb
from ._engine import Engine, Job
from ._errors import Cause, InvalidArgument, LockLost, Unavailable
from ._holds import SHARED, Spec, Ticket, want
from ._settings import to_name, to_text
from ._steps import Role
from ._waiting import Changes

_LONGEST_MEMBER_BYTES = 1024
#: A session has at most 10,000 places, and the membership takes one.
MOST_SHARDS = 9_999
#: The pause before a shard whose work has returned by itself is taken again.
RESTART_SECONDS = 1.0
#: A step runs on the application's event loop, and takes a few milliseconds with so many shards.
_SHARDS_PER_STEP = 128


class _Presence:
    """A place in a group, which is taken again after each loss, and a `view` of the group."""

    view: Job[None]

    def __init__(
        self,
        engine: Engine,
        group: str,
        member: str | None,
        kind: str,
        weight: int,
        label: str = "",
    ) -> None:
        if member is None:
            member = f"{socket.gethostname()}:{os.getpid()}:{os.urandom(4).hex()}"
        if len(value := to_name("member", member)) > _LONGEST_MEMBER_BYTES:
            raise InvalidArgument(f"member must have at most {_LONGEST_MEMBER_BYTES} bytes")
        self.group, self.member = to_text(to_name("group", group)), to_text(value)
        self.changes = Changes()
        self.place = want(f"{self.group}/{kind}", SHARED, weight, value)
        self.ticket = Ticket(
            engine, Spec((self.place,), role=Role.MEMBER, label=label), self.changes
        )

    def join(self) -> None:
        self.ticket.enter()
        self.view.start()

    def rejoin(self) -> None:
        if self.ticket.is_released:
            self.ticket = Ticket(self.ticket.engine, self.ticket.spec, self.changes)
            self.ticket.enter()

    def leave(self) -> None:
        self.ticket.release()
        self.view.resolve(self.ticket.error)
        self.view.engine.withdraw(self.view)

    def has_ended(self) -> bool:
        return bool(self.view.error or (self.ticket.error and not self.ticket.is_released))

    def check(self) -> None:
        self.view.raise_error()
        if not self.ticket.is_released:
            self.ticket.raise_error()


class Membership(_Presence):
    view: _jobs.Members

    def __init__(self, engine: Engine, group: str, member: str | None) -> None:
        super().__init__(engine, group, member, "members", weight=1)
        self.view = _jobs.Members(engine, self.place.name, self.changes)

    def is_answered(self) -> bool:
        return self.has_ended() or self.member in self.view.members

    def check_joined(self) -> None:
        self.check()
        if self.member not in self.view.members:
            why = self.view.engine.session.trouble or "the member is not listed"
            raise Unavailable(f"cannot join the group {self.group!r} in time: {why}")

    def has_news(self, seen: tuple[str, ...] | None) -> bool:
        return self.has_ended() or self.view.members != seen


class BaseGroup:
    def __init__(self, membership: Membership) -> None:
        self._membership = membership

    @property
    def member(self) -> str:
        """This member's id."""
        return self._membership.member

    @property
    def members(self) -> tuple[str, ...]:
        """The sorted ids of the living members, as last reported."""
        return self._membership.view.members


class Sharing(_Presence):
    """The locks of one worker's shards. The caller releases each ticket that `take` returns."""

    view: _jobs.Shares

    def __init__(
        self, engine: Engine, group: str, member: str | None, count: int, label: str
    ) -> None:
        super().__init__(engine, group, member, "workers", weight=count + 1, label=label)
        followed = pb.FollowedGroup(to_name("group", group), self.place.value, count)
        self.view = _jobs.Shares(engine, followed, self.changes)
        self._hung: set[Ticket] = set()
        self._owned = self.view.shards
        #: The shards whose owner or ticket may have changed. Any thread adds to it.
        self._due: set[int] = set()
        self._waiting: dict[int, Ticket] = {}
        self.working: dict[int, Ticket] = {}
        # Hung work can block the event loop that calls `take`.
        self.view.on_sweep = self._leave_if_hung

    def has_news(self) -> bool:
        return bool(self._due) or self.has_ended() or self.view.shards is not self._owned

    def take(self) -> dict[int, Ticket]:
        """Follows the view, and returns the newly granted shards. Raises what ends the member.

        Call this after news, and at least every `RESTART_SECONDS`. News may remain afterwards.
        """
        self.check()
        if (shards := self.view.shards) is not self._owned:
            self._due.update(shards ^ self._owned)
            self._owned = shards
        if all(ticket.has_left() for ticket in self._hung.copy()):
            self._hung.clear()
            self.rejoin()
        numbers = [self._due.pop() for _ in range(min(len(self._due), _SHARDS_PER_STEP))]
        return {number: ticket for number in numbers if (ticket := self._advance(number))}

    def _advance(self, number: int) -> Ticket | None:
        """Takes or gives up one shard, and returns its ticket if that is newly granted."""
        is_own = number in self._owned
        if ticket := self.working.get(number):
            if not ticket.has_left():
                if not is_own and not ticket.error:
                    ticket.end(Cause.MOVED)
                return None
            del self.working[number]
        if ticket := self._waiting.get(number):
            if not is_own or isinstance(ticket.error, LockLost):
                ticket.abandon()
                del self._waiting[number]
            elif ticket.token:
                self.working[number] = ticket
                return self._waiting.pop(number)
            else:
                ticket.raise_error()
                return None
        if is_own:
            wants = (want(f"{self.group}/shard-{number}"),)
            spec = Spec(wants, role=Role.SHARD, label=self.ticket.label)
            # With shared changes, the news of each shard would wake the work of all others.
            ticket = self._waiting[number] = Ticket(self.view.engine, spec)
            ticket.changes.listeners.add(partial(self._note_news, number))
            ticket.enter()
        return None

    def _note_news(self, number: int) -> None:
        self._due.add(number)
        self.changes.notify()

    def _leave_if_hung(self) -> None:
        """Work that outlasts its lock keeps this member from its shard, so others must take it."""
        engine = self.view.engine
        overdue = _clock.now() - max(engine.grace(), RESTART_SECONDS)
        for number, ticket in self.working.copy().items():
            if number not in self._owned or ticket in self._hung or ticket.has_left():
                continue
            has_moved = getattr(ticket.error, "cause", None) is Cause.MOVED
            if ticket.ended_at <= overdue and not (
                has_moved and ticket.lease == engine.session.lease
            ):
                self._hung.add(ticket)
                self.ticket.release()
                name = f"{self.group}/shard-{number}"
                text = f"the work of {name!r} outlasts its lock: leaving the group until it returns"
                engine.events.emit(logging.ERROR, "hung", text, lock=name)

    def stop(self) -> None:
        """Tells all work to stop, and leaves the group."""
        for ticket in self.working.values():
            ticket.end(Cause.MOVED)
        failures = {it: None if it.token else it.error for it in self._waiting.values()}
        for ticket in failures:
            ticket.release()
        self.leave()
        for ticket, failure in failures.items():
            ticket.report_end(failure)
