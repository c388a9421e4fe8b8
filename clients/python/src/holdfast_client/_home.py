"""Which cluster a client belongs to, as pure rules.

A cluster's name is `ID-INCARNATION`.
"""

from collections import Counter
from collections.abc import Collection, Mapping

from ._dial import Address

#: What the addresses of one endpoint have answered. None is silence, or an error.
Answers = Mapping[Address, str | None]


def has_majority(other: str, census: Collection[Answers], at_home: Collection[Address]) -> bool:
    """Whether most endpoints answer as the `other` cluster.

    The addresses `at_home` have lately reached the client's own cluster, so they count against it.
    """
    return 2 * sum(_answers_as(other, answers, at_home) for answers in census) > len(census)


def _answers_as(cluster: str, answers: Answers, at_home: Collection[Address]) -> bool:
    """Most addresses of one family decide, because members often listen on only one."""
    own = {address for address in answers if address in at_home}
    foreign = {at for at, name in answers.items() if name == cluster} - own
    lead: Counter[int] = Counter()
    for address in answers:
        family, _ = address
        lead[family] += 1 if address in foreign else -1
    return len(foreign) > len(own) and any(votes > 0 for votes in lead.values())
