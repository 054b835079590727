"""What measurements of load share: an API server that only the controllers use, and its request counters."""

import http.client
import json
import re
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from harness import cluster, loop
from harness.processes import Failure

# All that the controllers touch without leader election
RESOURCES = r"persistentvolume\w*|storageclasses|csistoragecapacities|csinodes|nodes|volume\w+|events"
# Method, path and body
Request = tuple[str, str, object]


def isolate() -> None:
    """Stops all of Kubernetes but the API server. Nothing binds claims or removes finalizers after that."""
    # For the CRDs
    loop.start_snapshot_controller()
    cluster.cut_power()
    options = "--disable-admission-plugins=StorageObjectInUseProtection --delete-collection-workers=16"
    cluster.commands["apiserver"] = cluster.commands["apiserver"].replace(cluster.AUDIT, options)
    for part in ("etcd", "apiserver"):
        cluster.start_part(part)


def count(metric: str = "request_total", resources: str = RESOURCES, verb: str = r"\w+") -> int:
    """The sum of a metric of the API server."""
    with closing(cluster.open_connection(30)) as connection:
        connection.request("GET", "/metrics", headers=cluster.HEADERS)
        text = connection.getresponse().read().decode()
    pattern = rf'^apiserver_{metric}\{{.*\bresource="(?:{resources})".*\bverb="{verb}".*\}} (\d+)$'
    return sum(map(int, re.findall(pattern, text, re.MULTILINE)))


def send(requests: Sequence[Request], connections: int = 16) -> None:
    """Sends requests as fast as the API server takes them."""

    def work(first: int) -> None:
        with closing(cluster.open_connection(120)) as connection:
            for request in requests[first::connections]:
                send_one(connection, *request)

    with ThreadPoolExecutor(connections) as pool:
        list(pool.map(work, range(connections)))


def send_one(connection: http.client.HTTPConnection, method: str, path: str, body: object) -> None:
    media = {"Content-Type": "application/merge-patch+json"} if method == "PATCH" else {}
    connection.request(method, path, json.dumps(body).encode(), cluster.HEADERS | media)
    response = connection.getresponse()
    answer = response.read()
    if response.status >= 300:
        raise Failure(f"{method} {path}: {answer.decode()}")


def claim(name: str, storage_class: str, driver: str, size: str = "1Gi", node: str = "") -> dict[str, object]:
    """A claim as Kubernetes hands it to a provisioner."""
    annotations = {"volume.kubernetes.io/storage-provisioner": driver}
    annotations |= {"volume.kubernetes.io/selected-node": node} if node else {}
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": storage_class,
        "resources": {"requests": {"storage": size}},
    }
    return {"metadata": {"name": name, "annotations": annotations}, "spec": spec}


def add_node(name: str, driver: str) -> None:
    """Creates the objects of a node on which a driver is registered."""
    key = f"topology.{driver}/node"
    cluster.api("/api/v1/nodes", {"metadata": {"name": name, "labels": {key: name}}})
    spec = {"drivers": [{"name": driver, "nodeID": name, "topologyKeys": [key]}]}
    cluster.api("/apis/storage.k8s.io/v1/csinodes", {"metadata": {"name": name}, "spec": spec})


def add_class(name: str, driver: str, binding: str = "Immediate") -> None:
    body = {"metadata": {"name": name}, "provisioner": driver, "volumeBindingMode": binding}
    cluster.api("/apis/storage.k8s.io/v1/storageclasses", body)
