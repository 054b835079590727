"""Follows the objects of all seeds with one watch for each kind. Polling the API server would cost far more."""

import threading
from collections import defaultdict

from controllers.api import KINDS, Api, Json, field
from harness.processes import Failure

GROUP_SNAPSHOTS = "groupsnapshot.storage.k8s.io/v1"
KINDS.update(
    VolumeGroupSnapshot=(GROUP_SNAPSHOTS, "volumegroupsnapshots", True),
    VolumeGroupSnapshotClass=(GROUP_SNAPSHOTS, "volumegroupsnapshotclasses", False),
    VolumeGroupSnapshotContent=(GROUP_SNAPSHOTS, "volumegroupsnapshotcontents", False),
)
# The kinds that the sidecars write, and those whose status follows from what they write
COMPARED = ["PersistentVolumeClaim", "PersistentVolume", "VolumeAttachment", "CSIStorageCapacity", "Lease"]
COMPARED += ["VolumeSnapshot", "VolumeSnapshotContent", "VolumeGroupSnapshot", "VolumeGroupSnapshotContent"]
# Their events say nothing about the sidecars.
OTHER_REPORTERS = ["persistentvolume-controller", "volume_expand", "snapshot-controller"]


class AllNamespaces(Api):
    def path(self, kind: str, name: str = "") -> str:
        return super().path(kind, name).replace(f"/namespaces/{self.namespace}", "")


class Mirror:
    """The objects by owner, which is a namespace or the first label of a driver's name."""

    def __init__(self) -> None:
        self.objects: defaultdict[str, dict[tuple[str, str], Json]] = defaultdict(dict)
        # The kind and name for each UID, also of deleted objects
        self.uids: defaultdict[str, dict[str, tuple[str, str]]] = defaultdict(dict)
        # By the UID of an object: the type and reason of its events, each with the last message
        self.events: defaultdict[str, dict[tuple[str, str], str]] = defaultdict(dict)
        self._error: Exception | None = None
        for kind in (*COMPARED, "Event"):
            threading.Thread(target=self._run, args=[kind], daemon=True).start()

    def check(self) -> None:
        """Fails if the objects are no longer current."""
        if self._error:
            raise Failure(f"a watch of the comparison has failed: {self._error!r}")

    def _run(self, kind: str) -> None:
        try:
            self._follow(kind)
        except Exception as error:  # noqa: BLE001 - `check` reports it in the thread of a seed
            self._error = error

    def _follow(self, kind: str) -> None:
        api, version = AllNamespaces(), ""
        while True:
            for event in api.watch(kind, version):
                if event["type"] == "ERROR":
                    raise Failure(f"cannot watch {kind}: {event['object']['message']}")
                version = event["object"]["metadata"]["resourceVersion"]
                if event["type"] != "BOOKMARK":
                    self._update(kind, event["object"], is_deleted=event["type"] == "DELETED")

    def _update(self, kind: str, item: Json, is_deleted: bool) -> None:
        if kind == "Event":
            if (field(item, "source", "component") or item.get("reportingComponent")) not in OTHER_REPORTERS:
                self.events[item["involvedObject"].get("uid")][item["type"], item["reason"]] = item.get("message", "")
            return
        metadata, spec = item["metadata"], item.get("spec", {})
        owner = metadata.get("namespace") or spec.get("attacher") or spec.get("driver") or spec["csi"]["driver"]
        owner, key = owner.partition(".")[0], (kind, metadata["name"])
        self.uids[owner][metadata["uid"]] = key
        if is_deleted:
            self.objects[owner].pop(key, None)
        else:
            self.objects[owner][key] = item
