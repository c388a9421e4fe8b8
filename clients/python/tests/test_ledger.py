"""The orders of answers that a real cluster rarely gives to `once`."""

import pytest

from holdfast_client import Exhausted
from holdfast_client._ledger import Grant, Ledger, Read, Terms, Write
from holdfast_client._once import default_wait

START = b'{"state":"started","attempt":%d,"owner":"me","token":7,"started_ms":5}'


def starting(retention: int = 0) -> Ledger:
    ledger = Ledger(Terms(b"a.once/1", 3, "me", retention, ttl_seconds=10), token=7)
    ledger.found(b"", 0, now_ms=5)
    return ledger


def after_conflict(found: bytes) -> Ledger:
    ledger = starting()
    ledger.conflict()
    assert ledger.next() == Read()
    ledger.found(found, 9, now_ms=5)
    return ledger


def test_a_start_that_meets_another_record_is_decided_anew() -> None:
    assert after_conflict(START % 1).has_started
    assert after_conflict(b'{"state":"started","attempt":1}').next() == Write(START % 2, 9, 0)
    done = after_conflict(b'{"state":"succeeded","attempt":1}')
    assert (done.next(), done.has_started) == (None, False)
    with pytest.raises(Exhausted):
        after_conflict(b'{"state":"failed","attempt":3}')


def test_a_lease_that_ends_before_its_write_is_replaced() -> None:
    ledger = starting(retention=60)
    for lease in (1, 2):
        assert ledger.next() == Grant(80)
        ledger.granted(lease)
        assert ledger.next() == Write(START % 1, 0, lease)
        ledger.lease_ended()


def test_the_default_wait_covers_all_attempts() -> None:
    assert default_wait(attempts=3, ttl_seconds=60) == 3 * 3600 + 7 * 60
    assert default_wait(attempts=None, ttl_seconds=60, pause=60) == 3 * 3600 + 10 * 60


def test_a_start_without_work_costs_its_caller_no_attempt() -> None:
    ledger = Ledger(Terms(b"a.once/1", 1, "me", 0, ttl_seconds=10), token=7, unused=(6,))
    with pytest.raises(Exhausted):
        ledger.found(b'{"state":"started","attempt":1,"token":5}', 9, now_ms=5)
    ledger.found(b'{"state":"started","attempt":1,"token":6}', 9, now_ms=5)
    assert (ledger.record.attempt, ledger.record.token) == (1, 7)


def test_only_its_own_start_is_taken_back() -> None:
    assert starting().undo(START % 1, 8) == Write(None, 8, 0)
    earlier = b'{"state": "failed", "attempt": 1, "unknown": true}'
    ledger = after_conflict(earlier)
    ledger.granted(4)
    assert ledger.undo(START % 2, 10) == Write(earlier, 10, 4)
    assert ledger.undo(earlier, 9) is ledger.undo(b"", 0) is None
