"""Tests --gate-on-readiness with one driver that keeps restarting. The script `restarts` runs this test."""

import itertools
import math
import random
import statistics
import threading
import time
from collections.abc import Callable
from pathlib import Path

from controllers.api import Api, Json, field
from controllers.driver import Driver
from controllers.sidecars import Pod
from controllers.storage import Call, DriverError, Storage
from harness.cluster import WORK
from harness.processes import RUN

# The seconds between two new objects, which are alternately PVCs and VolumeSnapshots
ARRIVAL_INTERVAL = 0.3
# The limit for the median time from a driver's readiness to its first call, in seconds
RESUME_TARGET = 2.5
# The seconds after which work that has not resumed counts as stuck
STUCK_AFTER = 60
# The errors that Python's gRPC server sends for its running calls when it stops. A process that crashes sends none.
SHUTDOWN_RESPONSES = ("CANCELLED: CANCELLED", "UNAVAILABLE: Cancelling all calls")


class DriverProcess(Driver):
    """One process of the driver. It rejects all work until it is ready, `startup` seconds after its creation."""

    def __init__(self, name: str, storage: Storage, socket: Path, number: int, startup: float, error: bool) -> None:
        super().__init__(name, storage, socket, str(number), services=["CONTROLLER_SERVICE"])
        self.ready_at, self._returns_error = time.monotonic() + startup, error
        self.first_ready_response = math.inf
        self.intercept = self._reject_while_starting

    def probe(self) -> bool:
        now = time.monotonic()
        if now >= self.ready_at:
            self.first_ready_response = min(self.first_ready_response, now)
        elif self._returns_error:
            raise DriverError("FAILED_PRECONDITION", "NOT_READY: starting")
        return now >= self.ready_at

    def calls(self) -> list[Call]:
        return [call for call in self.storage.calls if call.replica == self.replica]

    def _reject_while_starting(self, call: Call, carry_out: Callable[[], Json]) -> Json:
        if call.began < self.ready_at:
            raise DriverError("FAILED_PRECONDITION", "NOT_READY: starting")
        return carry_out()


class GateTest:
    """A driver that starts with NOT_READY if `returns_error` is true, and otherwise with `ready: false`."""

    def __init__(self, seed: int, returns_error: bool) -> None:
        self.rng, self.returns_error = random.Random(f"{seed} {returns_error}"), returns_error
        self.title = f"seed {seed}, {'NOT_READY' if returns_error else 'ready: false'}"
        self.name = f"s{seed}-{'error' if returns_error else 'false'}"
        self.api, self.storage, self.socket = Api(self.name), Storage(), WORK / f"{self.name}.sock"
        self.processes: list[DriverProcess] = []
        self.snapshot_errors: set[str] = set()

    def run(self, restarts: int) -> bool:
        """Prints the result, and returns whether the gate has held."""
        self.api.create("Namespace", self.name)
        self.api.create("StorageClass", self.name, provisioner=self.name)
        self.api.create("VolumeSnapshotClass", self.name, driver=self.name, deletionPolicy="Delete")
        pod = Pod(self.name, self.name, self.socket, RUN)
        pod.agent(["provisioner", "snapshotter"], "--gate-on-readiness", "--leader-election")
        is_finished = threading.Event()
        arrivals = threading.Thread(target=self._create_objects, args=[is_finished])
        threading.Thread(target=self._collect_snapshot_errors, daemon=True).start()
        arrivals.start()
        try:
            self._wait_for_work(self._start_process())
            delays = [self._restart() for _ in range(restarts)]
        finally:
            is_finished.set()
            arrivals.join()
            pod.stop()
        return self._report(delays)

    def _restart(self) -> float:
        """Restarts the driver at a random moment. Returns the seconds from its readiness to its first call."""
        time.sleep(self.rng.uniform(0, 1.5))
        process = self._start_process()
        # Some processes crash while they start, or just when they have become ready.
        while self.rng.random() < 0.2:
            time.sleep(self.rng.uniform(0, 1))
            process = self._start_process()
        return self._wait_for_work(process)

    def _start_process(self) -> DriverProcess:
        if self.processes:
            self.processes[-1].stop()
            time.sleep(self.rng.choice([0.02, self.rng.uniform(0.02, 1)]))
        startup = self.rng.uniform(0.05, 2.5)
        process = DriverProcess(self.name, self.storage, self.socket, len(self.processes), startup, self.returns_error)
        self.processes.append(process)
        process.start()
        return process

    def _wait_for_work(self, process: DriverProcess) -> float:
        """Returns the seconds from the readiness of `process` to its next call, or infinity if no call comes."""
        while time.monotonic() < process.ready_at + STUCK_AFTER:
            if times := [call.began for call in process.calls() if call.began >= process.ready_at]:
                return min(times) - process.ready_at
            time.sleep(0.02)
        return math.inf

    def _create_objects(self, is_finished: threading.Event) -> None:
        pvc = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        snapshot = {"volumeSnapshotClassName": self.name, "source": {"persistentVolumeClaimName": "data-0"}}
        for number in itertools.count():
            if number % 2 == 0:
                self.api.create("PersistentVolumeClaim", f"data-{number}", spec=pvc | {"storageClassName": self.name})
            else:
                self.api.create("VolumeSnapshot", f"backup-{number}", spec=snapshot)
            if is_finished.wait(ARRIVAL_INTERVAL):
                return

    def _collect_snapshot_errors(self) -> None:
        for event in self.api.watch("VolumeSnapshotContent", containing=f'"driver":"{self.name}"'):
            message = field(event, "object", "status", "error", "message")
            if message and message not in SHUTDOWN_RESPONSES:
                self.snapshot_errors.add(message)

    def _report(self, delays: list[float]) -> bool:
        early = [call for each in self.processes for call in each.calls() if call.began < each.first_ready_response]
        methods = [call.method for call in self.storage.calls]
        counts = {method: methods.count(method) for method in ("CreateVolume", "CreateSnapshot")}
        median, longest = statistics.median(delays), max(delays)
        problems = [f"{call.method} reached process {call.replica} before its ready response" for call in early[:3]]
        problems += [f"a snapshot's status had the error: {error}" for error in sorted(self.snapshot_errors)]
        problems += [f"the driver got no {method}" for method, count in counts.items() if not count]
        if median > RESUME_TARGET:
            problems.append(f"expected work to resume within {RESUME_TARGET} s in the median")
        if longest == math.inf:
            problems.append(f"after one restart, work did not resume within {STUCK_AFTER} s")
        summary = (
            f"{self.title}: {len(self.processes) - 1} restarts, {counts['CreateVolume']} CreateVolume, "
            f"{counts['CreateSnapshot']} CreateSnapshot, {len(early)} too early; work resumed after {median:.2f} s "
            f"in the median, and {longest:.2f} s at most: {f'FAILED; see {RUN}' if problems else 'passed'}"
        )
        print("\n    ".join([summary, *problems]), flush=True)
        return not problems
