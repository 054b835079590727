"""Polls for conditions with a backoff, to leave CPU time for the tests that run in parallel."""

import os
import time
from collections.abc import Callable

# The default timeout in seconds. It is long, because the CPU can be busy, and the driver can take 10 s to notice a
# change on a disk.
DEFAULT_TIMEOUT = 30
# The factor by which all time limits of these tests are longer on a slow machine, such as an emulated machine
TIME_FACTOR = int(os.environ.get("DISKS_TIME_FACTOR", "1"))


def soon(condition: Callable[[], object], seconds: float = DEFAULT_TIMEOUT) -> bool:
    """Polls `condition`, and returns whether it becomes true within `seconds` times `TIME_FACTOR`."""
    deadline, pause = time.monotonic() + seconds * TIME_FACTOR, 0.01
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
        pause = min(pause * 1.5, 0.4)
    return True
