"""How fast the controllers are when thousands of objects wait, next to the originals."""

import os
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from multiprocessing import Process
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple
from uuid import uuid4

import cluster
import load
from cluster import api
from network import ATTACHMENTS
from objects import CLAIMS, VOLUMES
from processes import BUILT, Failure, accepts, wait_for

DRIVER, NODE, WORKERS = "scripted.example.org", "throughput", 100
DIR = cluster.WORK / "throughput"
# For each number of objects, whether ours are the next
TURNS = {1_000: [False, True, True, False, False, True], 10_000: [False, True]}
STEPS = ["created", "attached", "detached", "deleted"]
PAGE = """\
## Thousands of objects at once

csi-identity as `csi-provisioner` and `csi-attacher` next to the originals. Each cell has the original first:

| volumes | seconds | requests | of these, events | CPU seconds | peak memory, MB |
| --- | --- | --- | --- | --- | --- |
{rows}
The API server is the limit: a Python script that only writes the same 1,000 PersistentVolumes, over 16 connections, takes
{seconds:.2f} s and {cpu:.2f} CPU seconds.

The objects wait before the programs start. The time is from the first call to the driver until the API server has the last
result. Both have {workers} workers and no limit on requests, and both drop events that they cannot write in time. The driver
answers at once. It shares {cores} cores with them, the API server and etcd; the rest of Kubernetes is stopped. Deleting needs both
programs, and has their sum. Medians of {rounds} alternating runs for 1,000, and one run for 10,000. Memory is `VmHWM`.

`interop/cluster/run throughput --write` repeats this and writes this section.
"""


class Result(NamedTuple):
    seconds: float
    requests: float
    events: float
    cpu: float
    memory: float


def compare() -> str:
    """Returns a section for docs/benchmarks.md."""
    load.isolate()
    load.add_node(NODE, DRIVER)
    load.add_class(NODE, DRIVER)
    DIR.mkdir()
    cluster.shell(f"mount -t tmpfs tmpfs {DIR}")
    # As in a pod, the server's certificate is checked.
    kubeconfig = (cluster.WORK / "admin.kubeconfig").read_text()
    (DIR / "kubeconfig").write_text(kubeconfig.replace("insecure-skip-tls-verify: true", f"certificate-authority: {cluster.WORK}/apiserver.crt"))
    for name in ("csi-provisioner", "csi-attacher"):
        (DIR / name).symlink_to(BUILT / "csi-identity")
    flags = ["--network", f"--dir={DIR}", f"--endpoint=unix://{DIR}/csi.sock", f"--node-id={NODE}"]
    driver = cluster.run(BUILT / "scripted-driver", *flags, log="throughput-driver")
    wait_for("the driver", lambda: accepts(DIR / "csi.sock"))
    rows, writes = "", []
    for count, turns in TURNS.items():
        results: dict[tuple[str, bool], list[Result]] = defaultdict(list)
        for ours in turns:
            steps, volume = life(count, ours)
            for step, result in zip(STEPS, steps):
                results[step, ours].append(result)
            if ours and count == min(TURNS):
                writes.append(only_write(volume, count))
        for step in STEPS:
            medians = [map(median, zip(*results[step, ours])) for ours in (False, True)]
            cells = [f"{theirs:,.{digits}f} / {ours:,.{digits}f}" for digits, theirs, ours in zip((2, 0, 0, 2, 0), *medians)]
            rows += f"| {count:,} {step} | {' | '.join(cells)} |\n"
    driver.terminate()
    seconds, cpu = map(median, zip(*writes))
    return PAGE.format(rows=rows, seconds=seconds, cpu=cpu, workers=WORKERS, cores=os.cpu_count(), rounds=len(TURNS[1_000]) // 2)


def life(count: int, ours: bool) -> tuple[list[Result], dict[str, Any]]:
    """Takes volumes through all steps. Between them, this does what Kubernetes would. Also returns one of them."""
    load.send([("POST", CLAIMS, load.claim(f"data-{number}", NODE, DRIVER)) for number in range(count)])
    created = measure(ours, ["provisioner"], VOLUMES, b'{"type":"ADDED"', count)
    names = [volume.name for volume in (DIR / "volumes").iterdir()]
    example = api(f"{VOLUMES}/{names[0]}")
    spec = {"attacher": DRIVER, "nodeName": NODE}
    bodies = [{"metadata": {"name": name}, "spec": spec | {"source": {"persistentVolumeName": name}}} for name in names]
    load.send([("POST", ATTACHMENTS, body) for body in bodies])
    attached = measure(ours, ["attacher"], ATTACHMENTS, b'"attached":true', count)
    load.send([("DELETE", ATTACHMENTS, {}), ("DELETE", CLAIMS, {})])
    detached = measure(ours, ["attacher"], ATTACHMENTS, b'{"type":"DELETED"', count)
    load.send([("PATCH", f"{VOLUMES}/{name}/status", {"status": {"phase": "Released"}}) for name in names])
    deleted = measure(ours, ["provisioner", "attacher"], VOLUMES, b'{"type":"DELETED"', count)
    if len(names) != count or any((DIR / "volumes").iterdir()):
        raise Failure("the driver has other volumes than the cluster")
    return [created, attached, detached, deleted], example


def only_write(volume: dict[str, Any], count: int) -> tuple[float, float]:
    """The seconds and CPU seconds in which this script creates copies of a PersistentVolume, under the same watch."""
    metadata = {key: volume["metadata"][key] for key in ("annotations", "finalizers")}
    names = [f"pvc-{uuid4()}" for _ in range(count)]
    requests = [("POST", VOLUMES, {"metadata": metadata | {"name": name}, "spec": volume["spec"]}) for name in names]
    writer = Process(target=load.send, args=[requests])
    version = api(f"{VOLUMES}?limit=1")["metadata"]["resourceVersion"]
    before = sum(os.times()[2:4])
    writer.start()
    times = [time.monotonic() for _ in islice(changes(VOLUMES, version), count)]
    writer.join()
    cpu = sum(os.times()[2:4]) - before
    load.send([("DELETE", VOLUMES, {})])
    load.send([("PATCH", f"{VOLUMES}/{name}", {"metadata": {"finalizers": None}}) for name in names])
    return times[-1] - times[0], cpu


def measure(ours: bool, roles: list[str], objects: str, sign: bytes, count: int) -> Result:
    """Runs sidecars until a watch has shown a sign on `count` objects."""
    (DIR / "calls").unlink(missing_ok=True)
    version = api(f"{objects}?limit=1")["metadata"]["resourceVersion"]
    requests, events = load.count(), load.count(resources="events")
    processes = [start(ours, role) for role in roles]
    wait_for("the first call", (DIR / "calls").exists, 120)
    began, done = time.monotonic(), set[str]()
    for line in changes(objects, version):
        if sign in line:
            done.add(field(line, "uid"))
        if len(done) == count:
            break
    seconds = time.monotonic() - began
    cpu, memory = map(sum, zip(*map(stop, processes)))
    return Result(seconds, load.count() - requests, load.count(resources="events") - events, cpu, memory)


def changes(objects: str, version: str) -> Iterator[bytes]:
    """The lines of a watch. Parsing them would take CPU time from what is measured."""
    # A busy server ends watches early.
    while True:
        with closing(cluster.open_connection(120)) as connection:
            connection.request("GET", f"{objects}?watch=true&resourceVersion={version}", headers=cluster.HEADERS)
            for line in connection.getresponse():
                if not (version := field(line, "resourceVersion")):
                    raise Failure(f"cannot watch {objects}: {line.decode()}")
                yield line


def field(line: bytes, name: str) -> str:
    """The first text with this name in some JSON."""
    return line.partition(f'"{name}":"'.encode())[2].partition(b'"')[0].decode()


def start(ours: bool, role: str) -> "subprocess.Popen[str]":
    flags = [f"--csi-address={DIR}/csi.sock", f"--kubeconfig={DIR}/kubeconfig", f"--worker-threads={WORKERS}"]
    flags += [] if ours else ["--kube-api-qps=100000", "--kube-api-burst=100000"]
    # The attacher's comparison with ListVolumes is not measured.
    flags += ["--reconcile-sync=1h"] if role == "attacher" else []
    return cluster.run((DIR if ours else BUILT) / f"csi-{role}", *flags, log="throughput")


def stop(process: "subprocess.Popen[str]") -> tuple[float, float]:
    """Returns its CPU seconds and its peak memory in MB."""
    folder = Path(f"/proc/{process.pid}")
    ticks = sum(map(int, (folder / "stat").read_text().rpartition(")")[2].split()[11:13]))
    kibibytes = int((folder / "status").read_text().split("VmHWM:")[1].split()[0])
    process.kill()
    process.wait()
    return ticks / os.sysconf("SC_CLK_TCK"), kibibytes * 1024 / 1e6
