"""How fast the controllers are when thousands of objects wait, next to the originals."""

import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from itertools import cycle, islice, permutations
from multiprocessing import get_context
from pathlib import Path
from statistics import mean, stdev
from typing import Any, NamedTuple
from uuid import uuid4

from harness import cluster, load
from harness.cluster import api
from harness.measure import sidecar_versions
from harness.objects import CLAIMS, EVENTS, VOLUMES
from harness.processes import BUILT, Failure, accepts, wait_for
from harness.scripted import UNLIMITED

DRIVER, NODE, WORKERS = "scripted.example.org", "throughput", 100
ROLES = ["provisioner", "attacher", "resizer", "snapshotter"]
DIR = cluster.WORK / "throughput"
# Creating 1,000 takes a second, and one garbage collection in the API server is a large part of that.
RACE_SIZE, RACES = 1_000, 30
ORIGINAL, OURS, WRITER = (
    "external-provisioner",
    "csi-identity",
    "a Python script that only writes the same PersistentVolumes",
)
PAGE = """\
## 1,000 waiting PVCs

`interop/cluster/run throughput` compares our provisioner with {versions}. The figures are means of {races}
alternating runs. The seconds also show the standard error.

| | seconds | API requests | CPU seconds | CPU seconds of API server and etcd | peak memory (`VmHWM`), MB |
| --- | --- | --- | --- | --- | --- |
{race}
The script shows how fast the API server and etcd can be. Like csi-identity, it has 16 connections, but it reads no PVCs and
calls no driver.

{sizes}

Time is measured from the first driver call until the API server has the last result. Requests and CPU seconds include startup. Both provisioners
have {workers} workers and unlimited API requests, and drop events under load. They share {cores} cores with only the API
server, etcd and a driver that responds immediately.
"""


class Result(NamedTuple):
    seconds: float
    requests: float
    cpu: float
    memory: float
    server_cpu: float


def measure() -> str:
    """Returns a section for docs/reference/benchmarks.md."""
    driver = prepare()
    first, sizes = race(), growth()
    driver.terminate()
    versions = sidecar_versions("provisioner")
    return PAGE.format(versions=versions, race=first, sizes=sizes, races=RACES, workers=WORKERS, cores=os.cpu_count())


def prepare() -> subprocess.Popen[str]:
    """Returns the process of the driver."""
    load.isolate()
    load.add_node(NODE, DRIVER)
    load.add_class(NODE, DRIVER)
    DIR.mkdir()
    cluster.shell(f"mount -t tmpfs tmpfs {DIR}")
    # As in a pod, the server's certificate is checked.
    kubeconfig = (cluster.WORK / "admin.kubeconfig").read_text()
    (DIR / "kubeconfig").write_text(
        kubeconfig.replace("insecure-skip-tls-verify: true", f"certificate-authority: {cluster.WORK}/apiserver.crt")
    )
    for role in ROLES:
        (DIR / f"csi-{role}").symlink_to(BUILT / "csi-identity")
    flags = ["--network", "--bare", f"--dir={DIR}", f"--endpoint=unix://{DIR}/csi.sock", f"--node-id={NODE}"]
    driver = cluster.run(BUILT / "scripted-driver", *flags, log="throughput-driver")
    wait_for("the driver", lambda: accepts(DIR / "csi.sock"))
    return driver


def race() -> str:
    """Each of the three creates the volumes of the same claims, again and again."""
    add_claims(RACE_SIZE)
    results: dict[str, list[Result]] = {ORIGINAL: [], OURS: [], WRITER: []}
    example: dict[str, Any] = {}
    for order in islice(cycle(permutations(results)), RACES):
        for name in order:
            results[name].append(
                only_write(example, RACE_SIZE) if name == WRITER else provision(name == OURS, RACE_SIZE)
            )
            volume = remove_volumes()
            example = volume if name == OURS else example
    load.send([("DELETE", CLAIMS, {})])
    rows = ""
    for name, runs in results.items():
        it, error = average(runs), stdev(run.seconds for run in runs) / RACES**0.5
        cells = f"{it.seconds:.2f} ± {error:.2f} | {it.requests:,.0f} | {it.cpu:.2f} | {it.server_cpu:.2f}"
        rows += f"| {name} | {cells} | {round(it.memory) or ''} |\n"
    return rows


def growth() -> str:
    """The sizes alternate, because the speed of a machine drifts."""
    seconds: dict[int, list[float]] = {1_000: [], 10_000: []}
    for count in [1_000, 1_000, 10_000, 1_000] * 4:
        add_claims(count)
        seconds[count].append(provision(True, count).seconds)
        load.send([("DELETE", CLAIMS, {})])
        remove_volumes()
    few, many = map(mean, seconds.values())
    runs = " and ".join(str(len(it)) for it in seconds.values())
    return f"When the sizes alternate, csi-identity takes {few:.2f} s for 1,000 PVCs and {many:.1f} s for 10,000 (means of {runs} runs;\nexternal-provisioner was not run this way)."


def remove_volumes() -> dict[str, Any]:
    """Returns one of the PersistentVolumes."""
    volumes = api(VOLUMES)["items"]
    load.send([("DELETE", VOLUMES, {}), ("DELETE", EVENTS, {})])
    load.send([("PATCH", f"{VOLUMES}/{it['metadata']['name']}", {"metadata": {"finalizers": None}}) for it in volumes])
    for volume in (DIR / "volumes").iterdir():
        volume.unlink()
    # The API server is still busy with the deletions.
    time.sleep(2)
    return volumes[0]


def average(results: list[Result]) -> Result:
    return Result(*map(mean, zip(*results)))


def add_claims(count: int) -> None:
    load.send([("POST", CLAIMS, load.claim(f"data-{number}", NODE, DRIVER)) for number in range(count)])


def provision(ours: bool, count: int) -> Result:
    return run_until(ours, ["provisioner"], VOLUMES, b'{"type":"ADDED"', count)


def only_write(volume: dict[str, Any], count: int) -> Result:
    """Creates copies of a PersistentVolume, under the same watch."""
    metadata = {key: volume["metadata"][key] for key in ("annotations", "finalizers")}
    names = [f"pvc-{uuid4()}" for _ in range(count)]
    requests = [("POST", VOLUMES, {"metadata": metadata | {"name": name}, "spec": volume["spec"]}) for name in names]
    # By default, the writer would be no child of this process, so `os.times` would lack its CPU time.
    writer = get_context("fork").Process(target=load.send, args=[requests])
    version = api(f"{VOLUMES}?limit=1")["metadata"]["resourceVersion"]
    before, server = sum(os.times()[2:4]), server_cpu()
    writer.start()
    times = [time.monotonic() for _ in islice(changes(VOLUMES, version), count)]
    writer.join()
    return Result(times[-1] - times[0], count, sum(os.times()[2:4]) - before, 0, server_cpu() - server)


def run_until(ours: bool, roles: list[str], objects: str, sign: bytes, count: int) -> Result:
    """Runs sidecars until a watch has shown a sign on `count` objects."""
    (DIR / "calls").unlink(missing_ok=True)
    version = api(f"{objects}?limit=1")["metadata"]["resourceVersion"]
    requests = load.count()
    processes = [start(ours, role) for role in roles]
    wait_for("the first call", (DIR / "calls").exists, 120)
    began, server, done = time.monotonic(), server_cpu(), set[str]()
    for line in changes(objects, version):
        if sign in line:
            done.add(field(line, "uid"))
        if len(done) == count:
            break
    seconds, server = time.monotonic() - began, server_cpu() - server
    cpu, memory = map(sum, zip(*map(stop, processes)))
    return Result(seconds, load.count() - requests, cpu, memory, server)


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


def start(ours: bool, role: str) -> subprocess.Popen[str]:
    flags = [f"--csi-address={DIR}/csi.sock", f"--kubeconfig={DIR}/kubeconfig"]
    flags += [f"--workers={WORKERS}" if role == "resizer" else f"--worker-threads={WORKERS}"]
    flags += [] if ours else UNLIMITED
    # The attacher's comparison with ListVolumes is not measured.
    flags += ["--reconcile-sync=1h"] if role == "attacher" else []
    return cluster.run((DIR if ours else BUILT) / f"csi-{role}", *flags, log="throughput")


def stop(process: subprocess.Popen[str]) -> tuple[float, float]:
    """Returns its CPU seconds and its peak memory in MB."""
    cpu = cpu_seconds(process.pid)
    kibibytes = int(Path(f"/proc/{process.pid}/status").read_text().split("VmHWM:")[1].split()[0])
    process.kill()
    process.wait()
    return cpu, kibibytes * 1024 / 1e6


def server_cpu() -> float:
    return sum(cpu_seconds(cluster.parts[part].pid) for part in ("apiserver", "etcd"))


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:13])) / os.sysconf("SC_CLK_TCK")
