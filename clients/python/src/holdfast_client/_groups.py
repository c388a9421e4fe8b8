"""Groups and shards, without the waiting. All clients of Holdfast follow the same rules.

A member holds `GROUP/members` as a read lock with its id as the value, and watches that name.
A shard belongs to the id with the greatest SHA-256 of the id, a zero byte and the shard's decimal
number. Its owner locks `GROUP/shard-N`, so differing views can delay a move but never give a
shard two owners. The weight of a membership is its number of shards plus 1.
"""

import hashlib
import logging
import os
import socket
from collections.abc import Collection, Iterable
from functools import partial

from . import _clock, _jobs
from ._engine import Engine
from ._errors import Cause, InvalidArgument, LockLost, Unavailable
from ._holds import SHARED, Spec, Ticket, want
from ._settings import to_bytes, to_name, to_text
from ._steps import Role
from ._waiting import Changes

_LONGEST_MEMBER_BYTES = 1024
#: A session has at most 10,000 places, and the membership takes one.
MOST_SHARDS = 9_999
#: The pause before a shard whose work has returned by itself is taken again.
RESTART_SECONDS = 1.0
#: A step runs on the application's event loop, and takes a few milliseconds with so many shards.
_SHARDS_PER_STEP = 128


def shard_owner(members: Iterable[str], shard: int) -> str | None:
    """Returns the member to which a shard belongs, or None without members."""
    return max(members, key=lambda member: _score(to_bytes("member", member), shard), default=None)


def _score(member: bytes, shard: int) -> bytes:
    return hashlib.sha256(b"%s\0%d" % (member, shard)).digest()


def owns(member: bytes, members: Collection[bytes], shard: int) -> bool:
    """The search ends at the first greater score, which takes about ln(members) hashes."""
    score = _score(member, shard)
    return member in members and all(_score(other, shard) <= score for other in members)


class Membership:
    """A place in a group, which is taken again after each loss, and the view of the group."""

    def __init__(self, engine: Engine, group: str, member: str | None, count: int = 0) -> None:
        if member is None:
            member = f"{socket.gethostname()}:{os.getpid()}:{os.urandom(4).hex()}"
        if len(value := to_name("member", member)) > _LONGEST_MEMBER_BYTES:
            raise InvalidArgument(f"member must have at most {_LONGEST_MEMBER_BYTES} bytes")
        self.group, self.member = to_text(to_name("group", group)), to_text(value)
        self.count, self.changes = count, Changes()
        place = want(f"{self.group}/members", SHARED, count + 1, value)
        self.ticket = Ticket(engine, Spec((place,), role=Role.MEMBER), self.changes)
        self.view = _jobs.Members(engine, place.name, self.changes)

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


class Sharing:
    """The locks of one member's shards. A worker releases each ticket that `take` returns."""

    def __init__(self, membership: Membership) -> None:
        self.membership, self._count = membership, membership.count
        self._hung: set[Ticket] = set()
        self._members: tuple[str, ...] = ()
        self._ids: set[bytes] = set()
        self._owned: set[int] = set()
        #: The shards whose owner or ticket may have changed. Any thread adds to it.
        self._due: set[int] = set()
        self._waiting: dict[int, Ticket] = {}
        self.working: dict[int, Ticket] = {}
        # Hung work can block the event loop that calls `take`.
        membership.view.on_sweep = self._leave_if_hung

    def has_news(self) -> bool:
        return bool(self._due) or self.membership.has_news(self._members)

    def take(self) -> dict[int, Ticket]:
        """Follows the view, and returns the newly granted shards. Raises what ends the member.

        Call this after news, and at least every `RESTART_SECONDS`. News may remain afterwards.
        """
        membership = self.membership
        membership.check()
        members, senior = membership.view.members, membership.view.senior
        if senior and senior.weight - 1 != self._count:
            raise InvalidArgument(
                f"the member {to_text(senior.value)!r} of the group {membership.group!r} has "
                f"{senior.weight - 1} shards, not {self._count}: stop all members to change that"
            )
        if members != self._members:
            self._members, self._ids = members, {to_bytes("member", each) for each in members}
            self._due.update(range(self._count))
        if all(ticket.has_left() for ticket in self._hung.copy()):
            self._hung.clear()
            membership.rejoin()
        numbers = [self._due.pop() for _ in range(min(len(self._due), _SHARDS_PER_STEP))]
        return {number: ticket for number in numbers if (ticket := self._advance(number))}

    def _advance(self, number: int) -> Ticket | None:
        """Takes or gives up one shard, and returns its ticket if that is newly granted."""
        membership = self.membership
        is_own = owns(to_bytes("member", membership.member), self._ids, number)
        (self._owned.add if is_own else self._owned.discard)(number)
        if ticket := self.working.get(number):
            if not ticket.has_left():
                if not is_own and not ticket.error:
                    ticket.end(Cause.MOVED)
                return None
            del self.working[number]
        if ticket := self._waiting.get(number):
            if not is_own or isinstance(ticket.error, LockLost):
                ticket.release()
                del self._waiting[number]
            elif ticket.token:
                self.working[number] = ticket
                return self._waiting.pop(number)
            else:
                ticket.raise_error()
                return None
        if is_own:
            spec = Spec((want(f"{membership.group}/shard-{number}"),), role=Role.SHARD)
            # With shared changes, the news of each shard would wake the work of all others.
            ticket = self._waiting[number] = Ticket(membership.view.engine, spec)
            ticket.changes.listeners.add(partial(self._note_news, number))
            ticket.enter()
        return None

    def _note_news(self, number: int) -> None:
        self._due.add(number)
        self.membership.changes.notify()

    def _leave_if_hung(self) -> None:
        """Work that outlasts its lock keeps this member from its shard, so others must take it."""
        engine = self.membership.view.engine
        overdue = _clock.now() - max(engine.grace(), RESTART_SECONDS)
        for number, ticket in self.working.copy().items():
            if number not in self._owned or ticket in self._hung or ticket.has_left():
                continue
            has_moved = getattr(ticket.error, "cause", None) is Cause.MOVED
            if ticket.ended_at <= overdue and not (
                has_moved and ticket.lease == engine.session.lease
            ):
                self._hung.add(ticket)
                self.membership.ticket.release()
                name = f"{self.membership.group}/shard-{number}"
                text = f"the work of {name!r} outlasts its lock: leaving the group until it returns"
                engine.events.emit(logging.ERROR, "hung", text, lock=name)

    def stop(self) -> None:
        """Tells all work to stop, and leaves the group."""
        for ticket in self.working.values():
            ticket.end(Cause.MOVED)
        for ticket in self._waiting.values():
            ticket.release()
        self.membership.leave()
