"""csi-driver-loop next to local-path-provisioner, the default storage of k3s and kind.

local-path-provisioner runs from its own manifest, without `--debug`. Memory is measured after all pods have run.
"""

import json
import os
import time
from collections.abc import Sequence
from statistics import median

from harness import cluster, loop
from harness.cluster import kubectl, shell
from harness.local_path import MODULE, local_path_manifest
from harness.measure import delete_pods, memory_rows, seconds_until
from harness.objects import PODS
from harness.workloads import create, execute, wait_until_ready

CLASSES = {"local-path-provisioner": "local-path", "csi-driver-loop": "loop"}
PROCESSES = {
    "local-path-provisioner": ["local-path-provisioner"],
    "csi-driver-loop": ["csi-driver-loop"],
}
COUNT = 20
PATTERNS = {
    "sequential reads": "read",
    "sequential writes": "write",
    "random reads": "randread",
    "random writes": "randwrite",
}
PAGE = """\
## csi-driver-loop

`interop/cluster/run comparison` compares csi-driver-loop with local-path-provisioner {version}, on one node with {cores} cores.

| | local-path-provisioner | csi-driver-loop |
| --- | --- | --- |
{rows}
The two drivers run in turn, and the times include pod scheduling. Both sides have 100 workers and unlimited API requests, although
local-path-provisioner defaults to 4 workers and 5 requests per second. Its helper pods are not included in its memory.

The command also runs `fio` in a volume and in a directory on the same disk, in turn and with direct I/O.
Each cell has the median of {rounds} rounds, and then the lowest and the highest value. The ratio is calculated for each round.

| | directory | volume | ratio |
| --- | --- | --- | --- |
{disk}
Sequential requests are 1 MiB, and random requests are 4 KiB. A loop device passes each request to another kernel thread,
which slows small requests most.
"""
ROUNDS = 3
FOREIGN_CLAIMS = 10_000


def measure() -> str:
    """Measures both. Returns a section for docs/reference/benchmarks.md."""
    loop.install()
    manifest = local_path_manifest()
    cluster.import_images(manifest)
    kubectl("apply -f -", input=manifest)
    kubectl("rollout status deployment/local-path-provisioner --namespace=local-path-storage --timeout=60s")
    alone = medians(["alone"], COUNT)
    at_once = medians([f"at-once-{number}" for number in range(COUNT)], ROUNDS)
    columns = [describe(*column) for column in zip(CLASSES, alone, at_once)]
    disk = "".join(f"| {' | '.join(row)} |\n" for row in measure_disk())
    create_foreign_claims()
    for provisioner, column in zip(CLASSES, columns):
        column.update(memory_rows(f"memory with {FOREIGN_CLAIMS:,} PVCs of other drivers", PROCESSES[provisioner]))
    rows = "".join(f"| {name} | {' | '.join(column[name] for column in columns)} |\n" for name in columns[0])
    setup = {"version": cluster.release(MODULE), "cores": os.cpu_count()}
    return PAGE.format(rows=rows, disk=disk, rounds=ROUNDS, **setup)


def medians(names: list[str], rounds: int) -> list[float]:
    """How long it takes with each provisioner until the last of these pods runs, in alternating runs."""
    seconds = [
        [seconds_until_running(storage_class, names) for storage_class in CLASSES.values()] for _ in range(rounds)
    ]
    return [median(column) for column in zip(*seconds)]


def describe(provisioner: str, alone: float, at_once: float) -> dict[str, str]:
    storage_class = CLASSES[provisioner]
    create("greedy", storage_class, "50Mi")
    wait_until_ready("greedy")
    message = execute("greedy", "dd if=/dev/zero of=/data/file bs=1M count=200 2>&1; true")
    used = memory_rows("memory", PROCESSES[provisioner])
    delete_pods()
    return {
        f"time from a new PVC to its running pod, median of {COUNT}": f"{alone:.2f} s",
        f"time until {COUNT} concurrent pods run, median of {ROUNDS}": f"{at_once:.1f} s",
        "a pod writes 200 MB to a 50 MiB PVC": "no space left" if "No space left" in message else "succeeds",
        **used,
    }


def seconds_until_running(storage_class, names):
    """How long it takes until the last of these pods runs."""
    return seconds_until(PODS, lambda pod: pod["status"]["phase"] == "Running", storage_class, names)


def create_foreign_claims() -> None:
    """Creates claims that no driver here is responsible for."""
    kubectl("create namespace foreign")
    claim = {
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": "foreign",
        "resources": {"requests": {"storage": "1Gi"}},
    }
    path = "/api/v1/namespaces/foreign/persistentvolumeclaims"
    ask = cluster.connect()
    for number in range(FOREIGN_CLAIMS):
        ask(path, {"metadata": {"name": f"claim-{number}"}, "spec": claim})
    # Everybody has seen the last ones.
    time.sleep(5)


def measure_disk():
    """Compares the speed of a volume with that of the disk below it."""
    create("disk", "loop", "1Gi")
    wait_until_ready("disk")
    volume = next(path for path in cluster.mounts() if "kubernetes.io~csi" in path)
    host = cluster.WORK / "fio"
    host.mkdir()
    rows = []
    for name, pattern in PATTERNS.items():
        is_random = pattern.startswith("rand")
        rounds = [[fio(folder, pattern, is_random) for folder in (host, volume)] for _ in range(ROUNDS)]
        speeds = [median_and_spread(values, ",.0f", " IOPS" if is_random else " MB/s") for values in zip(*rounds)]
        ratios = [in_volume / in_directory for in_directory, in_volume in rounds]
        rows.append([name, *speeds, median_and_spread(ratios, ".0%")])
    delete_pods()
    return rows


def median_and_spread(values: Sequence[float], number_format: str, unit: str = "") -> str:
    """Returns a table cell such as `20 MB/s (10 to 40)`."""
    return f"{median(values):{number_format}}{unit} ({min(values):{number_format}} to {max(values):{number_format}})"


def fio(folder, pattern, is_random):
    """Requests a second for random access, otherwise MB a second."""
    size = f"--bs={'4k' if is_random else '1M'} --size=500M --runtime=5 --time_based"
    mode = "--direct=1 --ioengine=libaio --iodepth=16 --output-format=json"
    report = json.loads(shell(f"fio --name=test --directory={folder} --rw={pattern} {size} {mode}"))["jobs"][0]
    result = report["read" if "read" in pattern else "write"]
    return result["iops"] if is_random else result["bw_bytes"] / 1e6
