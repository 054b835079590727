"""The objects of one seed, followed with watches that have no faults."""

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
# With this annotation, the PV binder hands a PVC to the provisioner.
PROVISIONER = "volume.kubernetes.io/storage-provisioner"
# The fields that the history shows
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
class Life:
    """One object, from its creation to its deletion."""

    kind: str
    # Its last known state
    object: Json
    began: float
    # When its deletion began, and when it ended
    deleted: float | None = None
    gone: float | None = None
    # When a user removed its finalizers
    forced: float | None = None


class View:
    def __init__(self, api: Api, driver: str, history: History) -> None:
        self._api, self._history = api, history
        self._lives: dict[str, Life] = {}
        self._lock = threading.Lock()
        self.kinds = [PVC, PV, ATTACHMENT, *([SNAPSHOT, CONTENT] if has_snapshots() else [])]
        for kind in self.kinds:
            text = "" if kind in (PVC, SNAPSHOT) else f'"{driver}"'
            # With an older etcd, the API server refuses a watch that has no version.
            version = api.request("GET", f"{api.path(kind)}?limit=1")["metadata"]["resourceVersion"]
            threading.Thread(target=self._follow, args=(kind, version, text), daemon=True).start()

    def all(self, kind: str) -> list[Json]:
        return [life.object for life in self.lives(kind) if life.gone is None]

    def get(self, kind: str, wanted: str | None) -> Json:
        """Returns an empty object if there is none with this name."""
        return next((it for it in reversed(self.all(kind)) if name(it) == wanted), {})

    def lives(self, kind: str) -> list[Life]:
        """Includes the deleted objects. The oldest is first."""
        with self._lock:
            return [life for life in self._lives.values() if life.kind == kind]

    def update(self, kind: str, new: Json, *, is_gone: bool = False) -> Life:
        """Takes an event or the response to a write, unless a later state is known."""
        with self._lock:
            life = self._lives.setdefault(uid(new), Life(kind, new, time.monotonic()))
            before = "" if life.object is new else describe(kind, life.object)
            if int(new["metadata"]["resourceVersion"]) > int(life.object["metadata"]["resourceVersion"]):
                life.object = new
            if life.deleted is None and (is_gone or not is_live(new)):
                life.deleted = time.monotonic()
            if life.gone is None and is_gone:
                life.gone = time.monotonic()
                self._history.note(f"object  {kind} {short(name(new))} is gone")
            elif life.gone is None and (after := describe(kind, life.object)) != before:
                self._history.note(f"object  {after}")
            return life

    def twins(self, pv: Json) -> list[Json]:
        """The other PVs that refer to the same disk."""
        return [other for other in self.all(PV) if handle(other) == handle(pv) and name(other) != name(pv)]

    def binder_backlog(self) -> int:
        """How many objects wait for the PV binder of Kubernetes. It has one worker for all seeds."""
        pvcs = {uid(it): it for it in self.all(PVC)}
        count = sum(
            is_live(pvc) and phase(pvc) == "Pending" and not field(pvc, "metadata", "annotations", PROVISIONER)
            for pvc in pvcs.values()
        )
        for pv in self.all(PV):
            if pvc := pvcs.get(claim_uid(pv)):
                count += phase(pvc) != "Bound" and is_live(pvc) and is_live(pv)
            else:
                count += phase(pv) not in ("Released", "Available")
        return count

    def related(self, subjects: Iterable[str]) -> set[str]:
        """Adds the names and IDs of the objects that refer to the subjects, or that they refer to."""
        groups = [
            {short(name(it)), *filter(None, (field(it, *path) for path in _REFERENCES))}
            | ({f"pvc-{uid(it)}"} if kind == PVC else set())
            for kind in self.kinds
            for it in (life.object for life in self.lives(kind))
        ]
        found = set(subjects)
        for _ in range(3):
            found.update(*(group for group in groups if group & found))
        return found

    def _follow(self, kind: str, version: str, text: str) -> None:
        while True:
            for event in self._api.watch(kind, version, text):
                # The cache of a busy API server has not caught up in time.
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


def name(it: Json) -> str:
    return it["metadata"]["name"]


def uid(it: Json) -> str:
    return field(it, "metadata", "uid") or ""


def phase(it: Json) -> str:
    return field(it, "status", "phase") or ""


def handle(pv: Json) -> str:
    return field(pv, "spec", "csi", "volumeHandle") or ""


def claim_uid(pv: Json) -> str:
    """Empty if the PV has the policy Retain, and its PVC was bound to another PV."""
    return pv["spec"]["claimRef"].get("uid", "")


def is_handwritten(pv: Json) -> bool:
    return not name(pv).startswith("pvc-")


def zone(pv: Json) -> str:
    return field(pv, "spec", "nodeAffinity", "required", "nodeSelectorTerms", 0, "matchExpressions", 0, "values", 0)


def selected_node(pvc: Json) -> str:
    return field(pvc, *SHOWN["node"]) or ""


def finalizers(it: Json) -> list[str]:
    return field(it, "metadata", "finalizers") or []


def is_live(it: Json) -> bool:
    """Whether an object exists and is not being deleted."""
    return bool(it) and "deletionTimestamp" not in it["metadata"]


def is_retained(pv: Json) -> bool:
    return pv["spec"]["persistentVolumeReclaimPolicy"] == "Retain"


def short(object_name: str) -> str:
    """Cuts the hash in the name of a VolumeAttachment."""
    return object_name[:12] if object_name.startswith("csi-") else object_name


def describe(kind: str, it: Json) -> str:
    values = [f"{label}={value}" for label, path in SHOWN.items() if (value := field(it, *path)) is not None]
    held = [finalizer.partition("/")[0].partition(".")[0] for finalizer in finalizers(it)]
    return " ".join([kind, short(name(it)), *values, f"finalizers={','.join(held)}", *["deleting"] * (not is_live(it))])
