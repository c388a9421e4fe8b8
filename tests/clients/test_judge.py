"""The judge finds each defect that is injected into a correct history."""

from dataclasses import replace
from typing import Any

import pytest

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
