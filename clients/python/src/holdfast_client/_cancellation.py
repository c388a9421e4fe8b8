"""Tells the cancellation of a lost lock from others that the task in its block has received.

`Task.cancelling()` alone cannot. Older versions of anyio, aiohttp and `TaskGroup` cancel the task
that calls them, catch that, and leave the count raised.
"""

from asyncio import CancelledError
from collections.abc import Iterator


def was_cancelled_only_for(reason: object, error: CancelledError) -> bool:
    """Whether `error`, and each cancellation whose clean-up it has ended, has this message."""
    return all(it.args == (reason,) for it in _chain(error) if isinstance(it, CancelledError))


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    # A program can assign a context, and so form a cycle.
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__context__
