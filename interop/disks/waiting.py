"""Waits for conditions, at a pace that leaves the processor to the other tests."""

import time
from collections.abc import Callable

# Seconds. The driver measures its disks every 10 s, and tests share the processor.
PATIENCE = 30


def soon(condition: Callable[[], object], seconds: float = PATIENCE) -> bool:
    """Whether the condition becomes true in time."""
    deadline, pause = time.monotonic() + seconds, 0.01
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
        pause = min(pause * 1.5, 0.4)
    return True
