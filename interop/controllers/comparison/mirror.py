"""Caches the Kubernetes objects of all seeds with one watch for each kind, which is much cheaper than polling."""

import threading
import time
from collections import defaultdict
from collections.abc import Iterator

from controllers.api import KINDS, Api, ApiError, Json, field
from controllers.comparison.signs import signs_of
from harness.processes import Failure

GROUP_SNAPSHOTS = "groupsnapshot.storage.k8s.io/v1"
KINDS.update(
    VolumeGroupSnapshot=(GROUP_SNAPSHOTS, "volumegroupsnapshots", True),
    VolumeGroupSnapshotClass=(GROUP_SNAPSHOTS, "volumegroupsnapshotclasses", False),
    VolumeGroupSnapshotContent=(GROUP_SNAPSHOTS, "volumegroupsnapshotcontents", False),
)
# The kinds of objects to compare. The sidecars write most of these objects themselves, and affect the others
# indirectly. For example, a VolumeSnapshot gets its status from the VolumeSnapshotContent that the sidecar updates.
COMPARED_KINDS = ["PersistentVolumeClaim", "PersistentVolume", "VolumeAttachment", "CSIStorageCapacity", "Lease"]
COMPARED_KINDS += ["VolumeSnapshot", "VolumeSnapshotContent", "VolumeGroupSnapshot", "VolumeGroupSnapshotContent"]
# The comparison ignores events from these Kubernetes controllers, because they are not under test.
IGNORED_EVENT_SOURCES = ["persistentvolume-controller", "volume_expand", "snapshot-controller"]


class AllNamespaces(Api):
    def path(self, kind: str, name: str = "") -> str:
        return super().path(kind, name).replace(f"/namespaces/{self.namespace}", "")

    def watch_when_ready(self, kind: str, version: str) -> Iterator[Json]:
        """Watches a kind. Retries after a 429, which the API server returns while it fills the cache of a new CRD."""
        deadline = time.monotonic() + 60
        while True:
            try:
                yield from self.watch(kind, version)
                return
            except ApiError as error:
                if error.status != 429 or time.monotonic() > deadline:
                    raise
            time.sleep(0.2)


class Mirror:
    """A cache of Kubernetes objects and events. Like an informer, it watches the API server for changes.

    Several test runs share the cluster, so the cache groups the objects by the name of their run, such as "seed7-ours".
    For a namespaced object, this name is the namespace. For any other object, such as a PV, it is the first part of the
    driver's name, "seed7-ours.example.com". The objects of in-tree volumes have the name in
    their node or StorageClass.
    """

    def __init__(self) -> None:
        self.objects: defaultdict[str, dict[tuple[str, str], Json]] = defaultdict(dict)
        # For each test run, maps the UID of an object to its kind and name. Deleted objects stay in this map.
        self.uids: defaultdict[str, dict[str, tuple[str, str]]] = defaultdict(dict)
        # For each object UID, maps the type and reason of an event to the event's latest message.
        self.events: defaultdict[str, dict[tuple[str, str], str]] = defaultdict(dict)
        # For each test run, the kind and name of an object together with each sign that its status has ever shown
        self.signs: defaultdict[str, set[tuple[str, str, str]]] = defaultdict(set)
        self._error: Exception | None = None
        for kind in (*COMPARED_KINDS, "Event"):
            threading.Thread(target=self._run, args=[kind], daemon=True).start()

    def check(self) -> None:
        """Raises `Failure` if a watch has failed, because the cached objects are then stale."""
        if self._error:
            raise Failure(f"a watch of the comparison has failed: {self._error!r}")

    def _run(self, kind: str) -> None:
        try:
            self._follow(kind)
        except Exception as error:  # noqa: BLE001 - `check` reports the error in the seed's thread
            self._error = error

    def _follow(self, kind: str) -> None:
        api, version = AllNamespaces(), ""
        while True:
            for event in api.watch_when_ready(kind, version):
                if event["type"] == "ERROR":
                    raise Failure(f"cannot watch {kind}: {event['object']['message']}")
                version = event["object"]["metadata"]["resourceVersion"]
                if event["type"] != "BOOKMARK":
                    self._update(kind, event["object"], is_deleted=event["type"] == "DELETED")

    def _update(self, kind: str, item: Json, is_deleted: bool) -> None:
        if kind == "Event":
            if (field(item, "source", "component") or item.get("reportingComponent")) not in IGNORED_EVENT_SOURCES:
                self.events[item["involvedObject"].get("uid")][item["type"], item["reason"]] = item.get("message", "")
            return
        metadata, spec = item["metadata"], item.get("spec", {})
        driver = spec.get("attacher") or spec.get("driver") or field(spec, "csi", "driver") or ""
        if driver.endswith(".example.com"):
            owner = driver
        else:
            owner = metadata.get("namespace") or spec.get("nodeName") or spec["storageClassName"]
        owner, key = owner.partition(".")[0], (kind, metadata["name"])
        self.uids[owner][metadata["uid"]] = key
        self.signs[owner].update([(*key, sign) for sign in signs_of(kind, item)])
        if is_deleted:
            self.objects[owner].pop(key, None)
        else:
            self.objects[owner][key] = item
