"""The volume operations that the comparison makes fail, and the changes that a user can make between two retries.

Each operation has its own objects, classes and Secret, whose names contain the operation's name. The Secret's data
contains that name too, so the test can recognize the operation's CSI requests.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from random import Random
from typing import Any

from controllers.api import Json
from controllers.comparison.classes import RESERVED
from controllers.comparison.deployment import GIB
from controllers.comparison.side import Side
from controllers.comparison.signs import awaits_kubelet
from controllers.comparison.workload import PV, PVC, Action, Goal

ATTACHMENT, SNAPSHOT, CONTENT = "VolumeAttachment", "VolumeSnapshot", "VolumeSnapshotContent"
ATTRIBUTES_CLASS = "VolumeAttributesClass"
SELECTED_NODE = "volume.kubernetes.io/selected-node"
Change = Callable[[], None]


class Operation(ABC):
    """A user's request, such as a volume expansion, for which a controller calls one CSI method."""

    method: str
    # The CSI controller capability that the driver must have for this operation, such as EXPAND_VOLUME
    capability: str
    # The kinds of objects without which the operation fails. To cause a failure, the test can delete such an object or
    # create it late.
    dependencies: tuple[str, ...] = ("Secret",)
    # The Kubernetes kinds, such as VolumeSnapshotClass, that the operation needs in addition to its StorageClass
    other_classes: tuple[str, ...] = ()

    def __init__(self, side: Side, name: str, random: Random) -> None:
        self.side, self.name = side, name
        self.class_name, self.node = f"{side.name}-{name}", f"{side.name}-node0"
        self.waits_for_node = random.random() < 0.4
        # The kind and name of the object that the controller works on, such as the PVC during an expansion
        self.subject = (PVC, name)
        self.is_deleted = False
        # The kinds of objects, such as "Secret", that are missing on purpose until `provide_withheld` creates them
        self.withheld: list[str] = []
        self.pv = ""

    def prepare(self) -> Action:
        """Creates the objects that the operation starts from, such as the bound PVC that will be expanded."""
        yield from self._create_bound_pvc(self.name)

    @abstractmethod
    def request(self) -> None:
        """Creates, edits or deletes an object, so that the controller starts the operation."""

    @abstractmethod
    def is_done(self) -> object:
        """Returns whether the operation has finished, for example whether the PVC has its new size.

        The user's latest change counts. For example, if the user has deleted the PVC, the volume must be deleted.
        """

    def changes(self) -> list[Change]:
        """Returns the ways in which a user can disturb the operation between two retries, such as deleting its PVC."""
        return [self.edit_label, self.delete_object]

    def act_as_kubernetes(self) -> None:
        """Simulates the scheduler or the kubelet, if the operation waits for them to update an object."""

    def has_reported_error(self) -> object:
        return any(event[:3] == (*self.subject, "Warning") for event in self.side.events())

    def edit_label(self) -> None:
        self.side.patch(*self.subject, {"metadata": {"labels": {"edited": "yes"}}})

    def delete_object(self) -> None:
        self.is_deleted = True
        self.side.delete(*self.subject)

    def replace_storage_class(self) -> None:
        self.withhold("StorageClass")

    def withhold(self, kind: str) -> None:
        """Makes the operation fail by deleting an object that it needs, such as its Secret or StorageClass."""
        self.withheld.append(kind)
        self.side.delete(kind, self.class_name)

    def provide_withheld(self) -> None:
        while self.withheld:
            self.provide(self.withheld.pop())

    def provide(self, kind: str) -> None:
        """Creates the operation's Secret, StorageClass, VolumeSnapshotClass or VolumeAttributesClass."""
        driver = self.side.driver_name
        fields: dict[str, Json] = {
            "Secret": {"stringData": {"name": self.name}},
            "StorageClass": {
                "provisioner": driver,
                "parameters": self._secret_parameters("secret") | {"pool": self.name},
                "volumeBindingMode": "WaitForFirstConsumer" if self.waits_for_node else "Immediate",
                "allowVolumeExpansion": True,
            },
            "VolumeSnapshotClass": {
                "driver": driver,
                "parameters": self._secret_parameters("snapshotter-secret", "snapshotter-list-secret"),
                "deletionPolicy": "Delete",
            },
            ATTRIBUTES_CLASS: {"driverName": driver, "parameters": {"tier": self.name}},
        }
        self.side.create(kind, self.class_name, **fields[kind])

    def _secret_parameters(self, *purposes: str) -> Json:
        reference = {"name": self.class_name, "namespace": self.side.name}
        return {f"{RESERVED}{purpose}-{key}": value for purpose in purposes for key, value in reference.items()}

    def _field(self, path: str = "kind") -> Any:
        return self.side.get(*self.subject, path)

    def _create_pvc(self, name: str, **fields: Any) -> None:
        spec = {"storageClassName": self.class_name, "accessModes": ["ReadWriteOnce"], **_requesting(GIB), **fields}
        annotations = {SELECTED_NODE: self.node} if self.waits_for_node else {}
        self.pv = self.side.volume_name(self.side.create(PVC, name, {"annotations": annotations}, spec=spec))

    def _create_bound_pvc(self, name: str) -> Action:
        self._create_pvc(name)
        yield Goal(f"provision {name}", lambda: self.side.get(PVC, name, "status.phase") == "Bound")
        yield Goal(f"bind the PV of {name}", lambda: self.side.get(PV, self.pv, "status.phase") == "Bound")

    def _is_volume_deleted(self) -> bool:
        has_disk = f"disk/{self.pv}" in self.side.storage.disks
        return not (self.side.get(PVC, self.name) or self.side.get(PV, self.pv) or has_disk)

    def _create_snapshot(self, name: str) -> str:
        """Creates a VolumeSnapshot of the PVC `name`, and returns the name of its future VolumeSnapshotContent."""
        spec = {"source": {"persistentVolumeClaimName": name}, "volumeSnapshotClassName": self.class_name}
        return f"snapcontent-{self.side.create(SNAPSHOT, name, spec=spec)}"

    def _until_snapshot_is_ready(self, name: str) -> Goal:
        return Goal(f"take the snapshot {name}", lambda: self.side.get(SNAPSHOT, name, "status.readyToUse"))


class Provision(Operation):
    method, capability = "CreateVolume", "CREATE_DELETE_VOLUME"
    dependencies = ("Secret", ATTRIBUTES_CLASS)
    source: Json | None = None

    def prepare(self) -> Action:
        yield from ()

    def request(self) -> None:
        attributes = self.class_name if ATTRIBUTES_CLASS in self.withheld else None
        self._create_pvc(self.name, dataSource=self.source, volumeAttributesClassName=attributes)

    def is_done(self) -> object:
        return self._is_volume_deleted() if self.is_deleted else self._field("status.phase") == "Bound"

    def changes(self) -> list[Change]:
        return [*super().changes(), self.replace_storage_class]

    def act_as_kubernetes(self) -> None:
        annotations = self._field("metadata.annotations")
        if self.waits_for_node and not self.is_deleted and annotations and SELECTED_NODE not in annotations:
            self.side.patch(*self.subject, {"metadata": {"annotations": {SELECTED_NODE: self.node}}})


class Clone(Provision):
    capability = "CLONE_VOLUME"
    source_kind = PVC
    is_source_deleted = False

    def prepare(self) -> Action:
        self.source_name = f"{self.name}-source"
        self.source = {"kind": PVC, "name": self.source_name}
        yield from self._create_bound_pvc(self.source_name)

    def is_done(self) -> object:
        has_source = bool(self.side.get(self.source_kind, self.source_name))
        return super().is_done() and has_source != self.is_source_deleted

    def changes(self) -> list[Change]:
        return [*super().changes(), self.delete_source, self.delete_source, self.delete_object_and_source]

    def delete_source(self) -> None:
        self.is_source_deleted = True
        self.side.delete(self.source_kind, self.source_name)

    def delete_object_and_source(self) -> None:
        self.delete_source()
        self.delete_object()


class Restore(Clone):
    capability = "CREATE_DELETE_SNAPSHOT"
    source_kind = SNAPSHOT
    other_classes = ("VolumeSnapshotClass",)

    def prepare(self) -> Action:
        yield from super().prepare()
        self._create_snapshot(self.source_name)
        self.source = {"apiGroup": "snapshot.storage.k8s.io", "kind": SNAPSHOT, "name": self.source_name}
        yield self._until_snapshot_is_ready(self.source_name)


class DeleteVolume(Operation):
    method, capability = "DeleteVolume", "CREATE_DELETE_VOLUME"
    # The test cannot make this operation fail by deleting the Secret. The provisioner calls DeleteVolume anyway.
    dependencies = ()
    is_retained = False

    def request(self) -> None:
        self.subject = (PV, self.pv)
        self.side.delete(PVC, self.name)

    def is_done(self) -> object:
        if self.is_retained:
            return self._field("metadata.finalizers") == ["kubernetes.io/pv-protection"]
        return self._is_volume_deleted()

    def changes(self) -> list[Change]:
        return [*super().changes(), self.replace_storage_class, self.retain_volume]

    def retain_volume(self) -> None:
        self.is_retained = True
        self.side.patch(*self.subject, {"spec": {"persistentVolumeReclaimPolicy": "Retain"}})


class Attach(Operation):
    method, capability = "ControllerPublishVolume", "PUBLISH_UNPUBLISH_VOLUME"

    def request(self) -> None:
        name = self.side.attach(f"disk/{self.pv}", self.node, {"persistentVolumeName": self.pv})
        self.subject = (ATTACHMENT, name)

    def is_done(self) -> object:
        return not self._field() if self.is_deleted else self._field("status.attached")

    def has_reported_error(self) -> object:
        return self._field("status.attachError")


class Detach(Attach):
    method = "ControllerUnpublishVolume"

    def prepare(self) -> Action:
        yield from super().prepare()
        super().request()
        yield Goal(f"attach {self.name}", super().is_done)

    def request(self) -> None:
        self.side.delete(*self.subject)

    def is_done(self) -> object:
        return not self._field() and (not self.is_deleted or self._is_volume_deleted())

    def changes(self) -> list[Change]:
        return [self.edit_label, self.delete_pvc]

    def has_reported_error(self) -> object:
        return self._field("status.detachError")

    def delete_pvc(self) -> None:
        self.is_deleted = True
        self.side.delete(PVC, self.name)


class Expand(Operation):
    method, capability = "ControllerExpandVolume", "EXPAND_VOLUME"
    size = 3 * GIB

    def request(self) -> None:
        self.side.patch(*self.subject, {"spec": _requesting(self.size)})

    def is_done(self) -> object:
        if self.is_deleted:
            return self._is_volume_deleted()
        return self.side.size(*self.subject, "status.capacity") >= self.size

    def changes(self) -> list[Change]:
        return [*super().changes(), self.request_more, self.request_less]

    def act_as_kubernetes(self) -> None:
        if self.is_deleted or not awaits_kubelet(self._field("status")):
            return
        # The code below finishes the expansion, as the kubelet would. First check the PVC on the API server, because
        # the cache can still show NodeResizePending after an earlier call has finished the expansion.
        if awaits_kubelet(self.side.api.get(*self.subject)["status"]):
            capacity = self.side.api.get(PV, self.pv)["spec"]["capacity"]
            finished = {"capacity": capacity, "allocatedResourceStatuses": None, "conditions": None}
            self.side.patch(*self.subject, {"status": finished})

    def request_more(self) -> None:
        self.size += GIB
        self.request()

    def request_less(self) -> None:
        self.size -= GIB
        self.request()


class Modify(Operation):
    method, capability = "ControllerModifyVolume", "MODIFY_VOLUME"
    other_classes = (ATTRIBUTES_CLASS,)
    dependencies = ("Secret", ATTRIBUTES_CLASS)

    def request(self) -> None:
        self._name_class(self.class_name)

    def is_done(self) -> object:
        if self.is_deleted:
            return self._is_volume_deleted()
        if not self.requested_class:
            return all(condition["type"] != "ModifyingVolume" for condition in self._field("status.conditions") or [])
        return self._field("status.currentVolumeAttributesClassName") == self.requested_class

    def changes(self) -> list[Change]:
        return [*super().changes(), self.name_other_class, self.name_no_class]

    def has_reported_error(self) -> object:
        # The upstream resizer emits no Warning event for a missing Secret, so check the PVC's status instead.
        return self._field("status.modifyVolumeStatus") if self.side.is_upstream else super().has_reported_error()

    def name_other_class(self) -> None:
        self._name_class(f"{self.side.name}-gold")

    def name_no_class(self) -> None:
        self._name_class(None)

    def _name_class(self, name: str | None) -> None:
        self.requested_class = name
        self.side.patch(*self.subject, {"spec": {"volumeAttributesClassName": name}})


class TakeSnapshot(Operation):
    method, capability = "CreateSnapshot", "CREATE_DELETE_SNAPSHOT"
    other_classes = ("VolumeSnapshotClass",)

    def request(self) -> None:
        self.subject = (CONTENT, self._create_snapshot(self.name))

    def is_done(self) -> object:
        if self.is_deleted:
            return not self._field() and not self.side.get(SNAPSHOT, self.name)
        return self.side.get(SNAPSHOT, self.name, "status.readyToUse")

    def changes(self) -> list[Change]:
        return [*super().changes(), self.replace_snapshot_class, self.delete_source]

    def delete_object(self) -> None:
        self.is_deleted = True
        self.side.delete(SNAPSHOT, self.name)

    def replace_snapshot_class(self) -> None:
        self.withhold("VolumeSnapshotClass")

    def delete_source(self) -> None:
        self.side.delete(PVC, self.name)


class ImportSnapshot(TakeSnapshot):
    method, capability = "ListSnapshots", "LIST_SNAPSHOTS"

    def prepare(self) -> Action:
        self.side.storage.import_snapshot(self.name)
        yield from ()

    def request(self) -> None:
        self.subject = (CONTENT, self.class_name)
        spec = {
            "driver": self.side.driver_name,
            "deletionPolicy": "Delete",
            "source": {"snapshotHandle": self.name},
            "volumeSnapshotRef": {"namespace": self.side.name, "name": self.name},
            "volumeSnapshotClassName": self.class_name,
        }
        self.side.create(*self.subject, spec=spec)
        self.side.create(SNAPSHOT, self.name, spec={"source": {"volumeSnapshotContentName": self.class_name}})

    def changes(self) -> list[Change]:
        return [self.edit_label, self.delete_object, self.replace_snapshot_class]


class DeleteSnapshot(TakeSnapshot):
    method = "DeleteSnapshot"

    def prepare(self) -> Action:
        yield from super().prepare()
        super().request()
        yield self._until_snapshot_is_ready(self.name)

    def request(self) -> None:
        self.delete_object()

    def changes(self) -> list[Change]:
        return [self.edit_label, self.replace_snapshot_class, self.delete_source]


class PublishCapacity(Operation):
    """An operation in which the provisioner has to update its CSIStorageCapacity objects.

    The test changes the free capacity that the driver reports for a StorageClass. It then edits a label of the
    StorageClass, which makes the provisioner call GetCapacity again.
    """

    method, capability = "GetCapacity", "GET_CAPACITY"
    dependencies = ()

    def __init__(self, side: Side, name: str, random: Random) -> None:
        super().__init__(side, name, random)
        self.waits_for_node, self.subject = True, ("StorageClass", self.class_name)

    def prepare(self) -> Action:
        yield Goal(f"publish the capacity of {self.name}", self._capacities)

    def request(self) -> None:
        self.side.storage.pool_capacities[self.name] = 7 * GIB
        self.edit_label()

    def is_done(self) -> object:
        return self._capacities() == (set() if self.is_deleted else {"7Gi"})

    def changes(self) -> list[Change]:
        return [self.delete_object, self.replace_storage_class]

    def _capacities(self) -> set[str]:
        objects = self.side.mirror.objects[self.side.name].copy().values()
        return {item["capacity"] for item in objects if item.get("storageClassName") == self.class_name}


def _requesting(size: int) -> Json:
    return {"resources": {"requests": {"storage": f"{size // GIB}Gi"}}}
