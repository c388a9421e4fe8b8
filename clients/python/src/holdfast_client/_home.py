"""Which cluster a client belongs to, as pure rules.

A cluster's name is `ID-INCARNATION`, or only `ID` if its member is older than release 0.4.0.
"""

from collections import Counter
from collections.abc import Collection, Mapping

from ._dial import Address

#: What the addresses of one endpoint have answered. None is silence, or an error.
Answers = Mapping[Address, str | None]


def is_same(one: str, other: str) -> bool:
    return one == other or one.partition("-")[0] == other or other.partition("-")[0] == one


def has_replaced(new: str, old: str, census: Collection[Answers]) -> bool:
    """Whether most endpoints answer as the `new` cluster, and no address as the `old`."""
    if any(name and is_same(name, old) for answers in census for name in answers.values()):
        return False
    return 2 * sum(_answers_as(new, answers) for answers in census) > len(census)


def _answers_as(cluster: str, answers: Answers) -> bool:
    """Most addresses of one family decide, because members often listen on only one."""
    lead: Counter[int] = Counter()
    for (family, _), name in answers.items():
        lead[family] += 1 if name and is_same(name, cluster) else -1
    return any(votes > 0 for votes in lead.values())
