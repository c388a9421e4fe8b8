"""The clock of holds. It counts the time in which the machine is suspended, as a lease does."""

import sys
import time


def now() -> float:
    """Returns the seconds since an arbitrary start."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    elif sys.platform == "darwin":
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    else:
        return time.monotonic()
