"""Sets up the test environment of one seed: its namespace, nodes, classes, storage, controllers and API proxy."""

import hashlib
import heapq
import itertools
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from controllers import outage
from controllers.api import Api, ApiError, Json
from controllers.control_plane import ROLES, has_snapshots, write_kubeconfig
from controllers.driver import CAPABILITIES, LISTS_ATTACHMENTS, ZONE, Driver
from controllers.gateway import Gateway
from controllers.history import History
from controllers.plan import Layout, Plan
from controllers.sidecars import Container, Pod
from controllers.storage import Storage
from controllers.view import View, name, uid
from harness.cluster import WORK

# The controllers' timeout for a CSI call, in seconds
TIMEOUT = 4
FLAGS = [f"--timeout={TIMEOUT}s", "--retry-interval-start=500ms", "--retry-interval-max=4s"]
ELECTION = ["--leader-election", "--leader-election-retry-period=3s"]
RESYNC, RECONCILE, SWEEP = "30s", "--reconcile-sync=5s", "--snapshot-orphan-sweep-interval=15s"
SIDECAR_FLAGS = {
    "provisioner": [SWEEP],
    "attacher": [f"--resync={RESYNC}", RECONCILE],
    "resizer": [f"--resync-period={RESYNC}"],
    "snapshotter": [f"--resync-period={RESYNC}"],
}
FOREIGN_MACHINE = "machine-of-another-cluster"
TIERS = ["silver", "gold"]


@dataclass
class Node:
    name: str
    zone: str
    # The CSI node IDs of this node, with the current ID last. The node gets a new ID each time the test replaces the
    # machine behind the node.
    machines: list[str]
    is_dead: bool = False
    # Whether the node's Node and CSINode objects exist
    is_registered: bool = False


@dataclass
class Replica:
    name: str
    driver: Driver
    pod: Pod
    # Maps each controller, such as "attacher", to its container. `csi-identity agent` runs all controllers in one
    # process, so in that deployment all entries are the same container.
    containers: dict[str, Container] = field(default_factory=dict)
    # The times at which the test killed this replica's driver
    driver_kills: list[float] = field(default_factory=list)


class World:
    def __init__(self, plan: Plan, logs: Path, *, upstream: bool) -> None:
        self.plan, self.upstream = plan, upstream
        self.namespace = f"s{plan.seed}"
        self.driver_name = f"{self.namespace}.example.com"
        self.api, self.history, self.storage = Api(self.namespace), History(), Storage()
        self.view = View(self.api, self.driver_name, self.history)
        self.is_central = not plan.layout.is_on_nodes
        self.has_snapshots = self.is_central and has_snapshots()
        self.roles = (
            [role for role in ROLES if role != "snapshotter" or has_snapshots()] if self.is_central else ROLES[:1]
        )
        # The IDs of the disks that intentionally have no PV, and therefore do not count as leaks
        self.kept_disks: set[str] = set()
        # The disks that simulated pods have mounted, as a map from the VolumeAttachment's name to the CSI node ID. A
        # disk can stay mounted after its VolumeAttachment is deleted.
        self.mounts: dict[str, str] = {}
        # The UIDs of the objects that the test has deleted. The cache in `view` may not show the deletion yet.
        self.deleted: set[str] = set()
        # The names of the snapshots that the test has removed from the storage to simulate a failed upload
        self.lost_snapshots: set[str] = set()
        self.storage.is_exclusive, self.storage.upload_time = plan.is_exclusive, plan.upload_time
        self._scheduled: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = itertools.count()
        self._fixtures: list[tuple[str, str]] = []

        names = [f"{self.namespace}-n{number}" for number in (1, 2, 3)]
        self.nodes = {node: Node(node, node if plan.has_local_disks else "zone-1", [f"{node}-m1"]) for node in names}
        self._create_fixtures()
        replicas = ["a", "b"] if self.is_central else names
        self.gateway = Gateway(replicas, outage.usable_servers(), self.history)
        self._directory = WORK / self.namespace
        self._directory.mkdir()
        self.replicas = {replica: self._replica(replica, logs) for replica in replicas}

    def start(self) -> None:
        plan = self.plan
        topology = ["--strict-topology"] * plan.has_strict_topology
        for replica in self.replicas.values():
            replica.driver.start()
            pod = replica.pod
            if plan.layout is Layout.SIDECARS:
                for role in self.roles:
                    flags = [*FLAGS, *ELECTION, *SIDECAR_FLAGS[role], *(topology if role == "provisioner" else [])]
                    replica.containers[role] = pod.sidecar(role, *flags, upstream=self.upstream)
            elif plan.layout is Layout.NODE_SIDECARS:
                flags = [*FLAGS, *topology, "--node-deployment", "--node-deployment-base-delay=2s"]
                replica.containers["provisioner"] = pod.sidecar("provisioner", *flags, upstream=self.upstream)
            else:
                flags = [*FLAGS, f"--resync={RESYNC}"]
                if self.is_central:
                    flags += [*ELECTION, *topology, RECONCILE, SWEEP]
                else:
                    flags += [f"--state-dir={self._directory / replica.name}"]
                if plan.layout is Layout.GATED_AGENT:
                    flags += ["--gate-on-readiness", "--probe-interval=2s"]
                replica.containers = dict.fromkeys(self.roles, pod.agent(self.roles, *flags))

    def close(self) -> None:
        """Stops the controllers, and deletes the Kubernetes objects of this test run.

        Later test runs use the same API servers, and leftover objects would slow them down.
        """
        for replica in self.replicas.values():
            replica.pod.stop()
        for kind in self.view.kinds:
            for item in self.view.all(kind):
                self.force_delete(kind, item)
        for node in self.nodes.values():
            self.unregister(node)
        for kind, fixture in self._fixtures:
            self.api.delete(kind, fixture)

    def schedule(self, seconds: float, action: Callable[[], object]) -> None:
        heapq.heappush(self._scheduled, (time.monotonic() + seconds, next(self._numbers), action))

    def run_scheduled(self, *, completely: bool = False) -> None:
        while self._scheduled and (completely or self._scheduled[0][0] <= time.monotonic()):
            heapq.heappop(self._scheduled)[2]()

    def register(self, node: Node) -> None:
        self.api.create("Node", node.name, {"labels": {ZONE: node.zone}})
        driver = {"name": self.driver_name, "nodeID": node.machines[-1], "topologyKeys": [ZONE]}
        self.api.create("CSINode", node.name, spec={"drivers": [driver]})
        node.is_registered = True

    def unregister(self, node: Node) -> None:
        node.is_registered = False
        self.api.delete("CSINode", node.name)
        self.api.delete("Node", node.name)

    def node_of(self, machine: str) -> Node:
        return next(node for node in self.nodes.values() if machine in node.machines)

    def is_dead(self, zone: str) -> bool:
        """Returns whether `zone` belongs to a node that has failed permanently.

        With local disks, each node has its own zone, which is named after the node. For a zone that all nodes share,
        the result is always false.
        """
        return zone in self.nodes and self.nodes[zone].is_dead

    def attachment_name(self, disk: str, node: str) -> str:
        return f"csi-{hashlib.sha256(f'{disk}{self.driver_name}{node}'.encode()).hexdigest()}"

    def create(self, kind: str, object_name: str, metadata: Json | None = None, **fields: object) -> None:
        self.view.update(kind, self.api.create(kind, object_name, metadata, **fields))

    def patch(self, kind: str, item: Json, change: Json) -> None:
        self.view.update(kind, self.api.patch(kind, name(item), change))

    def delete(self, kind: str, item: Json) -> None:
        """Deletes an object. A UID precondition protects a newer object with the same name."""
        self.deleted.add(uid(item))
        with unless_outdated(self.history):
            self.api.request("DELETE", self.api.path(kind, name(item)), {"preconditions": {"uid": uid(item)}})

    def force_delete(self, kind: str, item: Json) -> None:
        self.delete(kind, item)
        with unless_outdated(self.history):
            last = self.api.patch(kind, name(item), {"metadata": {"uid": uid(item), "finalizers": None}})
            self.view.update(kind, last, is_gone=True).forced = time.monotonic()

    def create_fixture(self, kind: str, suffix: str, **fields: object) -> None:
        self.api.create(kind, f"{self.namespace}-{suffix}", None, **fields)
        self._fixtures.append((kind, f"{self.namespace}-{suffix}"))

    def _create_fixtures(self) -> None:
        create = self.create_fixture
        self.api.create("Namespace", self.namespace)
        for node in self.nodes.values():
            self.register(node)
        usual = {"provisioner": self.driver_name, "allowVolumeExpansion": True}
        create("StorageClass", "immediate", **usual)
        create("StorageClass", "late", **usual, volumeBindingMode="WaitForFirstConsumer")
        create("StorageClass", "retain", **usual, volumeBindingMode="WaitForFirstConsumer", reclaimPolicy="Retain")
        for tier in TIERS:
            create("VolumeAttributesClass", tier, driverName=self.driver_name, parameters={"tier": tier})
        if self.has_snapshots:
            create("VolumeSnapshotClass", "snapshots", driver=self.driver_name, deletionPolicy="Delete")

    def _replica(self, replica: str, logs: Path) -> Replica:
        socket = self._directory / f"{replica}.sock"
        driver = Driver(self.driver_name, self.storage, socket, replica)
        if self.is_central:
            driver.capabilities = CAPABILITIES + LISTS_ATTACHMENTS * self.plan.lists_attachments
        else:
            node = self.nodes[replica]
            driver.capabilities, driver.node_id = ["CREATE_DELETE_VOLUME"], node.machines[-1]
            driver.topology = {ZONE: node.zone}
        kubeconfig = self._directory / f"{replica}.kubeconfig"
        write_kubeconfig(kubeconfig, self.gateway.ports[replica], impersonated=self.namespace)
        pod = Pod(replica, self.namespace, socket, logs, kubeconfig, "" if self.is_central else replica)
        return Replica(replica, driver, pod)


@contextmanager
def unless_outdated(history: History) -> Generator[None]:
    """Logs and ignores the API errors 403, 404, 409 and 422 in the `with` block.

    A write can get these errors if its object was changed or deleted after the test read the object.
    """
    try:
        yield
    except ApiError as error:
        if error.status not in (403, 404, 409, 422):
            raise
        history.note(f"refused {error}")
