"""Kills the scripted driver of a node at random moments of its calls."""

import os
import random
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from threading import Event, Thread

from harness import cluster
from harness.processes import Failure


class Killer(Thread):
    """Each kill doubles the kubelet's backoff, so there are only as many as `allowed` says."""

    def __init__(self, node: str) -> None:
        super().__init__(daemon=True)
        self.node, self.allowed, self.kills, self.ended = node, 0, 0, Event()

    def run(self) -> None:
        with (cluster.LOGS / self.node / "scripted").open() as log:
            while not self.ended.is_set():
                group = self.group()
                log.read()
                while group and not self.ended.wait(0.002):
                    if "looking for disk" in log.read() and self.allowed:
                        # A call takes 10 to 60 ms.
                        time.sleep(random.expovariate(1 / 0.015))
                        self.kill(int(group))
                        break

    def kill_when(self, is_time: Callable[[], bool]) -> None:
        """For a moment that is too short to be hit by chance."""
        group, end = int(self.group()), time.monotonic() + 90
        while not is_time():
            if time.monotonic() > end:
                raise Failure("the moment for a kill has not come")
            time.sleep(0.001)
        self.kill(group)

    def group(self) -> str:
        """The driver leads a process group, which has its tools."""
        return cluster.output(["pgrep", "--oldest", "-f", rf"^\S*scripted-driver .*={self.node} "], check=False)

    def kill(self, group: int) -> None:
        with suppress(ProcessLookupError):
            os.killpg(group, signal.SIGKILL)
            self.allowed, self.kills = self.allowed - 1, self.kills + 1
        # Until the new process is there
        time.sleep(0.2)

    def stop(self) -> int:
        self.ended.set()
        self.join()
        return self.kills
