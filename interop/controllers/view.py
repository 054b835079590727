"""Caches the Kubernetes objects of one seed. The watches bypass the injected faults."""

import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass

from controllers.api import Api, Json, field
from controllers.control_plane import has_snapshots
from controllers.history import History
from harness.processes import Failure

PVC, PV, ATTACHMENT = "PersistentVolumeClaim", "PersistentVolume", "VolumeAttachment"
SNAPSHOT, CONTENT = "VolumeSnapshot", "VolumeSnapshotContent"
SELECTED_NODE = "volume.kubernetes.io/selected-node"
# The annotation with which Kubernetes asks a provisioner to create a volume for a PVC
PROVISIONER = "volume.kubernetes.io/storage-provisioner"
# The fields that the test logs when a Kubernetes object changes. Each key is the label in the log, as in `phase=Bound`,
# and each value is the path of the field in the object.
SHOWN = {
    "phase": ("status", "phase"),
    "node": ("metadata", "annotations", SELECTED_NODE),
    "handle": ("spec", "csi", "volumeHandle"),
    "size": ("status", "capacity", "storage"),
    "class": ("status", "currentVolumeAttributesClassName"),
    "attached": ("status", "attached"),
    "machine": ("metadata", "annotations", "csi.alpha.kubernetes.io/node-id"),
    "ready": ("status", "readyToUse"),
    "snapshot": ("status", "snapshotHandle"),
    "attachError": ("status", "attachError", "message"),
    "detachError": ("status", "detachError", "message"),
}


@dataclass
class Lifecycle:
    """The last known state of one Kubernetes object, and the times of its creation and deletion."""

    kind: str
    # The last known state of the Kubernetes object
    object: Json
    began: float
    # `deleted` is the time at which the object began terminating, and `gone` is the time at which it disappeared.
    deleted: float | None = None
    gone: float | None = None
    # The time at which a user removed the object's finalizers to force its deletion
    forced: float | None = None


class View:
    def __init__(self, api: Api, driver: str, history: History) -> None:
        self._api, self._history = api, history
        self._lifecycles: dict[str, Lifecycle] = {}
        self._lock = threading.Lock()
        self.kinds = [PVC, PV, ATTACHMENT, *([SNAPSHOT, CONTENT] if has_snapshots() else [])]
        for kind in self.kinds:
            text = "" if kind in (PVC, SNAPSHOT) else f'"{driver}"'
            # Get a resourceVersion first, because an API server with an older etcd refuses a watch without one.
            version = api.request("GET", f"{api.path(kind)}?limit=1")["metadata"]["resourceVersion"]
            threading.Thread(target=self._follow, args=(kind, version, text), daemon=True).start()

    def all(self, kind: str) -> list[Json]:
        return [lifecycle.object for lifecycle in self.lifecycles(kind) if lifecycle.gone is None]

    def get(self, kind: str, wanted: str | None) -> Json:
        """Returns the cached object with the name `wanted`, or an empty dictionary if the object does not exist."""
        return next((item for item in reversed(self.all(kind)) if name(item) == wanted), {})

    def lifecycles(self, kind: str) -> list[Lifecycle]:
        """Returns the records of all objects of a kind, including deleted objects, with the oldest first."""
        with self._lock:
            return [lifecycle for lifecycle in self._lifecycles.values() if lifecycle.kind == kind]

    def update(self, kind: str, new: Json, *, is_gone: bool = False) -> Lifecycle:
        """Caches an object from a watch event or an API response, unless the cache has a newer version."""
        with self._lock:
            lifecycle = self._lifecycles.setdefault(uid(new), Lifecycle(kind, new, time.monotonic()))
            before = "" if lifecycle.object is new else describe(kind, lifecycle.object)
            # Since Kubernetes 1.38, the response to a patch that ends a deletion can lack the resourceVersion.
            known, received = (int(item["metadata"].get("resourceVersion", 0)) for item in (lifecycle.object, new))
            if received > known:
                lifecycle.object = new
            if lifecycle.deleted is None and (is_gone or not is_live(new)):
                lifecycle.deleted = time.monotonic()
            if lifecycle.gone is None and is_gone:
                lifecycle.gone = time.monotonic()
                self._history.note(f"object  {kind} {short_name(name(new))} is gone")
            elif lifecycle.gone is None and (after := describe(kind, lifecycle.object)) != before:
                self._history.note(f"object  {after}")
            return lifecycle

    def other_pvs_of_disk(self, pv: Json) -> list[Json]:
        """Returns the other PVs that have the same volume handle as `pv`."""
        return [other for other in self.all(PV) if handle(other) == handle(pv) and name(other) != name(pv)]

    def binder_backlog(self) -> int:
        """Returns how many PVCs and PVs are waiting for the PV binder, a controller in kube-controller-manager.

        The binder can fall behind, because it has a single worker and all parallel test runs share it.
        """
        pvcs = {uid(pvc): pvc for pvc in self.all(PVC)}
        count = sum(
            is_live(pvc) and phase(pvc) == "Pending" and not field(pvc, "metadata", "annotations", PROVISIONER)
            for pvc in pvcs.values()
        )
        for pv in self.all(PV):
            if pvc := pvcs.get(pvc_uid(pv)):
                count += phase(pvc) != "Bound" and is_live(pvc) and is_live(pv)
            else:
                count += phase(pv) not in ("Released", "Available")
        return count

    def related(self, subjects: Iterable[str]) -> set[str]:
        """Returns the names and IDs in `subjects`, plus the names and IDs of related objects, such as a PVC's PV."""
        groups = [
            {short_name(name(item)), *filter(None, (field(item, *path) for path in _REFERENCES))}
            | ({f"pvc-{uid(item)}"} if kind == PVC else set())
            for kind in self.kinds
            for item in (lifecycle.object for lifecycle in self.lifecycles(kind))
        ]
        found = set(subjects)
        for _ in range(3):
            found.update(*(group for group in groups if group & found))
        return found

    def _follow(self, kind: str, version: str, text: str) -> None:
        while True:
            for event in self._api.watch(kind, version, text):
                # Restart the watch after a 504, which means that the cache of a busy API server has not caught up.
                if event["type"] == "ERROR" and event["object"]["code"] == 504:
                    break
                if event["type"] == "ERROR":
                    raise Failure(f"the watch of {kind} failed: {event['object']}")
                version = event["object"]["metadata"]["resourceVersion"]
                if event["type"] != "BOOKMARK":
                    self.update(kind, event["object"], is_gone=event["type"] == "DELETED")


_REFERENCES = [
    ("spec", "csi", "volumeHandle"),
    ("spec", "source", "persistentVolumeName"),
    ("spec", "volumeSnapshotRef", "name"),
    ("status", "snapshotHandle"),
]


def name(item: Json) -> str:
    return item["metadata"]["name"]


def uid(item: Json) -> str:
    return field(item, "metadata", "uid") or ""


def phase(item: Json) -> str:
    return field(item, "status", "phase") or ""


def handle(pv: Json) -> str:
    return field(pv, "spec", "csi", "volumeHandle") or ""


def pvc_uid(pv: Json) -> str:
    """Returns the UID of the PVC in a PV's `claimRef`, or an empty string if there is no UID.

    The UID can be missing from a PV with the reclaim policy Retain. Kubernetes removes the UID if the PVC turns out to
    be bound to a different PV.
    """
    return pv["spec"]["claimRef"].get("uid", "")


def is_handwritten(pv: Json) -> bool:
    return not name(pv).startswith("pvc-")


def zone(pv: Json) -> str:
    return field(pv, "spec", "nodeAffinity", "required", "nodeSelectorTerms", 0, "matchExpressions", 0, "values", 0)


def selected_node(pvc: Json) -> str:
    return field(pvc, *SHOWN["node"]) or ""


def finalizers(item: Json) -> list[str]:
    return field(item, "metadata", "finalizers") or []


def is_live(item: Json) -> bool:
    """Returns whether an object exists and is not being deleted."""
    return bool(item) and "deletionTimestamp" not in item["metadata"]


def is_retained(pv: Json) -> bool:
    return pv["spec"]["persistentVolumeReclaimPolicy"] == "Retain"


def short_name(object_name: str) -> str:
    """Shortens the hashed name of a VolumeAttachment to 12 characters. Other names are returned unchanged."""
    return object_name[:12] if object_name.startswith("csi-") else object_name


def describe(kind: str, item: Json) -> str:
    values = [f"{label}={value}" for label, path in SHOWN.items() if (value := field(item, *path)) is not None]
    held = [finalizer.partition("/")[0].partition(".")[0] for finalizer in finalizers(item)]
    return " ".join(
        [kind, short_name(name(item)), *values, f"finalizers={','.join(held)}", *["deleting"] * (not is_live(item))]
    )
