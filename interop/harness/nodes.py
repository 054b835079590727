"""csi-driver-loop on three nodes, and workloads that can move between them."""

from collections.abc import Callable

from harness import cluster
from harness.cluster import NODE, api
from harness.machines import MACHINES
from harness.objects import CLAIMS, PODS, capacities
from harness.workloads import execute

NODES = [NODE, *cluster.MORE_NODES]
DAEMON_SET = "/apis/apps/v1/namespaces/kube-system/daemonsets/loop"
HOSTNAME = "kubernetes.io/hostname"

# The checksum of what was written last to each claim
checksums: dict[str, str] = {}


def join() -> None:
    """Adds the two more nodes, unless they are there."""
    if MACHINES[0].is_installed():
        return
    images = [container["image"] for container in api(DAEMON_SET)["spec"]["template"]["spec"]["containers"]]
    for machine in MACHINES:
        machine.install([*images, "docker.io/library/pause:1", "docker.io/library/busybox:latest"])
    until("the driver is ready on all nodes", is_rolled_out)
    until("all nodes publish their capacity", lambda: nodes_with_capacity() == set(NODES))


def create(
    name: str,
    node: str,
    storage_class: str = "loop",
    *,
    size: str = "16Mi",
    source: dict[str, str] | None = None,
    command: str = "sleep infinity",
    is_required: bool = False,
) -> None:
    """Creates a claim, and a StatefulSet whose one pod has it at /data and prefers a node."""
    claim = {"accessModes": ["ReadWriteOnce"], "storageClassName": storage_class, "dataSource": source}
    api(CLAIMS, {"metadata": {"name": name}, "spec": {**claim, "resources": {"requests": {"storage": size}}}})
    container = {"name": "main", "image": "busybox", "imagePullPolicy": "Never", "command": ["sh", "-c", command]}
    term = {"weight": 100, "preference": {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [node]}]}}
    pod = {
        "containers": [{**container, "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [term]}},
        "nodeSelector": {HOSTNAME: node} if is_required else {},
        "terminationGracePeriodSeconds": 1,
    }
    labels = {"app": name}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    api("/apis/apps/v1/namespaces/default/statefulsets", {"metadata": {"name": name}, "spec": spec})


def write(name: str) -> str:
    checksums[name] = execute(f"{name}-0", "head -c 1000000 /dev/urandom | tee /data/file | md5sum; sync /data/file")
    return checksums[name]


def check(name: str, checksum: str) -> None:
    assert execute(f"{name}-0", "md5sum < /data/file") == checksum, f"{name} has the wrong content"


def node_of(name: str) -> str | None:
    """Where the pod of a claim is ready."""
    for pod in api(f"{PODS}?labelSelector=app={name}")["items"]:
        conditions = {it["type"]: it["status"] for it in pod["status"].get("conditions", [])}
        if conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]:
            return pod["spec"]["nodeName"]
    return None


def nodes_with_capacity() -> set[str]:
    return {node for capacity in capacities() for node in capacity["nodeTopology"]["matchLabels"].values()}


def is_rolled_out() -> bool:
    daemon_set = api(DAEMON_SET)
    status = daemon_set["status"]
    is_current = status["observedGeneration"] == daemon_set["metadata"]["generation"]
    return is_current and status.get("updatedNumberScheduled") == status["numberReady"] == len(NODES)


def wait_on(node: str, *names: str) -> None:
    until(f"{', '.join(names)} on {node}", lambda: all(node_of(name) == node for name in names))


def until(what: str, condition: Callable[[], object], seconds: int = 120) -> None:
    """Three nodes on one machine take longer."""
    cluster.until(what, condition, seconds)
