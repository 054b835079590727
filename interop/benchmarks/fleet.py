"""The requests that many nodes with csi-driver-loop and all its controllers send to the API server.

Only the API server runs, without kubelets. It closes each watch after 5 or 10 minutes, and a restart is one request. The
controllers' watches share one HTTP/2 connection, which one request checks each minute. The estimate keeps the cost of a
PVC constant, and scales the other rows linearly.
"""

import subprocess
import time
from pathlib import Path

from harness import cluster, load
from harness.cluster import api
from harness.objects import CLAIMS, VOLUMES
from harness.processes import BUILT, wait_for
from harness.scripted import KUBECONFIG

DRIVER, SIZES, LARGE = "fleet.example.org", [10, 100], 5_000
CAPACITIES = "/apis/storage.k8s.io/v1/namespaces/default/csistoragecapacities"
ROUNDS = 10
# Until the nodes have counted each other
WARM_UP = 35
# The server ends each watch after 590 s or 290 s, so each restarts in this time.
IDLE_MINUTES = 10
# What only claims cause. An idle node reads CSINodes.
OF_CLAIMS = r"persistentvolume\w*|storageclasses|nodes|events"
PAGE = """\
## Many nodes

`interop/cluster/run fleet` counts the API requests of all nodes together, with no comparison. Each simulated node runs
csi-driver-loop and an agent with controllers and `--publish-identity`.

| | {sizes} | {large:,} nodes (estimate) |
| --- | --- | --- | --- |
{rows}
The figures are means over {rounds} PVCs and over {minutes} idle minutes. They do not count periodic resyncs. Updates of
CSIStorageCapacity objects are not counted either, and add two requests per PVC.

Every node watches all PVCs. With immediate binding, any node may provision a new PVC, so the nodes take turns.
`--node-deployment-max-delay` limits how long a node waits for its turn. The default is enough for 300 nodes. In a larger cluster,
several nodes may try at once, and each attempt costs two requests. The estimate assumes that you prevent this by raising the flag
to 200 ms times the number of nodes.
"""


def measure() -> str:
    """Returns a section for docs/reference/benchmarks.md."""
    load.isolate()
    load.add_class("fleet-late", DRIVER, "WaitForFirstConsumer")
    load.add_class("fleet-now", DRIVER)
    watches, own_connections = load.count("longrunning_requests"), connections()
    columns, first, processes = [], 0, []
    for size in SIZES:
        names = [f"fleet-{number}" for number in range(first, size)]
        first = size
        for name in names:
            load.add_node(name, DRIVER)
        processes += [process for name in names for process in start(name)]
        wait_for("all nodes work", lambda size=size: time.sleep(1) or len(api(CAPACITIES)["items"]) == size, 180)
        time.sleep(WARM_UP)
        before = load.count(), load.count(verb="WATCH")
        time.sleep(60 * IDLE_MINUTES)
        idle = [(load.count() - before[0]) / IDLE_MINUTES, (load.count(verb="WATCH") - before[1]) / IDLE_MINUTES]
        idle += [load.count("longrunning_requests") - watches, connections() - own_connections]
        columns.append([cost_of_claim("fleet-late", names[0]), cost_of_claim("fleet-now"), *idle])
    for process in processes:
        process.kill()
    columns.append([*columns[-1][:2], *(round(it * LARGE / SIZES[-1], -2) for it in columns[-1][2:])])
    titles = ["requests per scheduled PVC", "requests per PVC with immediate binding", "requests per idle minute"]
    titles += ["watch restarts per idle minute", "open watches", "open connections"]
    rows = "".join(f"| {title} | {' | '.join(f'{it:,.0f}' for it in row)} |\n" for title, *row in zip(titles, *columns))
    return PAGE.format(
        sizes=" | ".join(f"{size} nodes" for size in SIZES), large=LARGE, rows=rows, rounds=ROUNDS, minutes=IDLE_MINUTES
    )


def connections() -> int:
    """Those to the API server: the third field is the remote address with port 443, and state 01 is established."""
    sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    return sum(it[2].endswith(":01BB") and it[3] == "01" for it in sockets)


def start(node: str) -> list[subprocess.Popen[str]]:
    folder = cluster.WORK / node
    folder.mkdir()
    endpoint = f"--endpoint=unix://{folder}/csi.sock"
    driver = [endpoint, f"--name={DRIVER}", f"--node-id={node}", f"--data-dir={folder}/data", "--keep-free=0"]
    driver.append("--allow-unsafe-filesystem")
    # On a shared disk, each volume would change the capacity of all nodes.
    (folder / "data").mkdir()
    cluster.shell(f"mount -t tmpfs -o size=1G tmpfs {folder}/data")
    agent = [endpoint, KUBECONFIG, "--controllers=provisioner,resizer,snapshotter", f"--state-dir={folder}"]
    agent += ["--publish-identity", "--gate-on-readiness", f"--node-name={node}"]
    return [
        cluster.run(BUILT / "csi-driver-loop", *driver, log="fleet"),
        cluster.run(BUILT / "csi-identity", "agent", *agent, log="fleet"),
    ]


def cost_of_claim(storage_class: str, node: str = "") -> float:
    before, own = load.count(resources=OF_CLAIMS), 0
    for _ in range(ROUNDS):
        claim = api(CLAIMS, load.claim(f"fleet-{time.time_ns()}", storage_class, DRIVER, "16Mi", node))["metadata"]
        volume = f"pvc-{claim['uid']}"

        def exists(volume: str = volume) -> bool:
            nonlocal own
            own += 1
            time.sleep(0.2)
            return bool(api(f"{VOLUMES}?fieldSelector=metadata.name={volume}")["items"])

        wait_for("a volume", exists, 60)
        load.send([("PATCH", f"{CLAIMS}/{claim['name']}", {"spec": {"volumeName": volume}})], 1)
        own += 2
    # Events come a little later.
    time.sleep(2)
    return (load.count(resources=OF_CLAIMS) - before - own) / ROUNDS
