"""The time of a call of `once`, on a new member and on one with 100,000 earlier ids of its name.

    HOLDFAST_BIN=target/release/holdfast python clients/python/benches/once.py

The calls alternate between the two members, so that other load affects both alike.
"""

import time
from collections import defaultdict
from statistics import median

from holdfast_client import Client
from holdfast_client.testing import Member

NAME = "bench"
EARLIER_IDS = 100_000
IDS_PER_TRANSACTION = 100
CALLS = 1_000


def fill(hf: Client) -> None:
    """Copies a real record, which is faster than making so many calls."""
    hf.once(NAME, "0", lambda _: None)
    record = hf.get(f"{NAME}.once/0")
    for first in range(0, EARLIER_IDS, IDS_PER_TRANSACTION):
        ids = range(first, first + IDS_PER_TRANSACTION)
        hf.transact({f"{NAME}.once/{id}": record for id in ids})
    assert not hf.once(NAME, str(EARLIER_IDS - 1), lambda _: None).ran


def main() -> None:
    seconds: dict[tuple[str, int], list[float]] = defaultdict(list)
    with Member() as new, Member() as old:
        clients = {0: new.connect(), EARLIER_IDS: old.connect()}
        fill(clients[EARLIER_IDS])
        for id in 2 * [f"{number}-new" for number in range(CALLS)]:
            for earlier, hf in clients.items():
                began = time.perf_counter()
                done = hf.once(NAME, id, lambda _: None)
                took = time.perf_counter() - began
                seconds["runs" if done.ran else "skips", earlier].append(took)
    for (kind, earlier), times in seconds.items():
        print(f"a call that {kind} after {earlier} ids: median {1000 * median(times):.2f} ms")


if __name__ == "__main__":
    main()
