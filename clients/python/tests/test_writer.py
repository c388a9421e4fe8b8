"""Numbered writes, against a member whose responses the test chooses."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from conftest import PATIENCE, TIMED_OUT, WRITER, Failure, Member, Put

import holdfast_client as holdfast
from holdfast_client import _messages as pb
from holdfast_client import aio

FORGOTTEN = Failure(grpc.StatusCode.FAILED_PRECONDITION, "forgotten", "WRITE_FORGOTTEN")
OVERTAKEN = Failure(grpc.StatusCode.FAILED_PRECONDITION, "overtaken", "WRITE_OVERTAKEN")
DENIED = Failure(grpc.StatusCode.PERMISSION_DENIED, "permission denied")


@pytest.fixture
def hf(member: Member) -> Iterator[holdfast.Client]:
    with holdfast.connect(member.endpoint, ttl=600, timeout=PATIENCE) as client:
        yield client


def numbers(member: Member) -> list[str | None]:
    """Returns `NUMBER.SLOT.ABANDONED` of each attempt so far."""
    puts = (it for it in member.rest() if isinstance(it, Put))
    return [it.number and it.number.removeprefix(f"{WRITER}.") for it in puts]


def test_a_write_keeps_its_number_through_an_outage(member: Member, hf: holdfast.Client) -> None:
    member.failures += [TIMED_OUT, TIMED_OUT]
    hf.put("k", "v")
    hf.put("k", "w")
    assert numbers(member) == ["1.0.0", "1.0.0", "1.0.0", "2.0.0"]
    assert member.writer_requests == [0]


def test_concurrent_writes_share_a_lease_but_no_slot(member: Member, hf: holdfast.Client) -> None:
    member.answers_puts.clear()
    with ThreadPoolExecutor() as pool:
        writes = [pool.submit(hf.put, "k", "v") for _ in range(3)]
        found = {member.expect(Put).number for _ in writes}
        member.answers_puts.set()
    assert [it.result() for it in writes] == [None] * 3
    assert found == {f"{WRITER}.{slot + 1}.{slot}.0" for slot in range(3)}
    assert member.writer_requests == [0]


@pytest.mark.parametrize("ending", [FORGOTTEN, DENIED])
def test_a_write_that_ends_in_doubt_is_abandoned(
    member: Member, hf: holdfast.Client, ending: Failure
) -> None:
    member.failures += [TIMED_OUT, ending]
    with pytest.raises(holdfast.OutcomeUnknown, match=ending.text):
        hf.put("k", "v")
    hf.put("k", "w")
    assert numbers(member) == ["1.0.0", "1.0.0", "2.0.1"]


def test_a_final_error_ends_the_doubt(member: Member, hf: holdfast.Client) -> None:
    member.failures += [TIMED_OUT, DENIED._replace(is_final=True)]
    with pytest.raises(holdfast.PermissionDenied):
        hf.put("k", "v")
    hf.put("k", "w")
    assert numbers(member) == ["1.0.0", "1.0.0", "2.0.0"]


def test_an_overtaken_write_starts_anew(member: Member, hf: holdfast.Client) -> None:
    member.failures += [TIMED_OUT, OVERTAKEN, DENIED]
    with pytest.raises(holdfast.PermissionDenied):
        hf.put("k", "v")
    assert numbers(member) == ["1.0.0", "1.0.0", "2.0.0"]


def test_a_forgotten_write_renews_the_lease_first(member: Member, hf: holdfast.Client) -> None:
    member.failures += [FORGOTTEN]
    hf.put("k", "v")
    assert numbers(member) == ["1.0.0", "2.0.0"]
    assert member.writer_requests == [0, WRITER]


def test_a_cancelled_write_is_abandoned(member: Member) -> None:
    async def write_twice() -> None:
        async with aio.Client(member.endpoint, timeout=PATIENCE) as hf:
            member.answers_puts.clear()
            first = asyncio.create_task(hf.put("k", "v"))
            await asyncio.to_thread(member.expect, Put)
            first.cancel()
            await asyncio.wait([first])
            second = asyncio.create_task(hf.put("k", "w"))
            # An earlier response could overtake the cancellation, and remove the doubt.
            put = await asyncio.to_thread(member.expect, Put)
            member.answers_puts.set()
            await second
            assert put.number == f"{WRITER}.2.0.1"

    asyncio.run(write_twice())
    assert member.revoked == [WRITER]


def test_the_loss_of_its_hold_ends_a_write_in_doubt(member: Member, hf: holdfast.Client) -> None:
    member.answers_puts.clear()
    member.failures += [TIMED_OUT]
    with pytest.raises(holdfast.LockLost), hf.lock("a") as held, ThreadPoolExecutor() as pool:
        write = pool.submit(held.put, "k", "v")
        member.expect(Put)
        member.send(pb.Lost(held.token))
        held.sleep(PATIENCE)
        member.answers_puts.set()
    with pytest.raises(holdfast.OutcomeUnknown, match="lost 'a'"):
        write.result()


@pytest.mark.parametrize(
    "refusal",
    [
        Failure(grpc.StatusCode.UNIMPLEMENTED, "unknown method"),
        Failure(grpc.StatusCode.FAILED_PRECONDITION, "too old", "CLUSTER_VERSION"),
    ],
)
def test_without_a_lease_a_write_in_doubt_is_not_repeated(
    member: Member, hf: holdfast.Client, refusal: Failure
) -> None:
    member.writer_refusal = refusal
    member.failures += [TIMED_OUT]
    with pytest.raises(holdfast.OutcomeUnknown, match="may or may not"):
        hf.put("k", "v")
    assert numbers(member) == [None]


def test_a_proclamation_is_a_fenced_put_of_its_key(member: Member, hf: holdfast.Client) -> None:
    with hf.lock("a") as held:
        held.proclaim("v")
        put = member.expect(Put)
        assert put.request == pb.PutRequest(b"a/key", b"v", ignore_lease=True)
        assert (put.metadata["holdfast-fence-bin"], bool(put.number)) == (b"a=1", True)
        held.downgrade()
        with pytest.raises(holdfast.InvalidArgument, match="only"):
            held.relax(1)
        with pytest.raises(holdfast.InvalidArgument, match="exclusive"):
            held.proclaim("v")
        held.put("k", "v")
        assert member.expect(Put).metadata["holdfast-fence-shared-bin"] == b"a=1"
