"""Many volumes with all controllers in one process, and with the four sidecars of Kubernetes.

With either, a pod can start up to 10 s after its volume is attached, because the kubelet must first report that it uses
the volume. For the memory figures, both run at once with separate Leases, and see the same volumes.

The times include the scheduler, the controller manager and the kubelet.
"""

import itertools
import os
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from statistics import median

from harness import cluster, loop
from harness.cluster import api, kubectl
from harness.measure import memory_rows, seconds_until, sidecar_versions
from harness.objects import ATTACHMENTS, CLAIMS, VOLUMES
from harness.processes import Failure, wait_for
from harness.scripted import SIDECARS, NetworkDriver

PROGRAMS = {False: [f"csi-{name}" for name in SIDECARS], True: ["csi-identity"]}
# One round can take much longer than the next, so each is first as often as last.
TURNS = [False, True, True, False] * 2
ROUNDS, ALONE, AT_ONCE = len(TURNS) // 2, 4, 100
COUNTS = [1_000, 10_000]
WRITERS = 4
# Until a program has read all objects, and Go has collected the garbage of that, which it does every two minutes
PAUSE = 150
PAGE = """\
## Controllers

`interop/cluster/run many`, on {cores} cores, compares `csi-identity agent` with
{versions}.

| | upstream sidecars | csi-identity |
| --- | --- | --- |
{rows}
The two sides take turns, and each time is the median over {rounds} runs. The times include the work of Kubernetes itself. Both sides use
their defaults, except that `--strict-topology` is on and API requests have no rate limit. Memory is measured {pause} s after startup, with
volumes that are bound but not attached.
"""


class Driver(NetworkDriver):
    # The tests make the attacher compare its volumes with the driver's far more often than it does by default.
    options = SIDECARS | {"attacher": []}


def measure() -> str:
    """Measures both. Returns a section for docs/benchmarks.md."""
    loop.start_snapshot_controller()
    rounds = [(ours, measure_times(ours)) for ours in TURNS]
    columns = [summarize([times for whose, times in rounds if whose == ours]) for ours in PROGRAMS]
    first = 0
    # Kubernetes would look at each volume while it is not complete.
    cluster.stop_part("controllers")
    for count in COUNTS:
        add_volumes(first, count)
        first = count
        for used, column in zip(memory(f"idle memory with {count:,} volumes"), columns):
            column.update(used)
    rows = "".join(f"| {name} | {' | '.join(column[name] for column in columns)} |\n" for name in columns[0])
    return PAGE.format(
        rows=rows, rounds=ROUNDS, pause=PAUSE, cores=os.cpu_count(), versions=sidecar_versions(*SIDECARS)
    )


def start(ours: bool) -> NetworkDriver:
    # Otherwise the new replica would wait until the old lease expires.
    kubectl("delete lease --all")
    driver = Driver(ours)
    driver.start()
    return driver


def measure_times(ours: bool) -> tuple[list[float], float]:
    """The seconds of each claim alone, and those of many at once."""
    driver = start(ours)
    seconds_until_attached(["first"])
    alone = [seconds_until_attached([f"alone-{number}"]) for number in range(ALONE)]
    at_once = seconds_until_attached([f"at-once-{number}" for number in range(AT_ONCE)])
    driver.stop()
    return alone, at_once


def summarize(times: Iterable[tuple[list[float], float]]) -> dict[str, str]:
    alone, at_once = zip(*times)
    return {
        f"time from a new PVC to its attached volume, {ROUNDS * ALONE} samples": f"{median(itertools.chain(*alone)):.1f} s",
        f"time until {AT_ONCE} concurrent PVCs are attached": f"{median(at_once):.1f} s",
    }


def seconds_until_attached(names: list[str]) -> float:
    return seconds_until(ATTACHMENTS, lambda it: it.get("status", {}).get("attached", False), "scripted", names)


def memory(title: str) -> list[dict[str, str]]:
    """The rows for the sidecars, and the rows for csi-identity."""
    driver = start(ours=False)
    driver.ours, driver.election = True, (*driver.election, "--leader-election-namespace=kube-system")
    driver.start_controllers()
    time.sleep(PAUSE)
    if any(it.poll() is not None for it in driver.processes):
        raise Failure("a controller has ended")
    used = [memory_rows(title, programs) for programs in PROGRAMS.values()]
    driver.stop()
    return used


def add_volumes(first: int, end: int) -> None:
    """Creates claims with volumes, as they are after the work of all controllers."""
    with ThreadPoolExecutor(WRITERS) as writers:
        list(writers.map(add_every_nth, range(first, first + WRITERS), [end] * WRITERS))
    wait_for(
        "all volumes are there", lambda: api(f"{VOLUMES}?limit=1")["metadata"].get("remainingItemCount", 0) >= end - 1
    )


def add_every_nth(first: int, end: int) -> None:
    ask = cluster.connect()
    size = {"storage": "1Gi"}
    common = {"accessModes": ["ReadWriteOnce"], "storageClassName": "scripted", "volumeMode": "Filesystem"}
    done = {"pv.kubernetes.io/bind-completed": "yes", "pv.kubernetes.io/bound-by-controller": "yes"}
    driver = "scripted.example.org"
    for number in range(first, end, WRITERS):
        name = f"volume-{number}"
        annotations = {**done, "volume.kubernetes.io/storage-provisioner": driver}
        claim = {"metadata": {"name": name, "annotations": annotations}}
        claim |= {"spec": {**common, "volumeName": name, "resources": {"requests": size}}}
        uid = ask(CLAIMS, claim)["metadata"]["uid"]
        status = {"phase": "Bound", "capacity": size, "accessModes": common["accessModes"]}
        ask(f"{CLAIMS}/{name}/status", claim | {"status": status}, "PUT")
        annotations = {"pv.kubernetes.io/provisioned-by": driver}
        finalizers = ["external-provisioner.volume.kubernetes.io/finalizer", "external-attacher/scripted-example-org"]
        reference = {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "namespace": "default",
            "name": name,
            "uid": uid,
        }
        volume = {"metadata": {"name": name, "annotations": annotations, "finalizers": finalizers}}
        volume |= {
            "spec": {**common, "capacity": size, "claimRef": reference, "csi": {"driver": driver, "volumeHandle": name}}
        }
        volume["spec"]["persistentVolumeReclaimPolicy"] = "Delete"
        ask(VOLUMES, volume)
        ask(f"{VOLUMES}/{name}/status", volume | {"status": {"phase": "Bound"}}, "PUT")
