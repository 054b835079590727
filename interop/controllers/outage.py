"""Disconnects the second API server from etcd, for the seeds whose plan includes this outage.

All seeds share the API servers, so these seeds start as a group and have their outage together. The other seeds use
only the first API server meanwhile. The `run` script and the seeds' processes communicate through files.
"""

import time
from collections.abc import Collection

from controllers.api import PORTS
from controllers.control_plane import ControlPlane
from harness.cluster import WORK
from harness.control_plane import is_ready

ANNOUNCED, CUT = WORK / "outage-announced", WORK / "outage-cut"
# The `run` script announces the etcd outage this many seconds before it disconnects the second API server from etcd.
# Several test runs share the API servers. The delay lets the runs that do not test the outage move to the first server.
NOTICE = 3


def request(seed: int) -> None:
    """Tells the `run` script that the test run with this random seed is ready for the etcd outage to begin."""
    (WORK / f"outage-{seed}").touch()


def usable_servers() -> list[int]:
    """Returns the ports of the API servers to connect to.

    Normally both servers are usable. From shortly before the second server loses etcd until it has recovered, only the
    first server is usable.
    """
    return PORTS[:1] if ANNOUNCED.exists() else PORTS


class Outages:
    def __init__(self, control_plane: ControlPlane) -> None:
        self._control_plane = control_plane
        self.group: set[int] = set()
        self._announced = 0.0

    def can_begin(self) -> bool:
        return not self.group and not ANNOUNCED.exists()

    def step(self, running: Collection[int]) -> None:
        self.group &= set(running)
        if not self.group:
            if CUT.exists():
                CUT.unlink()
                self._control_plane.restart_second_server()
            elif ANNOUNCED.exists() and is_ready(PORTS[1]):
                ANNOUNCED.unlink()
        elif not ANNOUNCED.exists():
            if all((WORK / f"outage-{seed}").exists() for seed in self.group):
                ANNOUNCED.touch()
                self._announced = time.monotonic()
        elif not CUT.exists() and time.monotonic() > self._announced + NOTICE:
            self._control_plane.cut_second_server_from_etcd()
            CUT.touch()
