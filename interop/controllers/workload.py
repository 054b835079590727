"""Simulates random actions of users and administrators, and failures of nodes and the storage.

Each operation in `plan.OPERATIONS` is a method of `Workload`.
"""

import copy
import itertools
import random
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TypeVar

from controllers.api import ApiError, Json, field
from controllers.driver import ZONE
from controllers.kubernetes import Kubernetes
from controllers.storage import GIB, Disk
from controllers.view import ATTACHMENT, PV, PVC, SHOWN, SNAPSHOT, handle, is_live, name, phase, short_name, uid, zone
from controllers.world import FOREIGN_MACHINE, TIERS, Node, World, unless_outdated

T = TypeVar("T")
FIRST_PVCS, MAX_PVCS, MAX_SNAPSHOTS = 4, 12, 5
# `create_pvc` creates no PVC while at least this many PVCs and PVs wait for kube-controller-manager to process them.
# More PVCs would only make that queue longer.
MAX_BACKLOG = 3
# The operations that need only a provisioner. The test is limited to these operations when it runs a provisioner on
# each node, because that deployment has no attacher, resizer or snapshotter.
PROVISIONER_OPERATIONS = {
    "create_pvc",
    "delete_pvc",
    "annotate",
    "delete_pv",
    "recreate_pvc",
    "recreate_pv",
    "lose_node",
}
PROVISIONER_OPERATIONS |= {"force_delete_pvc", "force_delete_pv", "bind_by_hand", "import_disk"}


class OperationImpossible(Exception):
    """The chosen operation is not possible now, for example because no suitable object exists."""


class Workload:
    def __init__(self, world: World, kubernetes: Kubernetes) -> None:
        self.world, self.view, self.pods = world, world.view, kubernetes.pods
        self.recreation_times = kubernetes.recreation_times
        self.rng = random.Random(f"workload {world.plan.seed}")
        self.weights = {
            name: weight
            for name, weight in world.plan.operations.items()
            if world.is_central or name in PROVISIONER_OPERATIONS
        }
        self.count = 0
        self._numbers = itertools.count(1)

    def step(self) -> None:
        """Runs one random operation. If an operation is not possible now, it tries another, up to ten in total."""
        for operation in self.rng.choices(list(self.weights), list(self.weights.values()), k=10):
            try:
                with unless_outdated(self.world.history):
                    getattr(self, operation)()
            except OperationImpossible:
                continue
            self.count += 1
            return

    def populate(self) -> None:
        for _ in range(FIRST_PVCS):
            self._create_pvc()

    def create_burst(self, prefix: str) -> None:
        for number in range(self.rng.randint(20, 45)):
            self._create_pvc(f"{prefix}{number:02}", storageClassName=f"{self.world.namespace}-late")

    def do_ordinary_work(self) -> None:
        """Gives the provisioner, the attacher and the resizer something to do.

        It creates a PVC. If possible, it also starts a pod and expands a volume.
        """
        self._create_pvc()
        for operation in (self.start_pod, self.expand) if self.world.is_central else ():
            with suppress(OperationImpossible):
                operation()

    def delete_all(self) -> None:
        self.pods.clear()
        for kind in (SNAPSHOT, PVC):
            for item in filter(is_live, self.view.all(kind)):
                self._delete(kind, item)

    def create_pvc(self, pvc_name: str = "", **spec: object) -> None:
        self._require(len(self.view.all(PVC)) < MAX_PVCS and self.view.binder_backlog() < MAX_BACKLOG)
        self._create_pvc(pvc_name, **spec)

    def delete_pvc(self) -> None:
        self._delete(PVC, self._pick(PVC, is_live))

    def recreate_pvc(self) -> None:
        pvc = self._pick(PVC)
        self._force_delete(PVC, pvc)
        self._create_pvc(name(pvc))

    def force_delete_pvc(self) -> None:
        self._force_delete(PVC, self._pick(PVC))

    def start_pod(self) -> None:
        pvc = self._pick(PVC, lambda pvc: _is_bound(pvc) and uid(pvc) not in self.pods)
        pv = self.view.get(PV, pvc["spec"]["volumeName"])
        node = self._choose([node for node in self._healthy_nodes() if node.zone == zone(pv)])
        self._note(f"start a pod with {name(pvc)} on {node.name}")
        self.pods[uid(pvc)] = node.name

    def stop_pod(self) -> None:
        pvc = self._pick(PVC, lambda pvc: uid(pvc) in self.pods)
        self._note(f"stop the pod with {name(pvc)}")
        del self.pods[uid(pvc)]

    def annotate(self) -> None:
        item = self._pick(kind := self.rng.choice(self.view.kinds))
        self._note(f"annotate {kind} {short_name(name(item))}")
        self.world.patch(kind, item, {"metadata": {"annotations": {"example.com/edit": str(self.count)}}})

    def expand(self) -> None:
        pvc = self._pick(PVC, _is_bound)
        size = f"{gibibytes(requested_size(pvc)) + 1}Gi"
        self._note(f"expand {name(pvc)} to {size}")
        self.world.patch(PVC, pvc, {"spec": {"resources": {"requests": {"storage": size}}}})

    def modify(self) -> None:
        pvc, tier = self._pick(PVC, _is_bound), self.rng.choice(TIERS)
        self._note(f"change the attributes of {name(pvc)} to {tier}")
        self.world.patch(PVC, pvc, {"spec": {"volumeAttributesClassName": f"{self.world.namespace}-{tier}"}})

    def clone(self) -> None:
        pvc = self._pick(PVC, _is_bound)
        self._copy({"kind": PVC, "name": name(pvc)}, storageClassName=pvc["spec"]["storageClassName"])

    def create_snapshot(self) -> None:
        self._require(self.world.has_snapshots and len(self.view.all(SNAPSHOT)) < MAX_SNAPSHOTS)
        pvc = self._pick(PVC, _is_bound)
        # Reuse a few names (backup-0, backup-1, ...), so that a new VolumeSnapshot often has the same name as a deleted
        # VolumeSnapshot. This tests that the controllers do not confuse the two objects.
        free = [
            candidate
            for candidate in (f"backup-{n}" for n in range(MAX_SNAPSHOTS))
            if not self.view.get(SNAPSHOT, candidate)
        ]
        self._note(f"create {SNAPSHOT} {free[0]} of {name(pvc)}")
        source = {"persistentVolumeClaimName": name(pvc)}
        spec = {"volumeSnapshotClassName": f"{self.world.namespace}-snapshots", "source": source}
        self.world.create(SNAPSHOT, free[0], spec=spec)

    def restore(self) -> None:
        snapshot = self._pick(SNAPSHOT, is_live)
        self._copy({"apiGroup": "snapshot.storage.k8s.io", "kind": SNAPSHOT, "name": name(snapshot)})

    def delete_snapshot(self) -> None:
        self._delete(SNAPSHOT, self._pick(SNAPSHOT, is_live))

    def force_delete_snapshot(self) -> None:
        self._force_delete(SNAPSHOT, self._pick(SNAPSHOT))

    def delete_pv(self) -> None:
        self._delete(PV, self._pick(PV, lambda pv: is_live(pv) and self._is_past_binding(pv)))

    def force_delete_pv(self) -> None:
        self._force_delete(PV, self._pick(PV, self._is_past_binding))

    def recreate_pv(self) -> None:
        """Deletes and recreates a bound PV, as `kubectl replace --force` does.

        It randomly chooses one of three cases. The new PV is identical to the old PV. Or its volume handle points to a
        new disk. Or its node affinity changes, because its local disk has moved to another node.
        """
        world, storage = self.world, self.world.storage
        pvc = world.api.get(PVC, name(self._pick(PVC, _is_bound)))
        pv = world.api.get(PV, field(pvc, "spec", "volumeName") or "none")
        self._require(_is_bound(pvc) and is_live(pv) and not is_changing(pvc) and handle(pv) in storage.disks)
        self._require(not self.view.other_pvs_of_disk(pv))
        old = storage.disks[handle(pv)]
        change = self.rng.choice(["nothing", "handle", *["affinity"] * 2 * world.plan.has_local_disks])
        node = self._choose([node for node in self._healthy_nodes() if change != "affinity" or node.zone != zone(pv)])
        spec, new = copy.deepcopy(pv["spec"]), old
        if change == "handle":
            new = storage.add_disk(f"imported-{next(self._numbers)}", old.size, old.topology, old.host)
            new.attributes, spec["csi"]["volumeHandle"] = dict(old.attributes), new.id
        elif change == "affinity":
            spec["nodeAffinity"]["required"]["nodeSelectorTerms"][0]["matchExpressions"][0]["values"] = [node.zone]
        self._note(f"replace {PV} {name(pv)}, changing {change}: {new.id} in {zone({'spec': spec})}")
        world.force_delete(PV, pv)
        metadata = {key: pv["metadata"].get(key) for key in ("labels", "annotations", "finalizers")}
        try:
            world.create(PV, name(pv), metadata, spec=spec)
        except ApiError:
            # The PV's name is taken, because a provisioner was faster and has recreated the deleted PV. If the test
            # added a new disk above, that disk now has no PV. The controllers did not cause this, so do not report the
            # disk as a leak.
            world.kept_disks.update({new.id} - {old.id})
            raise
        world.kept_disks.update({old.id} - {new.id})
        if change == "affinity":
            old.topology, old.host = {ZONE: node.zone}, old.host and node.machines[-1]
            self.pods.pop(uid(pvc), None)

    def force_delete_attachment(self) -> None:
        attachment = self._pick(ATTACHMENT)
        pv = self.view.get(PV, attachment["spec"]["source"]["persistentVolumeName"])
        # In most cases, stop the pod whose VolumeAttachment this operation deletes. If the pod keeps running,
        # Kubernetes creates the VolumeAttachment again.
        if self.rng.random() < 0.7:
            self.pods.pop(field(pv, "spec", "claimRef", "uid"), None)
        # Deleting the VolumeAttachment asks the attacher to detach the disk. Record the disk as unmounted first,
        # because the test reports the detach of a mounted disk as a violation.
        self.world.mounts.pop(name(attachment), None)
        self._force_delete(ATTACHMENT, attachment)

    def remove_finalizer(self) -> None:
        """Removes a VolumeAttachment's finalizer and then deletes the object, while its pod keeps running.

        The attacher must not take this as a request to detach the disk.
        """
        api, attachment = self.world.api, self._pick(ATTACHMENT, is_live)
        self._note(f"remove the finalizer of {ATTACHMENT} {short_name(name(attachment))}, and then the object")
        last = api.patch(ATTACHMENT, name(attachment), {"metadata": {"uid": uid(attachment), "finalizers": None}})
        self.view.update(ATTACHMENT, last).forced = time.monotonic()
        unchanged = {"resourceVersion": last["metadata"]["resourceVersion"]}
        api.request("DELETE", api.path(ATTACHMENT, name(attachment)), {"preconditions": unchanged})
        self.recreation_times[name(attachment)] = time.monotonic() + self.rng.choice([0, self.rng.uniform(0, 6)])

    def restore_attachment(self) -> None:
        """Creates a VolumeAttachment as if a backup tool had restored it from another cluster.

        The VolumeAttachment names a PV of this cluster, but its annotations refer to a disk that the other cluster
        still uses. The attacher must not detach that disk.
        """
        world, model = (
            self.world,
            self._pick(ATTACHMENT, lambda attachment: bool(field(attachment, "status", "attached"))),
        )
        pv = self.view.get(PV, model["spec"]["source"]["persistentVolumeName"])
        self._require(world.attachment_name(handle(pv), model["spec"]["nodeName"]) == name(model))
        disk = world.storage.add_disk(f"foreign-{next(self._numbers)}")
        disk.nodes.add(FOREIGN_MACHINE)
        world.kept_disks.add(disk.id)
        foreign = {handle(pv): disk.id, field(model, *SHOWN["machine"]): FOREIGN_MACHINE}
        annotations = {key: foreign.get(value, value) for key, value in model["metadata"]["annotations"].items()}
        metadata = {"annotations": annotations, "finalizers": model["metadata"].get("finalizers")}
        node = self.rng.choice([model["spec"]["nodeName"], "node-of-another-cluster"])
        self._note(f"restore a {ATTACHMENT} of {disk.id} on {node}")
        spec = model["spec"] | {"nodeName": node}
        world.create(ATTACHMENT, world.attachment_name(disk.id, node), metadata, spec=spec)

    def bind_by_hand(self) -> None:
        """Creates a PV by hand for a pending PVC whose disk already exists, as an impatient administrator would."""
        disks = {disk.name: disk for disk in list(self.world.storage.disks.values())}
        taken = {field(pv, "spec", "claimRef", "uid") for pv in self.view.all(PV)} | self.world.deleted
        pvc = self._pick(
            PVC, lambda pvc: phase(pvc) == "Pending" and f"pvc-{uid(pvc)}" in disks and uid(pvc) not in taken
        )
        self._write_pv(disks[f"pvc-{uid(pvc)}"], pvc, {"name": name(pvc), "uid": uid(pvc)})

    def import_disk(self) -> None:
        """Creates a second PV for the disk of a bound PV, as an administrator who restores an old PV would."""
        pvc = self._pick(PVC, lambda pvc: _is_bound(pvc) and uid(pvc) not in self.world.deleted)
        disk = self.world.storage.disks.get(handle(self.view.get(PV, pvc["spec"]["volumeName"])))
        self._write_pv(self._choose([disk] if disk else []), pvc, {"name": "earlier", "uid": "earlier"})

    def lose_snapshot(self) -> None:
        storage = self.world.storage
        with storage.lock:
            snapshot = self._choose(
                [snapshot for snapshot in storage.snapshots.values() if snapshot.ready_at > time.monotonic()]
            )
            self._note(f"the storage loses {snapshot.id} during its upload")
            self.world.lost_snapshots.add(storage.snapshots.pop(snapshot.id).name)

    def lose_attachment(self) -> None:
        # This operation detaches a disk in the storage without telling Kubernetes. The attacher can notice that only if
        # the driver's ListVolumes reports where disks are attached, so skip the operation otherwise.
        self._require(self.world.plan.lists_attachments)
        with self.world.storage.lock:
            disk = self._choose([disk for disk in self.world.storage.disks.values() if disk.nodes])
            self._note(f"the storage detaches {disk.id} from {', '.join(sorted(disk.nodes))}")
            disk.nodes.clear()

    def replace_node(self) -> None:
        """Simulates replacing the machine (such as a VM) behind a node. The node keeps its name.

        The new machine has a new CSI node ID. In half of the cases, the old machine is deleted, which detaches its
        disks. Otherwise the disks stay attached to the old machine.
        """
        node = self._choose(self._healthy_nodes())
        self.world.unregister(node)
        if self.rng.random() < 0.5:
            self._note(f"delete the machine {node.machines[-1]}", is_general=True)
            with self.world.storage.lock:
                self.world.storage.deleted_machines.add(node.machines[-1])
                for disk in self.world.storage.disks.values():
                    disk.nodes.discard(node.machines[-1])
        node.machines.append(f"{node.name}-m{len(node.machines) + 1}")
        self._note(f"replace the machine of {node.name} by {node.machines[-1]}", is_general=True)
        self.world.schedule(self.rng.choice([0, self.rng.uniform(0, 5)]), lambda: self.world.register(node))

    def lose_node(self) -> None:
        """Makes a node fail permanently, and deletes its Node object 5 to 20 s later.

        Until that deletion, the simulated scheduler can still select the failed node for a PVC.
        """
        self._require(not any(node.is_dead for node in self.world.nodes.values()))
        node = self._choose(self._healthy_nodes())
        self._note(f"{node.name} dies", is_general=True)
        node.is_dead = True
        if replica := self.world.replicas.get(node.name):
            replica.pod.stop()

        def delete() -> None:
            self._note(f"delete Node {node.name}", is_general=True)
            self.world.unregister(node)
            for pvc in [pvc for pvc, place in self.pods.items() if place == node.name]:
                del self.pods[pvc]

        self.world.schedule(self.rng.uniform(5, 20), delete)

    def _create_pvc(self, pvc_name: str = "", **spec: object) -> None:
        classes = ["late"] * 4 + ["retain"]
        # Also use the StorageClass with `volumeBindingMode: Immediate`, unless one provisioner creates local disks for
        # all nodes. With that StorageClass, the provisioner chooses the node, and it could choose a failed node. The
        # PVC would then stay pending, because the scheduler does not move such a PVC to another node.
        if not (self.world.is_central and self.world.plan.has_local_disks):
            classes += ["immediate"] * 3
        usual = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        spec = usual | {"storageClassName": f"{self.world.namespace}-{self.rng.choice(classes)}"} | spec
        pvc_name = pvc_name or f"data-{next(self._numbers):02}"
        source = f" from {source}" if (source := field(spec, "dataSource", "name")) else ""
        self._note(f"create {PVC} {pvc_name} of class {spec['storageClassName']}{source}")
        self.world.create(PVC, pvc_name, spec=spec)

    def _write_pv(self, disk: Disk, pvc: Json, claim: Json) -> None:
        term = {"matchExpressions": [{"key": ZONE, "operator": "In", "values": [disk.topology[ZONE]]}]}
        spec = {
            "accessModes": pvc["spec"]["accessModes"],
            "capacity": {"storage": f"{disk.size // GIB}Gi"},
            "claimRef": claim | {"namespace": self.world.namespace},
            "csi": {"driver": self.world.driver_name, "volumeHandle": disk.id},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
            "persistentVolumeReclaimPolicy": "Retain",
            "storageClassName": pvc["spec"]["storageClassName"],
        }
        pv_name = f"{self.world.namespace}-by-hand-{next(self._numbers):02}"
        self._note(f"write {PV} {pv_name} with {disk.id} for {claim['name']}")
        self.world.create(PV, pv_name, spec=spec)

    def _copy(self, source: Json, **spec: str) -> None:
        # Request a very large size, because the new PVC must be at least as large as its source, and the test can
        # expand the source before the new PVC is provisioned.
        self.create_pvc(
            dataSource=source, resources={"requests": {"storage": f"{100 * next(self._numbers)}Gi"}}, **spec
        )

    def _is_past_binding(self, pv: Json) -> bool:
        pvc = self.view.get(PVC, pv["spec"]["claimRef"]["name"])
        return phase(pv) == "Released" or (uid(pvc) == pv["spec"]["claimRef"].get("uid") and phase(pvc) == "Bound")

    def _healthy_nodes(self) -> list[Node]:
        return [node for node in self.world.nodes.values() if node.is_registered and not node.is_dead]

    def _pick(self, kind: str, suits: Callable[[Json], bool] = bool) -> Json:
        """Returns a random object for which `suits` is true. It prefers objects that the controllers are working on."""
        objects = list(filter(suits, self.view.all(kind)))
        busy = [item for item in objects if _is_busy(kind, item)]
        return self._choose(busy if busy and self.rng.random() < 0.6 else objects)

    def _choose(self, choices: Sequence[T]) -> T:
        self._require(bool(choices))
        return self.rng.choice(choices)

    def _require(self, condition: bool) -> None:
        if not condition:
            raise OperationImpossible

    def _delete(self, kind: str, item: Json) -> None:
        self._note(f"delete {kind} {name(item)}")
        self.world.delete(kind, item)

    def _force_delete(self, kind: str, item: Json) -> None:
        self._note(f"force-delete {kind} {short_name(name(item))}")
        self.world.force_delete(kind, item)

    def _note(self, text: str, *, is_general: bool = False) -> None:
        self.world.history.note(f"user    {text}", is_general=is_general)


def requested_size(pvc: Json) -> str:
    return pvc["spec"]["resources"]["requests"]["storage"]


def gibibytes(quantity: str) -> int:
    return int(quantity[:-2]) * {"Gi": 1, "Ti": 1024}[quantity[-2:]]


def is_changing(pvc: Json) -> bool:
    """Returns whether a bound PVC is still being expanded, or is still changing to another VolumeAttributesClass."""
    status = pvc["status"]
    return (
        field(status, "capacity", "storage") != requested_size(pvc)
        or status.get("currentVolumeAttributesClassName") != pvc["spec"].get("volumeAttributesClassName")
        or "modifyVolumeStatus" in status
    )


def _is_bound(pvc: Json) -> bool:
    return is_live(pvc) and phase(pvc) == "Bound"


def _is_busy(kind: str, item: Json) -> bool:
    if kind in (PVC, PV):
        return not _is_bound(item) or (kind == PVC and is_changing(item))
    return not is_live(item) or not field(item, "status", "attached" if kind == ATTACHMENT else "readyToUse")
