"""csi-driver-loop next to local-path-provisioner, the default storage of k3s and kind."""

import json
import random
import time
from collections.abc import Callable
from statistics import median

import cluster
from cluster import api, kubectl, shell
from processes import Failure, resident_bytes_of
from volumes import PODS, create, execute, nothing_is_left, wait_until_ready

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

Next to local-path-provisioner, on a cluster with one node:

| | local-path-provisioner | csi-driver-loop |
| --- | --- | --- |
{rows}
The scheduler looks once a second whether a claim is bound, so no provisioner can be much faster for a single pod. The node
has {short_rest} s to clear up before each single pod, and {rest} s before many at once. Memory is the `VmRSS` of all containers. The
claims of other drivers wait for a class that does not exist.

`fio` in a volume of csi-driver-loop, next to the host's own directory, which is what local-path-provisioner uses:

| | host's directory | volume | share |
| --- | --- | --- | --- |
{disk}
Medians of {rounds} runs by turns, with direct I/O: 1 MiB at a time for sequential access, 4 KiB for random access. A loop
device hands each request to another thread of the kernel, which costs most where requests are small and the disk is fast.

`interop/cluster/run --write` repeats this and writes this section.
"""
ROUNDS = 3
# Seconds before many pods at once, and before a single one
REST, SHORT_REST = 30, 2
FOREIGN_CLAIMS = 10_000


def compare():
    """Measures both. Returns a section for docs/benchmarks.md."""
    source = cluster.module("github.com/rancher/local-path-provisioner")
    manifest = (source / "deploy/local-path-storage.yaml").read_text()
    cluster.import_images(manifest)
    kubectl("apply -f -", input=manifest)
    kubectl("rollout status deployment/local-path-provisioner --namespace=local-path-storage --timeout=60s")
    alone = medians(["alone"], COUNT)
    at_once = medians([f"at-once-{number}" for number in range(COUNT)], ROUNDS)
    columns = [measure(*column) for column in zip(CLASSES, alone, at_once)]
    disk = "".join(f"| {' | '.join(row)} |\n" for row in measure_disk())
    create_foreign_claims()
    for provisioner, column in zip(CLASSES, columns):
        column[f"the same with {FOREIGN_CLAIMS:,} claims of other drivers"] = memory(provisioner)
    rows = "".join(f"| {name} | {' | '.join(column[name] for column in columns)} |\n" for name in columns[0])
    kubectl("delete -f -", input=manifest)
    return PAGE.format(rows=rows, disk=disk, rounds=ROUNDS, rest=REST, short_rest=SHORT_REST)


def medians(names: list[str], rounds: int) -> list[float]:
    """How long it takes with each provisioner until the last of these pods runs, by turns."""
    seconds = [[seconds_until_running(storage_class, names) for storage_class in CLASSES.values()] for _ in range(rounds)]
    return [median(column) for column in zip(*seconds)]


def measure(provisioner: str, alone: float, at_once: float) -> dict[str, str]:
    storage_class = CLASSES[provisioner]
    create("greedy", storage_class, "50Mi")
    wait_until_ready("greedy")
    message = execute("greedy", "dd if=/dev/zero of=/data/file bs=1M count=200 2>&1; true")
    used = memory(provisioner)
    delete_pods()
    return {
        f"claim created until its pod runs, median of {COUNT} by turns": f"{alone:.2f} s",
        f"the same for the last of {COUNT} at once, median of {ROUNDS} by turns": f"{at_once:.1f} s",
        "a pod writes 200 MB to a claim of 50 MiB": "no space left" if "No space left" in message else "succeeds",
        "memory": used,
    }


def seconds_until_running(storage_class, names):
    """How long it takes until the last of these pods runs."""
    return seconds_until(PODS, lambda pod: pod["status"]["phase"] == "Running", storage_class, names)


def seconds_until(path: str, is_done: Callable[[dict], bool], storage_class: str, names: list[str]) -> float:
    """How long it takes until each of these pods has an object that is done."""
    # The node still clears up after the last pods.
    time.sleep(REST if len(names) > 1 else SHORT_REST)
    # Several components look once a second. This must not run in step with them.
    time.sleep(random.random())
    done = set()
    began = time.monotonic()
    for name in names:
        create(name, storage_class, "50Mi")
    # Asking again and again would slow down what is measured.
    for item in cluster.watch(path, 300):
        if is_done(item):
            done.add(item["metadata"]["name"])
        if len(done) == len(names):
            break
    else:
        raise Failure(f"only {len(done)} of {len(names)} pods got as far")
    took = time.monotonic() - began
    delete_pods()
    return took


def delete_pods():
    kubectl("delete pod,pvc --all --timeout=300s")
    nothing_is_left()


def create_foreign_claims() -> None:
    """Creates claims that no driver here is responsible for."""
    kubectl("create namespace foreign")
    claim = {"accessModes": ["ReadWriteOnce"], "storageClassName": "foreign", "resources": {"requests": {"storage": "1Gi"}}}
    path = "/api/v1/namespaces/foreign/persistentvolumeclaims"
    ask = cluster.connect()
    for number in range(FOREIGN_CLAIMS):
        ask(path, {"metadata": {"name": f"claim-{number}"}, "spec": claim})
    # Everybody has seen the last ones.
    time.sleep(5)


def memory(provisioner: str) -> str:
    return f"{sum(map(resident_bytes, PROCESSES[provisioner])) / 1e6:.0f} MB"


def resident_bytes(program):
    """The memory of all processes of a program."""
    used = sum(map(resident_bytes_of, cluster.processes(program)))
    if not used:
        raise Failure(f"cannot measure the memory of {program}: it is not running")
    return used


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
        ours = [median(values) for values in zip(*rounds)]
        formats = "{:,.0f} IOPS" if is_random else "{:,.0f} MB/s"
        rows.append([name, *map(formats.format, ours), f"{ours[1] / ours[0]:.0%}"])
    delete_pods()
    return rows


def fio(folder, pattern, is_random):
    """Requests a second for random access, otherwise MB a second."""
    size = f"--bs={'4k' if is_random else '1M'} --size=500M --runtime=5 --time_based"
    mode = "--direct=1 --ioengine=libaio --iodepth=16 --output-format=json"
    report = json.loads(shell(f"fio --name=test --directory={folder} --rw={pattern} {size} {mode}"))["jobs"][0]
    result = report["read" if "read" in pattern else "write"]
    return result["iops"] if is_random else result["bw_bytes"] / 1e6
