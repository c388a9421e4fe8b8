"""The judge finds each defect that is injected into a correct history."""

from dataclasses import replace
from typing import Any

import pytest

from increments import Fault, Increment, late, miscounts, waits
from judge import Interval, judge

EARLIER = [
    Interval("a", "n", start=0, end=1, token=1),
    Interval("b", "n", start=2, end=5, token=2, weight=2, limit=3),
]
LAST = Interval("c", "n", start=3, end=4, token=3, limit=4, slot=1)


@pytest.mark.parametrize(
    ("defect", "finding"),
    [
        ({"start": 0.5}, "limit is exceeded"),
        ({"weight": 2}, "limit is exceeded"),
        ({"slot": 0}, "slot is shared"),
        ({"slot": 4}, "beyond the limit"),
        ({"start": 6, "end": 7, "slot": 0, "token": 2}, "has not grown"),
    ],
)
def test_a_defect_is_found(defect: dict[str, Any], finding: str) -> None:
    judge([*EARLIER, LAST])
    with pytest.raises(AssertionError, match=finding):
        judge([*EARLIER, replace(LAST, **defect)])


def counted(value: int, asked: int, granted: int, written: int) -> Increment:
    return Increment("p", "c", value, asked, granted, granted, written, written)


def test_each_wrong_count_is_found() -> None:
    first, second = counted(1, 0, 1, 2), counted(2, 0, 3, 4)
    assert not list(miscounts([first, second], {"c": (2, 2)}, []))
    assert not list(miscounts([first], {"c": (2, 2)}, ["c"]))
    for increments, stored in (
        ([first, second], (2, 3)),
        ([first, second], (1, 1)),
        ([first], (2, 2)),
        ([first, second._replace(value=1)], (1, 1)),
        ([first, second._replace(granted=1)], (2, 2)),
    ):
        assert list(miscounts(increments, {"c": stored}, [])), (increments, stored)


@pytest.mark.parametrize(
    ("kind", "hand_over_ms", "is_late"),
    [("kill", 900, False), ("kill", 1100, True), ("freeze", 2900, False), ("freeze", 3100, True)],
)
def test_a_wait_counts_from_the_end_of_the_previous_holder(
    kind: str, hand_over_ms: int, is_late: bool
) -> None:
    granted = 900 + hand_over_ms
    found = waits([counted(1, 0, 0, 900), counted(2, 0, granted, granted)])
    assert bool(list(late(found, [Fault(kind, True, 0, granted, set())]))) == is_late
