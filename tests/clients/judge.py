"""Judges the intervals in which clients have worked under locks, by the machine's one clock."""

from collections.abc import Iterable
from dataclasses import dataclass

from drivers import Event, Want

READ_LIMIT = 2**32 - 1


@dataclass(frozen=True)
class Interval:
    """Work under one place. `etcdctl lock` reports no token."""

    client: str
    name: str
    start: float
    end: float
    token: int | None = None
    weight: int = 1
    limit: int = 1
    slot: int = 0


def intervals(client: str, wants: Iterable[Want], granted: Event, end: float) -> list[Interval]:
    slots = {place["name"]: place["slot"] for place in granted["places"]}
    return [
        Interval(
            client,
            want["name"],
            granted["at"],
            end,
            granted["token"],
            want.get("weight", 1),
            READ_LIMIT if want["kind"] == "read" else want.get("limit", 1),
            slots[want["name"]],
        )
        for want in wants
    ]


def judge(history: Iterable[Interval]) -> None:
    """Fails unless weights stay within limits, slots are distinct, and a slot's tokens grow."""
    working: dict[str, list[Interval]] = {}
    tokens: dict[tuple[str, int], int] = {}
    for new in sorted(history, key=lambda it: it.start):
        holders = [it for it in working.get(new.name, []) if it.end > new.start] + [new]
        working[new.name] = holders
        weight = sum(it.weight for it in holders)
        assert weight <= min(it.limit for it in holders), f"a limit is exceeded: {holders}"
        assert len({it.slot for it in holders}) == len(holders), f"a slot is shared: {holders}"
        assert new.slot < new.limit, f"a slot is beyond the limit: {new}"
        if new.token is not None:
            assert new.token > tokens.get((new.name, new.slot), 0), f"a token has not grown: {new}"
            tokens[new.name, new.slot] = new.token
