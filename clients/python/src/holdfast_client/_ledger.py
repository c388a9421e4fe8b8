"""The record of one id of `once`, and what its holder must do next. No clock or I/O is used here.

    Read --> [Grant] --> Write(started) --> the work --> [Grant] --> Write(result)
      '--> done elsewhere, or exhausted

A step stays the same until its answer is reported, so the caller can repeat it after any doubt.
Each write compares the record's revision. If that fails, a read shows whether an earlier copy of
the same write was applied. tests/clients/once.md defines the record.
"""

import json
import unicodedata
from dataclasses import asdict, dataclass, replace
from enum import StrEnum

from ._errors import Exhausted, InvalidArgument
from ._settings import refuse_address, to_name, to_text

#: All libraries and the command have these limits, which keep a record small.
_LONGEST_ID_BYTES = _LONGEST_DETAIL_BYTES = 256
MOST_ATTEMPTS = 2**32 - 1
#: The lease of a start is renewed each TTL, and the lock can outlast a missed renewal by another.
_SPARE_TTLS = 2


class State(StrEnum):
    STARTED = "started"
    SUCCEEDED = "succeeded"
    FAILED = "failed"


@dataclass(frozen=True)
class Record:
    """The latest attempt."""

    state: State
    attempt: int
    owner: str = ""
    token: int = 0
    started_ms: int = 0
    ended_ms: int | None = None
    detail: str | None = None

    def encode(self) -> bytes:
        fields = {name: value for name, value in asdict(self).items() if value is not None}
        text = json.dumps(fields, ensure_ascii=False, separators=(",", ":"))
        return text.encode(errors="replace")

    @staticmethod
    def decode(value: bytes) -> "Record":
        """Ignores unknown fields. Raises `ValueError`, or `RecursionError` for deep nesting."""
        fields = json.loads(value.decode())
        if not isinstance(fields, dict):
            raise ValueError("it is not a JSON object")
        required = {"state": str, "attempt": int}
        optional = {"owner": str, "token": int, "started_ms": int, "ended_ms": int, "detail": str}
        known = {}
        for name, kind in (required | optional).items():
            if type(fields.get(name)) is kind:
                known[name] = fields[name]
            elif name in required or fields.get(name) is not None:
                raise ValueError(f"the field {name} is missing or has the wrong type")
        if not 1 <= known["attempt"] <= MOST_ATTEMPTS:
            raise ValueError("the attempt is out of range")
        known["state"] = State(known["state"])
        return Record(**known)


@dataclass(frozen=True)
class Terms:
    """What the caller has asked for. Without a retention, that is 0."""

    key: bytes
    attempts: int
    owner: str
    retention_seconds: int
    ttl_seconds: int


@dataclass(frozen=True)
class Read:
    """Read the record, and report `found`."""


@dataclass(frozen=True)
class Grant:
    """Grant a lease, and report `granted`."""

    ttl_seconds: int


@dataclass(frozen=True)
class Write:
    """Write if the record has `revision`, and report `written`, `conflict` or `lease_ended`."""

    #: None deletes the record.
    value: bytes | None
    revision: int
    lease: int


Step = Read | Grant | Write


class Ledger:
    """One holder's view of a record."""

    #: The record that is to be stored. It is stored when there is no next step.
    record: Record

    def __init__(self, terms: Terms, token: int, unused: tuple[int, ...] = ()) -> None:
        self.terms = terms
        #: The tokens of the holds that this call has given up before any work.
        self._unused = unused
        #: The lease for `record`, or 0.
        self.lease = 0
        #: Whether this holder's start is confirmed, so that it may work.
        self.has_started = False
        #: The attempt without a result that this holder repeats. The caller reports and clears it.
        self.crashed: Record | None = None
        self._token = token
        #: The revision of the stored record: 0 if there is none, and None if it must be read.
        self._revision: int | None = None
        #: The bytes of `record` while they are not confirmed.
        self._unwritten: bytes | None = None
        #: The bytes of this holder's start once it is decided, and those that it replaces.
        self.start: bytes | None = None
        self._replaced: bytes | None = None

    def next(self) -> Step | None:
        if self._revision is None:
            return Read()
        if self._unwritten is None:
            return None
        if self.terms.retention_seconds and not self.lease:
            spare_ttls = _SPARE_TTLS if self.record.state is State.STARTED else 0
            return Grant(self.terms.retention_seconds + spare_ttls * self.terms.ttl_seconds)
        return Write(self._unwritten, self._revision, self.lease)

    def found(self, value: bytes, revision: int, now_ms: int) -> None:
        """Before the start, raises `Exhausted`, or `InvalidArgument` for an unreadable record."""
        if value == self._unwritten:
            self.written(revision)
        elif not self.has_started:
            self._decide(self._decode(value) if revision else None, now_ms)
            self.start = self._unwritten
            self._replaced = value if revision else None
        self._revision = revision

    def granted(self, lease: int) -> None:
        self.lease = lease

    def written(self, revision: int) -> None:
        self._revision = revision
        self._unwritten = None
        self.has_started = True

    def conflict(self) -> None:
        self._revision = None

    def lease_ended(self) -> None:
        """A record that had this lease is gone with it, and is written again."""
        self.lease = 0
        self._store(self.record)

    def finish(self, failure: str | None, now_ms: int) -> None:
        """The work has ended, with success unless there is the text of a `failure`."""
        assert self.has_started
        state = State.SUCCEEDED if failure is None else State.FAILED
        shortened = (failure or "").encode(errors="replace")[:_LONGEST_DETAIL_BYTES]
        detail = shortened.decode(errors="ignore")
        self.lease = 0
        self._store(replace(self.record, state=state, ended_ms=now_ms, detail=detail))

    def undo(self, value: bytes, revision: int) -> Write | None:
        """For work that can never begin: the write that takes its start back, if that was read."""
        return Write(self._replaced, revision, self.lease) if value == self.start else None

    def _store(self, record: Record) -> None:
        self.record = record
        self._unwritten = record.encode()

    def _decide(self, last: Record | None, now_ms: int) -> None:
        crashed = last if last and last.state is State.STARTED else None
        if crashed and crashed.token in self._unused:
            last, crashed = replace(crashed, attempt=crashed.attempt - 1), None
        if last and last.state is State.SUCCEEDED:
            self.record = last
            self._unwritten = None
        elif last and last.attempt >= self.terms.attempts:
            end = f"failed with {last.detail!r}" if last.state is State.FAILED else "has no result"
            raise Exhausted(
                f"{to_text(self.terms.key)!r} has no attempt left: attempt {last.attempt} by "
                f"{last.owner!r} {end}; allow more attempts, or delete this key"
            )
        else:
            attempt, self.crashed = last.attempt + 1 if last else 1, crashed
            self._store(Record(State.STARTED, attempt, self.terms.owner, self._token, now_ms))

    def _decode(self, value: bytes) -> Record:
        try:
            return Record.decode(value)
        except (ValueError, RecursionError) as error:
            text = f"{to_text(self.terms.key)!r} is no record of a run: {error}"
            raise InvalidArgument(f"{text}; correct or delete it") from None


def find_success(terms: Terms, value: bytes | None) -> Record | None:
    """Judges a value that was read without the lock. Only a holder acts on any other record."""
    ledger = Ledger(terms, token=0)
    try:
        ledger.found(value or b"", revision=int(value is not None), now_ms=0)
    except (Exhausted, InvalidArgument):
        return None
    return None if ledger.next() else ledger.record


def record_key(name: str, id: str) -> bytes:
    """Checks the arguments, so that no record lies in the queue or the records of another name."""
    lock = to_name("name", name)
    if b".once/" in lock or lock.endswith((b".once", b"/")):
        raise InvalidArgument(f"name must not contain .once/, or end with .once or /: {name!r}")
    if not isinstance(id, str):
        raise InvalidArgument(f"id must be str, not {type(id).__name__}")
    if not 1 <= len(id.encode(errors="replace")) <= _LONGEST_ID_BYTES:
        raise InvalidArgument(f"id must have 1 to {_LONGEST_ID_BYTES} bytes")
    if any(unicodedata.category(character) in ("Cc", "Cs") for character in id):
        raise InvalidArgument(f"id must be valid text without control characters: {id!r}")
    return lock + b".once/" + refuse_address("id", id.encode())
