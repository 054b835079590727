"""Kills the scripted driver of a node at random moments of its calls."""

import os
import random
import signal
import time
from contextlib import suppress
from threading import Event, Thread

import cluster


class Killer(Thread):
    """Each kill doubles the kubelet's backoff, so there are only as many as `allowed` says."""

    def __init__(self, node: str) -> None:
        super().__init__(daemon=True)
        self.node, self.allowed, self.kills, self.ended = node, 0, 0, Event()

    def run(self) -> None:
        with (cluster.LOGS / self.node / "scripted").open() as log:
            while not self.ended.is_set():
                # The driver leads a process group, which has its tools.
                group = cluster.output(["pgrep", "--oldest", "-f", rf"^\S*scripted-driver .*={self.node} "], check=False)
                log.read()
                while group and not self.ended.wait(0.002):
                    if "looking for disk" in log.read() and self.allowed:
                        self.kill(int(group))
                        break

    def kill(self, group: int) -> None:
        # A call takes 10 to 60 ms, and mkfs is in its first half.
        time.sleep(random.expovariate(1 / 0.015))
        with suppress(ProcessLookupError):
            os.killpg(group, signal.SIGKILL)
            self.allowed, self.kills = self.allowed - 1, self.kills + 1
        # Until the new process is there
        time.sleep(0.2)

    def stop(self) -> int:
        self.ended.set()
        self.join()
        return self.kills
