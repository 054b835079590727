"""Polls for conditions with a backoff, to leave CPU time for the tests that run in parallel."""

import time
from collections.abc import Callable

# The default timeout in seconds. It is long, because the CPU can be busy, and the driver can take 10 s to notice a
# change on a disk.
DEFAULT_TIMEOUT = 30


def soon(condition: Callable[[], object], seconds: float = DEFAULT_TIMEOUT) -> bool:
    """Polls `condition`, and returns whether it becomes true within `seconds`."""
    deadline, pause = time.monotonic() + seconds, 0.01
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
        pause = min(pause * 1.5, 0.4)
    return True
