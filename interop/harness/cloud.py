"""The mock cloud of the example driver in csi-volumes."""

import json
import subprocess
import sys
import urllib.request
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

from harness.pages import ROOT
from harness.processes import Argument, Failure, running

EXAMPLE = ROOT / "crates/csi-volumes/examples/cloud"
NAME, ZONE, TOKEN = "cloud.example.com", "topology.example.com/zone", "test-token"


class Backend:
    """A client for a running mock."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def send(self, method: str, path: str, **body: object) -> dict[str, Any]:
        headers = {"Authorization": f"Bearer {TOKEN}"}
        request = urllib.request.Request(f"{self.url}/{path}", json.dumps(body).encode(), headers, method=method)
        with self.opener.open(request, timeout=60) as response:
            return json.load(response)

    def set(self, **options: object) -> None:
        self.send("PUT", "mock", **options)

    def fault(self, request: str, then: int | str, **repeats: int) -> None:
        self.set(faults=[{"request": request, "then": then, **repeats}])

    def items(self) -> list[dict[str, Any]]:
        """All volumes and snapshots, without the lag of the lists."""
        return self.send("GET", "mock")["items"]

    def requests(self) -> list[str]:
        return self.send("GET", "mock")["requests"]


@contextmanager
def mock(*options: Argument) -> Generator[Backend]:
    """Runs the mock until the end of the `with` block."""
    with running(sys.executable, EXAMPLE / "backend.py", *options, stdout=subprocess.PIPE) as process:
        if not (process.stdout and (line := process.stdout.readline())):
            raise Failure("the mock cloud does not start")
        yield Backend(line.decode().split()[-1])
